//! What a command receives of its record: the value on stdin, and the rest in environment variables.

use super::console::Console;
use crate::{CommandContext, JOB_CLIENT_KEY_ENV, target};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use highwater_client::{Delivery, Job};
use highwater_protocol::types::GroupName;
use std::{
    cell::Cell,
    collections::HashMap,
    ffi::{OsStr, OsString},
    fs::File,
    io::{self, Seek as _, Write as _},
    os::unix::ffi::OsStrExt as _,
    process::Command,
};

/// Prefixes of the variables that only some records set. A worker that runs inside a job has inherited that job's.
const OPTIONAL_VARIABLE_PREFIXES: [&str; 2] = ["HIGHWATER_HEADER_", "HIGHWATER_BASE64_"];
const KEY_VARIABLE: &str = "HIGHWATER_KEY";

/// The part of the commands' environment that is the same for all records.
pub(super) struct JobEnvironment {
    group: GroupName,
    /// Variables with the worker's cluster and credentials, so that the command can itself run `highwater`. `None`
    /// removes one.
    cluster_variables: Vec<(&'static str, Option<OsString>)>,
    /// Variables of the worker that a command would take for its record's.
    hidden_variables: Vec<OsString>,
    console: Console,
    has_reported_nul: Cell<bool>,
    has_reported_collision: Cell<bool>,
}

impl JobEnvironment {
    pub(super) fn new(context: &CommandContext, group: GroupName, console: Console) -> Self {
        let paths = [("HIGHWATER_CERTIFICATE", &context.certificate), (JOB_CLIENT_KEY_ENV, &context.key)];
        let paths =
            paths.into_iter().filter_map(|(name, file)| Some((name, std::path::absolute(file.as_ref()?).ok()?)));
        let cluster = context.cluster.as_deref().map(|cluster| ("HIGHWATER_CLUSTER", target::for_child(cluster)));
        let paths = paths.chain(cluster).map(|(name, path)| (name, Some(path.into_os_string())));
        let servers = context.target.child_variables(context.cluster.as_deref());

        let is_hidden = |name: &OsString| {
            name == KEY_VARIABLE
                || OPTIONAL_VARIABLE_PREFIXES.iter().any(|it| name.as_bytes().starts_with(it.as_bytes()))
        };
        Self {
            group,
            cluster_variables: servers.into_iter().chain(context.login.child_variables()).chain(paths).collect(),
            hidden_variables: std::env::vars_os().map(|(name, _)| name).filter(is_hidden).collect(),
            console,
            has_reported_nul: Cell::new(false),
            has_reported_collision: Cell::new(false),
        }
    }

    /// Sets a command's stdin and environment.
    pub(super) fn apply(&self, command: &mut Command, job: &Job) -> io::Result<()> {
        let record = &job.record;
        command.stdin(input_file(record.value.as_deref().unwrap_or_default())?);

        for name in &self.hidden_variables {
            command.env_remove(name);
        }
        for (name, value) in &self.cluster_variables {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        command.envs([
            ("HIGHWATER_TOPIC", record.topic.to_string()),
            ("HIGHWATER_PARTITION", record.partition.to_string()),
            ("HIGHWATER_OFFSET", record.offset.to_string()),
            ("HIGHWATER_TIMESTAMP", record.timestamp.to_string()),
            ("HIGHWATER_ATTEMPT", record.attempt.to_string()),
            ("HIGHWATER_FAILURES", job.failures().to_string()),
            ("HIGHWATER_REDELIVERED", u8::from(record.redelivered).to_string()),
            ("HIGHWATER_GROUP", self.group.to_string()),
        ]);

        let key = record.key.as_deref().map(|key| ("KEY".to_owned(), key));
        for (name, value) in self.header_variables(record).chain(key) {
            if !value.contains(&0) {
                command.env(format!("HIGHWATER_{name}"), OsStr::from_bytes(value));
                continue;
            }

            command.env(format!("HIGHWATER_BASE64_{name}"), STANDARD.encode(value));
            self.report_once(&self.has_reported_nul, record, || {
                format!("HIGHWATER_{name} cannot hold a NUL byte; the value is in HIGHWATER_BASE64_{name}")
            });
        }
        Ok(())
    }

    /// Returns the values of the headers, by the names of their variables. Of headers that share a name, the last wins.
    fn header_variables<'a>(&self, record: &'a Delivery) -> impl Iterator<Item = (String, &'a [u8])> {
        let mut variables = HashMap::new();
        for header in &record.headers {
            let Some(value) = header.value.as_deref() else { continue };
            if let Some((earlier, _)) = variables.insert(header_variable(&header.name), (&header.name, value))
                && *earlier != header.name
            {
                self.report_once(&self.has_reported_collision, record, || {
                    let variable = header_variable(&header.name);
                    format!("headers {earlier:?} and {:?} share HIGHWATER_{variable}; it holds the last", header.name)
                });
            }
        }
        variables.into_iter().map(|(name, (_, value))| (name, value))
    }

    fn report_once(&self, has_reported: &Cell<bool>, record: &Delivery, message: impl FnOnce() -> String) {
        if !has_reported.replace(true) {
            self.console.report(format!("{}: {} (reported once)", super::report::location(record), message()));
        }
    }
}

/// Names the variable for a header, without the prefix `HIGHWATER_`: `content-type` becomes `HEADER_CONTENT_TYPE`.
fn header_variable(header: &str) -> String {
    let normalize = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
    format!("HEADER_{}", header.chars().map(normalize).collect::<String>())
}

/// Returns a file with the whole value. From a pipe, a command would read a truncated value and a normal end of input
/// if the worker died.
fn input_file(value: &[u8]) -> io::Result<File> {
    let mut file = create_unnamed_file()?;
    file.write_all(value)?;
    file.rewind()?;
    Ok(file)
}

#[cfg(target_os = "linux")]
fn create_unnamed_file() -> io::Result<File> {
    Ok(rustix::fs::memfd_create("record", rustix::fs::MemfdFlags::CLOEXEC)?.into())
}

#[cfg(not(target_os = "linux"))]
fn create_unnamed_file() -> io::Result<File> {
    use std::os::unix::fs::OpenOptionsExt as _;

    let path = std::env::temp_dir().join(format!("highwater-{:016x}", highwater_raft::env::Env::real().random_u64()));
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    std::fs::remove_file(path)?;
    Ok(file)
}
