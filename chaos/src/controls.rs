//! Tests of the checker: each injects one bug into the product and checks the histories of simulated runs. A bug that
//! the checker misses counts as undetected, even if something panicked; without an anomaly, only a livelock (a run that
//! exceeds its budget of task polls) counts as detected.
//!
//! Each bug has a script of the same name in `chaos/controls`: a random fault schedule that targets the weakness, or an
//! explicit list of faults. Seeds are tried until a history shows the bug, by the checker's rule that the script names
//! if it names one; that seed must be clean (free of anomalies and failures) without the bug. Each bug is tested in its
//! own process, since an injected bug affects the whole process. The process prints a status line before each run, so
//! that a run that never ends can be killed, which fails the test.

use crate::sim::{self, LIVELOCK, Options, Script};
use anyhow::Context as _;
use highwater_util::Bug;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::{
    io::{self, BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus},
    sync::mpsc::{self, RecvTimeoutError},
    time::Duration,
};

/// The default directory of the bugs' scripts.
const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/controls");

/// Default number of seeds for `--search`: five times what the hardest bug needs.
const SEARCH: &str = "100";

/// Maximum number of seeds to try per bug, unless `--search` or `--clean` gives a number.
const TRIES: u64 = 40;

/// Maximum length of a script's fault phase in virtual seconds, so that its two runs, with and without the bug, take a
/// few seconds.
const SECONDS_MAX: u64 = 30;

/// Wall-time limit of one run, for an endless loop within one poll, which no poll budget catches. The longest runs take
/// a few seconds of CPU; the limit leaves room for a run at the lowest priority on a busy machine.
const RUN_MAX: Duration = Duration::from_secs(600);

/// Arguments of the `injected-bugs` command.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Args {
    /// Names of the bugs to test; default: all
    pub only: Vec<String>,
    /// Try up to this many seeds, from seed 1 instead of the script's; default: 100
    #[arg(long, value_name = "RUNS", num_args = 0..=1, require_equals = true, default_missing_value = SEARCH)]
    pub search: Option<u64>,
    /// Inject no bugs: run this many seeds from seed 1, each of which must be clean
    #[arg(long, value_name = "RUNS", conflicts_with = "search")]
    pub clean: Option<u64>,
    /// Number of bugs to test in parallel
    #[arg(long, default_value_t = 1)]
    pub jobs: usize,
    /// Directory of the bugs' scripts
    #[arg(long = "directory", alias = "folder", value_name = "DIR", default_value = FOLDER, hide = true)]
    pub folder: PathBuf,
}

/// Arguments of the `injected-bug` command, which tests one bug in this process.
#[derive(Clone, Debug, clap::Args)]
pub struct One {
    /// Name of the bug
    name: String,
    /// First seed to try; default: the script's
    #[arg(long)]
    seed: Option<u64>,
    /// Maximum number of seeds to try
    #[arg(long, default_value_t = 1)]
    runs: u64,
    /// Inject no bug; every seed must be clean
    #[arg(long)]
    clean: bool,
    /// Directory of the bugs' scripts
    #[arg(long = "directory", alias = "folder", value_name = "DIR", default_value = FOLDER)]
    folder: PathBuf,
    /// Write the last run's history here
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Write the last run's seed and faults to this file, as a script for `replay`
    #[arg(long = "save-script", alias = "keep", value_name = "FILE")]
    keep: Option<PathBuf>,
}

/// The status that a bug's test process prints before each run and at the end.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Found {
    /// The run that is about to start; absent in the final status.
    run: Option<Run>,
    /// The seed whose history showed the bug, if any.
    seed: Option<u64>,
    /// Number of seeds that were run.
    runs: u64,
    /// The anomalies in the history, a line per kind.
    evidence: Vec<String>,
    /// Number of panics and other failures in runs with the bug; these do not count as detecting it.
    beside: usize,
    /// Problems that fail the test: anomalies and failures in runs without the bug, and any run that had to be
    /// killed.
    wrong: Vec<String>,
    seconds: f64,
}

/// A single simulation: its seed, and whether the bug is injected.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Run {
    seed: u64,
    planted: bool,
}

