//! `highwater generate`: shell completions and man pages, derived from the command line's definition.

use super::output;
use anyhow::Context as _;
use clap_complete::Shell;
use std::{
    io::Write as _,
    path::{Path, PathBuf},
    process::ExitCode,
};

#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Print a completion script for a shell
    Completions {
        /// The shell that will load the script
        shell: Shell,
    },
    /// Print the man page highwater(1), or write the pages of all commands
    Man {
        /// Write one page per command into this directory, which is created if necessary
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
    },
}

pub(super) fn run(command: Command) -> anyhow::Result<ExitCode> {
    // Buffered, because clap_complete panics if its output is a closed pipe.
    let mut text = Vec::new();
    match command {
        Command::Completions { shell } => clap_complete::generate(shell, &mut super::command(), "highwater", &mut text),
        Command::Man { out: None } => clap_mangen::Man::new(man_command()).render(&mut text)?,
        Command::Man { out: Some(directory) } => {
            write_man_pages(&directory).with_context(|| format!("failed to write to {}", directory.display()))?;
            output::eprint_line(format!("wrote man pages to {}", directory.display()));
        }
    }

    std::io::stdout().write_all(&text)?;
    Ok(ExitCode::SUCCESS)
}

fn man_command() -> clap::Command {
    super::command().disable_help_subcommand(true)
}

fn write_man_pages(directory: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(directory)?;
    clap_mangen::generate_to(man_command(), directory)
}
