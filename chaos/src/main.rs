//! The `highwater-chaos` command.

#![allow(clippy::print_stdout, reason = "a CLI prints its results to stdout")]

use anyhow::Context as _;
use clap::{Parser, Subcommand};
#[cfg(feature = "injected-bugs")]
use highwater_chaos::injected_bugs;
use highwater_chaos::{
    age, checker,
    history::History,
    observe, rehearsal,
    sim::{self, Script, SeedSet},
    soak,
};
use std::{
    ffi::OsString,
    io::Write as _,
    path::{Path, PathBuf},
    process::ExitCode,
};

/// Injects faults into Highwater clusters and checks what clients saw.
#[derive(Parser)]
#[command(name = "highwater-chaos", version)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Inject faults into real nodes: the same as `highwater chaos`
    #[command(disable_help_flag = true)]
    Run(ForwardedArgs),
    /// Run one node of a scenario: the same as `highwater serve`
    #[command(hide = true, disable_help_flag = true)]
    Serve(ForwardedArgs),
    /// Take real nodes and clients through upgrades, faults, switchovers and a restore, and account for every record
    Rehearse(rehearsal::Args),
    /// Run the rehearsal's service, which embeds a node
    #[command(hide = true)]
    Service { config: PathBuf },
    /// Simulate whole clusters in virtual time, one per random seed
    Sim(SimArgs),
    /// Simulate many seeds, eight per process, and report those that fail
    Soak(soak::Args),
    /// Simulate years of use, and fail if memory, files or work grow while the live data stays the same
    Age(age::Args),
    /// Rerun saved simulations: scripts of a seed and its faults
    Replay {
        /// Script files, as `sim --save-script` writes them
        #[arg(required = true)]
        scripts: Vec<PathBuf>,
    },
    /// Check a recorded history of client operations for anomalies
    Check {
        /// History file: one JSON event per line, as `sim --history` writes it
        history: PathBuf,
    },
    /// Inject each known bug in turn, and verify that the checker detects it
    #[cfg(feature = "injected-bugs")]
    #[command(name = "injected-bugs", alias = "controls")]
    Controls(injected_bugs::Args),
    /// Test one injected bug, in this process
    #[cfg(feature = "injected-bugs")]
    #[command(name = "injected-bug", alias = "control", hide = true)]
    Control(injected_bugs::SingleBugArgs),
}

/// Arguments of a command that `highwater` implements.
#[derive(clap::Args)]
struct ForwardedArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    args: Vec<OsString>,
}

impl ForwardedArgs {
    fn run(self, command: &str) -> ExitCode {
        highwater::cli::run(["highwater", command].into_iter().map(OsString::from).chain(self.args))
    }
}

#[derive(clap::Args)]
struct SimArgs {
    #[command(flatten)]
    which: soak::SeedArgs,
    /// Number of seeds to run
    #[arg(long, default_value_t = 1)]
    runs: u64,
    /// After `--runs` seeds, keep starting more until this many minutes have passed
    #[arg(long, value_name = "M")]
    minutes: Option<f64>,
    /// Number of seeds to run in parallel
    #[arg(long, default_value_t = 1)]
    jobs: u64,
    /// Number of nodes; default: three, five for every fourth seed
    #[arg(long)]
    nodes: Option<u32>,
    /// Add a work queue of this mode: any, keyed, exclusive or failover
    #[arg(long, value_name = "MODE")]
    queue: Option<highwater::types::QueueMode>,
    /// Inject a bug, by the name that `injected-bugs` prints
    #[cfg(feature = "injected-bugs")]
    #[arg(long = "inject", alias = "plant", value_name = "BUG")]
    plant: Option<String>,
    /// Stop at the first seed whose history shows an anomaly, and fail if none does
    #[arg(long = "until-anomaly", alias = "until-caught")]
    until_caught: bool,
    /// Fail unless the seeds together reach every coverage point and kind of fault
    #[arg(long = "require-coverage", alias = "require-sometimes")]
    require_sometimes: bool,
    /// Print the totals of all seeds at the end, as one line of JSON
    #[arg(long = "totals", alias = "tally")]
    tally: bool,
    /// Write the last run's history here
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Write the last run's seed and faults to this file, as a script for `replay`
    #[arg(long = "save-script", alias = "keep", value_name = "FILE")]
    keep: Option<PathBuf>,
}

fn main() -> ExitCode {
    let command = Args::parse().command;
    if !matches!(command, Command::Run(_) | Command::Serve(_) | Command::Service { .. }) {
        observe::install();
    }

    let result = match command {
        Command::Run(args) => return args.run("chaos"),
        Command::Serve(args) => return args.run("serve"),
        Command::Rehearse(args) => rehearsal::run(&args, print_line),
        Command::Service { config } => rehearsal::run_service(&config).map(|()| true),
        Command::Sim(sim) => simulate(&sim),
        Command::Soak(args) => soak::run(&args, print_line),
        Command::Age(args) => age::run(&args, print_line),
        Command::Check { history } => check_history(&history),
        Command::Replay { scripts } => replay(&scripts),
        #[cfg(feature = "injected-bugs")]
        Command::Controls(args) => injected_bugs::test_all(&args, print_line),
        #[cfg(feature = "injected-bugs")]
        Command::Control(args) => injected_bugs::test_one(&args, print_line),
    };

    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Prints a line and ignores a closed pipe (`| head`): the exit code is the verdict.
fn print_line(line: String) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

fn simulate(args: &SimArgs) -> anyhow::Result<bool> {
    #[cfg(feature = "injected-bugs")]
    if let Some(bug) = &args.plant {
        injected_bugs::inject(bug)?;
    }

    let options = |seed| {
        let base = args.which.options(seed);
        let options = sim::Options { nodes: args.nodes.unwrap_or(base.nodes), ..base };
        match args.queue {
            Some(mode) => options.with_queue(mode),
            None => options,
        }
    };
    let seed_set = SeedSet {
        seed: args.which.seed,
        runs: args.runs,
        minutes: args.minutes,
        jobs: args.jobs,
        until_anomaly: args.until_caught,
        require_coverage: args.require_sometimes,
        print_totals: args.tally,
    };
    let (passed, last) = sim::run_seeds(&seed_set, options, print_line)?;

    if let (Some(path), Some((_, outcome))) = (&args.history, &last) {
        outcome.history.write(&mut std::io::BufWriter::new(std::fs::File::create(path)?))?;
    }
    if let (Some(path), Some((options, outcome))) = (&args.keep, &last) {
        std::fs::write(path, Script::from_run(options, outcome).to_text()?)?;
    }
    Ok(passed)
}

fn replay(scripts: &[PathBuf]) -> anyhow::Result<bool> {
    let mut passed = true;
    for path in scripts {
        let script = Script::read(path)?;
        print_line(format!("{}: {}", path.display(), script.about));
        passed &= script.replay(print_line)?;
    }
    Ok(passed)
}

fn check_history(path: &Path) -> anyhow::Result<bool> {
    let text = std::fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))?;
    let events = serde_json::Deserializer::from_str(&text).into_iter().collect::<Result<_, _>>();
    let verdict = checker::check(&History {
        events: events.with_context(|| format!("invalid history file {}", path.display()))?,
    });

    verdict.lines().for_each(print_line);
    let checker::Verdict { sent, acked, read, ref anomalies, .. } = verdict;
    print_line(format!("{sent} sent, {acked} acknowledged, {read} read at the end, {} anomalies", anomalies.len()));
    anyhow::ensure!(
        read > 0 || !verdict.is_clean(),
        "the history has no final read, so lost records cannot be detected"
    );
    Ok(verdict.is_clean())
}