impl Found {
    /// Builds the result from a test process's last output line and exit status; `None` as status means that the
    /// process was killed.
    fn of(word: &str, status: Option<ExitStatus>) -> anyhow::Result<Self> {
        let found: Self = serde_json::from_str(word).with_context(|| match status {
            Some(status) => format!("test process ended ({status}) with invalid status line {word:?}"),
            None => format!("test process was killed after {} s with invalid status line {word:?}", RUN_MAX.as_secs()),
        })?;
        match (found.run, status) {
            (None, _) => Ok(found),
            (Some(run), None) => Ok(found.without_end(run)),
            (Some(run), Some(status)) => anyhow::bail!("test process ended ({status}) while running seed {}", run.seed),
        }
    }

    fn without_end(self, Run { seed, planted }: Run) -> Self {
        let why = format!("{LIVELOCK}: killed after exceeding the wall-time limit of {} s", RUN_MAX.as_secs());
        let found = Self { run: None, seconds: self.seconds + RUN_MAX.as_secs_f64(), ..self };
        // A killed run proves nothing even with the bug injected: the clean run of the same seed never happens.
        let run = if planted { "with" } else { "without" };
        Self { wrong: [found.wrong, vec![format!("{run} the bug, seed {seed}: {why}")]].concat(), ..found }
    }
}

/// Injects a bug until this process exits.
///
/// # Errors
/// When no bug has this name.
pub fn plant(name: &str) -> anyhow::Result<()> {
    switch(find(name)?, true);
    Ok(())
}

#[cfg(feature = "injected-bugs")]
fn switch(bug: Bug, on: bool) {
    bug.set_injected(on);
}

#[cfg(not(feature = "injected-bugs"))]
fn switch(bug: Bug, _: bool) {
    unreachable!("cannot inject {}: built without the feature `injected-bugs`", bug.name());
}

fn find(name: &str) -> anyhow::Result<Bug> {
    let names = || Bug::ALL.iter().map(|bug| bug.name()).collect::<Vec<_>>().join(", ");
    let bug = Bug::ALL.iter().find(|bug| bug.name() == name).copied();
    bug.with_context(|| format!("unknown bug {name}: expected one of {}", names()))
}

/// Tests one bug in this process: tries up to `runs` seeds until a history shows the bug, then reruns that seed
/// without the bug. Prints the result and returns whether the test passed.
///
/// # Errors
/// When the bug or its script does not exist, or this build cannot run a seed deterministically.
pub fn one(args: &One, mut say: impl FnMut(String)) -> anyhow::Result<bool> {
    optimised(cfg!(debug_assertions))?;
    let bug = find(&args.name)?;
    let script = read(&args.folder, bug)?;
    let first = args.seed.unwrap_or(script.seed);

    let begun = tokio::time::Instant::now();
    let mut found = Found::default();
    let mut last = None;
    let mut run = |found: &mut Found, seed, planted| {
        let seconds = begun.elapsed().as_secs_f64();
        say(serde_json::to_string(&Found { run: Some(Run { seed, planted }), seconds, ..found.clone() })?);
        switch(bug, planted);
        let outcome = sim::run(&Options { seed, ..script.options() }).map_err(anyhow::Error::msg)?;
        found.runs += u64::from(planted || args.clean);
        anyhow::Ok(outcome)
    };

    if !args.clean {
        for seed in first..first + args.runs {
            let outcome = run(&mut found, seed, true)?;
            found.beside += outcome.failures.len();
            found.evidence = outcome.evidence();
            found
                .evidence
                .retain(|line| script.breaks.as_ref().is_none_or(|rule| line.contains(&format!(" x {rule} in "))));
            tracing::info!(seed, stuck = outcome.stuck, failures = ?outcome.failures, "run finished");
            let seed = (!found.evidence.is_empty()).then_some(seed);
            last = Some(outcome);
            if seed.is_some() {
                found.seed = seed;
                break;
            }
        }
    }

    let clean = if args.clean { first..first + args.runs } else { found.seed.map_or(0..0, |seed| seed..seed + 1) };
    for seed in clean {
        let outcome = run(&mut found, seed, false)?;
        let lines = outcome.verdict.lines().chain(outcome.stuck.clone()).chain(outcome.failures.clone());
        found.wrong.extend(lines.map(|line| format!("without the bug, seed {seed}: {line}")));
        if args.clean {
            last = Some(outcome);
        }
    }

    found.seconds = begun.elapsed().as_secs_f64();
    say(serde_json::to_string(&found)?);

    if let (Some(path), Some(outcome)) = (&args.history, &last) {
        outcome.history.write(&mut std::io::BufWriter::new(std::fs::File::create(path)?))?;
    }
    if let (Some(path), Some(outcome)) = (&args.keep, &last) {
        let seed = found.seed.unwrap_or(first + args.runs - 1);
        std::fs::write(path, Script::of(&Options { seed, ..script.options() }, outcome).to_text()?)?;
    }

    Ok(found.wrong.is_empty() && (args.clean || found.seed.is_some()))
}

