//! `highwater generate`: shell completions and man pages, derived from the command line's definition.

use super::output;
use anyhow::Context as _;
use clap_complete::Shell;
use std::{
    fs,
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
        Command::Completions { shell } => {
            clap_complete::generate(shell, &mut completion_command(), "highwater", &mut text);
        }
        Command::Man { out: None } => man_page(man_command()).render(&mut text)?,
        Command::Man { out: Some(directory) } => {
            let written = fs::create_dir_all(&directory).and_then(|()| write_man_pages(man_command(), &directory));
            written.with_context(|| format!("failed to write to {}", directory.display()))?;
            output::eprint_line(format!("wrote man pages to {}", directory.display()));
        }
    }

    std::io::stdout().write_all(&text)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the command line without the hidden benchmarks, which clap_complete would offer like any other command.
fn completion_command() -> clap::Command {
    super::command().mut_subcommand("bench", |bench| {
        // clap cannot remove a subcommand, so `bench` is built again. It has no options of its own.
        let visible = bench.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()).cloned();
        clap::Command::new("bench").about(bench.get_about().cloned().unwrap_or_default()).subcommands(visible)
    })
}

fn man_command() -> clap::Command {
    let mut command = super::command().disable_help_subcommand(true);
    // Gives subcommands their full names and the global options.
    command.build();
    command
}

fn man_page(command: clap::Command) -> clap_mangen::Man {
    // The date is blank so that pages are reproducible. An empty one would shift the other fields of the title line.
    clap_mangen::Man::new(command).date(" ").source(concat!("highwater ", env!("CARGO_PKG_VERSION")))
}

/// Writes the pages of a command and of all its visible subcommands.
fn write_man_pages(command: clap::Command, directory: &Path) -> std::io::Result<()> {
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        write_man_pages(subcommand.clone(), directory)?;
    }
    man_page(command).generate_to(directory).map(drop)
}
