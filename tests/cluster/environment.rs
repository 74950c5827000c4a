//! Keeps the commands of a test away from the developer's own clusters and files.

use std::{path::Path, process::Command};

/// Runs a command in `directory`, with its cache and profiles there, and without the variables that would select
/// another cluster.
pub(crate) fn isolate<'a>(command: &'a mut Command, directory: &Path) -> &'a mut Command {
    for name in ["HIGHWATER_CLUSTER", "HIGHWATER_SERVER", "HIGHWATER_CA"] {
        command.env_remove(name);
    }
    command
        .current_dir(directory)
        .env("XDG_CACHE_HOME", directory.join(".cache"))
        .env("XDG_CONFIG_HOME", directory.join(".config"))
}