/// Rejects builds with debug assertions: an assertion would stop an injected bug before the history shows it.
fn optimised(debug_assertions: bool) -> anyhow::Result<()> {
    anyhow::ensure!(
        !debug_assertions,
        "debug assertions would stop injected bugs before a history shows them: run without debug assertions \
         (cargo run --release -p highwater-chaos --features injected-bugs -- injected-bugs)"
    );
    Ok(())
}

fn read(folder: &Path, bug: Bug) -> anyhow::Result<Script> {
    let path = folder.join(format!("{}.json", bug.name()));
    let script = Script::read(&path).with_context(|| format!("failed to read {}", path.display()))?;
    anyhow::ensure!(
        script.seconds <= SECONDS_MAX,
        "{}: `seconds` exceeds the maximum of {SECONDS_MAX}",
        path.display()
    );
    Ok(script)
}

/// Tests all bugs, or those named, each in its own process. Returns whether all bugs were detected and all runs without
/// a bug were clean.
///
/// # Errors
/// When a process cannot be started or prints no result.
pub fn all(args: &Args, mut say: impl FnMut(String)) -> anyhow::Result<bool> {
    optimised(cfg!(debug_assertions))?;
    let begun = tokio::time::Instant::now();
    args.only.iter().try_for_each(|name| find(name).map(drop))?;
    let named = |bug: &&Bug| args.only.is_empty() || args.only.iter().any(|name| name == bug.name());
    let chosen: Vec<Bug> = Bug::ALL.iter().filter(named).copied().collect();

    let program = std::env::current_exe()?;
    let start = |bug: Bug| {
        let mut command = Command::new(&program);
        command.args(["injected-bug", bug.name(), "--directory"]).arg(&args.folder);
        match args.search.or(args.clean) {
            Some(runs) => command.args(["--seed", "1", "--runs", &runs.to_string()]),
            None => command.args(["--runs", &TRIES.to_string()]),
        };
        if args.clean.is_some() {
            command.arg("--clean");
        }
        command.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::null()).spawn()
    };

    let mut caught = Vec::new();
    let mut good = 0;
    let waiting = Mutex::new(chosen.iter());
    let (done, results) = mpsc::channel();
    let next = || waiting.lock().next();
    std::thread::scope(|scope| {
        for done in std::iter::repeat_n(done, args.jobs.max(1)) {
            scope.spawn(move || {
                while let Some(bug) = next()
                    && done.send((bug, start(*bug).and_then(|child| last_word(child, RUN_MAX)))).is_ok()
                {
                }
            });
        }

        for (bug, ended) in results {
            let (word, status) = ended?;
            let found = Found::of(&word, status).with_context(|| bug.name())?;
            say(line(*bug, &found, args.clean.is_some()));
            found.wrong.iter().for_each(|wrong| say(format!("  {wrong}")));
            caught.extend(found.seed.map(|_| found.runs));
            good += usize::from(found.wrong.is_empty() && (args.clean.is_some() || found.seed.is_some()));
        }
        anyhow::Ok(())
    })?;

    caught.sort_unstable();
    let median = caught.get(caught.len() / 2).copied().unwrap_or(0);
    let of = chosen.len();
    let seconds = begun.elapsed().as_secs();
    say(match args.clean {
        Some(runs) => format!("{good}/{of} clean without their bug over {runs} seeds; {seconds} s"),
        None => format!("{}/{of} bugs caught; median seeds needed: {median}; {seconds} s", caught.len()),
    });
    Ok(good == of)
}

/// Returns a process's last output line and exit status. Kills the process, and returns no status, if it prints nothing
/// for `silence`.
fn last_word(mut child: Child, silence: Duration) -> io::Result<(String, Option<ExitStatus>)> {
    let (said, lines) = mpsc::channel();
    let stdout = child.stdout.take().map(BufReader::new);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let all = stdout.into_iter().flat_map(|stdout| stdout.lines().map_while(Result::ok));
            all.map(|line| said.send(line)).take_while(Result::is_ok).for_each(drop);
        });

        let mut word = String::new();
        loop {
            match lines.recv_timeout(silence) {
                Ok(line) => word = line,
                Err(RecvTimeoutError::Disconnected) => return Ok((word, Some(child.wait()?))),
                Err(RecvTimeoutError::Timeout) => {
                    // This closes the pipe: the reader ends too.
                    child.kill()?;
                    child.wait()?;
                    return Ok((word, None));
                }
            }
        }
    })
}

fn line(bug: Bug, found: &Found, clean: bool) -> String {
    let Found { seed, runs, evidence, beside, wrong, seconds, .. } = found;
    match seed {
        Some(seed) => {
            let first = evidence.first().map_or("", String::as_str);
            let name = bug.name();
            let kinds = evidence.len();
            format!("caught  {name:22} seed {seed:3}, run {runs:3}, {seconds:4.1} s, {kinds} anomaly kinds: {first}")
        }
        None if clean => {
            let word = if wrong.is_empty() { "clean" } else { "WRONG" };
            format!("{word}   {:22} {runs} seeds without the bug, {seconds:.1} s", bug.name())
        }
        None => format!("MISSED  {:22} in {runs} runs, {seconds:.1} s ({beside} panics or other failures)", bug.name()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_bug_has_a_script_and_every_script_a_bug() {
        let files = std::fs::read_dir(FOLDER).unwrap().map(|file| file.unwrap().path());
        let mut files = files.filter(|path| path.extension().is_some_and(|kind| kind == "json")).count();
        for bug in Bug::ALL {
            let script = read(Path::new(FOLDER), *bug).unwrap();
            assert!(!script.about.is_empty(), "the script of {} has no description", bug.name());
            files -= 1;
        }
        assert_eq!(files, 0, "every script must belong to a bug");
    }

    #[test]
    fn a_build_with_debug_assertions_is_refused_and_told_how_to_run() {
        let refused = optimised(true).unwrap_err().to_string();
        assert!(refused.contains("run without debug assertions (cargo run --release"), "{refused}");
        optimised(false).unwrap();
        if cfg!(debug_assertions) {
            all(&Args::default(), |line| panic!("{line}")).unwrap_err();
        }
    }

    fn process(script: &str) -> Child {
        Command::new("sh").args(["-c", script]).stdout(std::process::Stdio::piped()).spawn().unwrap()
    }

    #[test]
    fn a_process_without_a_word_is_killed() {
        let (word, status) = last_word(process("exec sleep 100000"), Duration::from_millis(50)).unwrap();
        assert_eq!((&word[..], status), ("", None));
        let (word, status) = last_word(process("echo one; echo two; exit 3"), RUN_MAX).unwrap();
        assert_eq!((&word[..], status.unwrap().code()), ("two", Some(3)));
    }

    #[test]
    fn a_run_without_an_end_catches_no_bug() {
        let ended = process("exit 0").wait().unwrap();
        let found = Found { runs: 2, seconds: 1.5, ..Found::default() };
        let word = |found: &Found| serde_json::to_string(found).unwrap();
        let begun = |planted| word(&Found { run: Some(Run { seed: 7, planted }), ..found.clone() });
        let why = "livelock: killed after exceeding the wall-time limit of 600 s";

        for (planted, run) in [(true, "with"), (false, "without")] {
            let wrong = vec![format!("{run} the bug, seed 7: {why}")];
            assert_eq!(
                Found::of(&begun(planted), None).unwrap(),
                Found { wrong, runs: 2, seconds: 601.5, ..Found::default() }
            );
        }

        assert_eq!(
            Found::of(&word(&found), None).unwrap(),
            found,
            "the result counts if the process hangs after printing it"
        );
        Found::of(&begun(true), Some(ended)).unwrap_err();
        Found::of("", None).unwrap_err();
    }
}
