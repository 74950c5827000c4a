//! Tests of the checker: each injects one bug into the product and checks the histories of simulated runs. A bug that
//! the checker misses counts as undetected, even if something panicked; without an anomaly, only a livelock (a run that
//! exceeds its budget of task polls) counts as detected.
//!
//! Each bug has a script of the same name in `chaos/controls`: a random fault schedule that targets the weakness, or an
//! explicit list of faults. Seeds are tried until a history shows the bug, by the checker's rule that the script names
//! if it names one; that seed must be clean (free of anomalies and failures) without the bug. Each bug is tested in its
//! own process, since an injected bug affects the whole process. The process prints a status line before each run, so
//! that a run that never ends can be killed, which fails the test.

use crate::sim::{self, LIVELOCK_MESSAGE_PREFIX, Options, Script};
use anyhow::Context as _;
use highwater_util::{Bug, StorageBug};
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
const SCRIPTS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/controls");

/// Default number of seeds for `--search`: five times what the hardest bug needs.
const SEARCH_SEEDS_DEFAULT: &str = "100";

/// Maximum number of seeds to try per bug, unless `--search` or `--clean` gives a number.
const SEEDS_PER_BUG_MAX: u64 = 40;

/// Maximum length of a script's fault phase in virtual seconds, so that its two runs, with and without the bug, take a
/// few seconds.
const FAULT_PHASE_SECONDS_MAX: u64 = 30;

/// Wall-time limit of one run, for an endless loop within one poll, which no poll budget catches. The longest runs take
/// a few seconds of CPU; the limit leaves room for a run at the lowest priority on a busy machine.
const RUN_TIMEOUT: Duration = Duration::from_secs(600);

/// Arguments of the `injected-bugs` command.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Args {
    /// Names of the bugs to test; default: all
    pub only: Vec<String>,
    /// Try up to this many seeds, from seed 1 instead of the script's; default: 100
    #[arg(long, value_name = "RUNS", num_args = 0..=1, require_equals = true, default_missing_value = SEARCH_SEEDS_DEFAULT)]
    pub search: Option<u64>,
    /// Inject no bugs: run this many seeds from seed 1, each of which must be clean
    #[arg(long, value_name = "RUNS", conflicts_with = "search")]
    pub clean: Option<u64>,
    /// Number of bugs to test in parallel
    #[arg(long, default_value_t = 1)]
    pub jobs: usize,
    /// Directory of the bugs' scripts
    #[arg(long = "directory", alias = "folder", value_name = "DIR", default_value = SCRIPTS_DIR, hide = true)]
    pub folder: PathBuf,
}

/// Arguments of the `injected-bug` command, which tests one bug in this process.
#[derive(Clone, Debug, clap::Args)]
pub struct SingleBugArgs {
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
    #[arg(long = "directory", alias = "folder", value_name = "DIR", default_value = SCRIPTS_DIR)]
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
struct TestStatus {
    /// The run that is about to start; absent in the final status.
    run: Option<Run>,
    /// The seed whose history showed the bug, if any.
    seed: Option<u64>,
    /// Number of seeds that were run.
    runs: u64,
    /// The anomalies in the history, a line per kind.
    evidence: Vec<String>,
    /// Number of panics and other failures in runs with the bug; these do not count as detecting it.
    #[serde(rename = "beside")]
    other_failures: usize,
    /// Problems that fail the test: anomalies and failures in runs without the bug, and any run that had to be
    /// killed.
    #[serde(rename = "wrong")]
    problems: Vec<String>,
    seconds: f64,
}

/// A single simulation: its seed, and whether the bug is injected.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Run {
    seed: u64,
    #[serde(rename = "planted")]
    injected: bool,
}

impl TestStatus {
    /// Builds the result from a test process's last output line and exit status; `None` as status means that the
    /// process was killed.
    fn from_output(last_line: &str, status: Option<ExitStatus>) -> anyhow::Result<Self> {
        let parsed: Self = serde_json::from_str(last_line).with_context(|| match status {
            Some(status) => format!("test process ended ({status}) with invalid status line {last_line:?}"),
            None => format!(
                "test process was killed after {} s with invalid status line {last_line:?}",
                RUN_TIMEOUT.as_secs()
            ),
        })?;
        match (parsed.run, status) {
            (None, _) => Ok(parsed),
            (Some(run), None) => Ok(parsed.with_killed_run(run)),
            (Some(run), Some(status)) => anyhow::bail!("test process ended ({status}) while running seed {}", run.seed),
        }
    }

    fn with_killed_run(self, Run { seed, injected }: Run) -> Self {
        let reason = format!(
            "{LIVELOCK_MESSAGE_PREFIX}: killed after exceeding the wall-time limit of {} s",
            RUN_TIMEOUT.as_secs()
        );
        let killed = Self { run: None, seconds: self.seconds + RUN_TIMEOUT.as_secs_f64(), ..self };
        // A killed run proves nothing even with the bug injected: the clean run of the same seed never happens.
        let run = if injected { "with" } else { "without" };
        Self { problems: [killed.problems, vec![format!("{run} the bug, seed {seed}: {reason}")]].concat(), ..killed }
    }
}

/// Injects a bug until this process exits.
///
/// # Errors
/// When no bug has this name.
pub fn inject(name: &str) -> anyhow::Result<()> {
    set_bug_injected(find_bug(name)?, true);
    Ok(())
}

#[cfg(feature = "injected-bugs")]
fn set_bug_injected(name: &str, on: bool) {
    Bug::ALL.iter().filter(|bug| bug.name() == name).for_each(|bug| bug.set_injected(on));
    StorageBug::ALL.iter().filter(|bug| bug.name() == name).for_each(|bug| bug.set_injected(on));
}

#[cfg(not(feature = "injected-bugs"))]
fn set_bug_injected(name: &str, _: bool) {
    unreachable!("cannot inject {name}: built without the feature `injected-bugs`");
}

/// Returns the names of all bugs.
fn all_bugs() -> impl Iterator<Item = &'static str> {
    Bug::ALL.iter().map(|bug| bug.name()).chain(StorageBug::ALL.iter().map(|bug| bug.name()))
}

fn find_bug(name: &str) -> anyhow::Result<&'static str> {
    let names = || all_bugs().collect::<Vec<_>>().join(", ");
    all_bugs().find(|bug| *bug == name).with_context(|| format!("unknown bug {name}: expected one of {}", names()))
}

/// Tests one bug in this process: tries up to `runs` seeds until a history shows the bug, then reruns that seed
/// without the bug. Prints the result and returns whether the test passed.
///
/// # Errors
/// When the bug or its script does not exist, or this build cannot run a seed deterministically.
pub fn test_one(args: &SingleBugArgs, mut print: impl FnMut(String)) -> anyhow::Result<bool> {
    let bug = find_bug(&args.name)?;
    let script = read_script(&args.folder, bug)?;
    let first = args.seed.unwrap_or(script.seed);

    let started = tokio::time::Instant::now();
    let mut test_status = TestStatus::default();
    let mut last = None;
    let mut run = |test_status: &mut TestStatus, seed, injected| {
        let seconds = started.elapsed().as_secs_f64();
        print(serde_json::to_string(&TestStatus {
            run: Some(Run { seed, injected }),
            seconds,
            ..test_status.clone()
        })?);
        set_bug_injected(bug, injected);
        let outcome = sim::run(&Options { seed, ..script.options() }).map_err(anyhow::Error::msg)?;
        test_status.runs += u64::from(injected || args.clean);
        anyhow::Ok(outcome)
    };

    if !args.clean {
        for seed in first..first + args.runs {
            let outcome = run(&mut test_status, seed, true)?;
            test_status.other_failures += outcome.failures.len();
            test_status.evidence = outcome.injected_bug_evidence();
            test_status.evidence.retain(|line| {
                script.expected_anomaly.as_ref().is_none_or(|rule| line.contains(&format!(" x {rule} in ")))
            });
            tracing::info!(seed, stuck = outcome.stuck, failures = ?outcome.failures, "run finished");
            let seed = (!test_status.evidence.is_empty()).then_some(seed);
            last = Some(outcome);
            if seed.is_some() {
                test_status.seed = seed;
                break;
            }
        }
    }

    let clean =
        if args.clean { first..first + args.runs } else { test_status.seed.map_or(0..0, |seed| seed..seed + 1) };
    for seed in clean {
        let outcome = run(&mut test_status, seed, false)?;
        let lines = outcome.verdict.lines().chain(outcome.stuck.clone()).chain(outcome.failures.clone());
        test_status.problems.extend(lines.map(|line| format!("without the bug, seed {seed}: {line}")));
        if args.clean {
            last = Some(outcome);
        }
    }

    test_status.seconds = started.elapsed().as_secs_f64();
    print(serde_json::to_string(&test_status)?);

    if let (Some(path), Some(outcome)) = (&args.history, &last) {
        outcome.history.write(&mut std::io::BufWriter::new(std::fs::File::create(path)?))?;
    }
    if let (Some(path), Some(outcome)) = (&args.keep, &last) {
        let seed = test_status.seed.unwrap_or(first + args.runs - 1);
        std::fs::write(path, Script::from_run(&Options { seed, ..script.options() }, outcome).to_text()?)?;
    }

    Ok(test_status.problems.is_empty() && (args.clean || test_status.seed.is_some()))
}

fn read_script(dir: &Path, bug: &str) -> anyhow::Result<Script> {
    let path = dir.join(format!("{bug}.json"));
    let script = Script::read(&path).with_context(|| format!("failed to read {}", path.display()))?;
    anyhow::ensure!(
        script.seconds <= FAULT_PHASE_SECONDS_MAX,
        "{}: `seconds` exceeds the maximum of {FAULT_PHASE_SECONDS_MAX}",
        path.display()
    );
    Ok(script)
}

/// Tests all bugs, or those named, each in its own process. Returns whether all bugs were detected and all runs without
/// a bug were clean.
///
/// # Errors
/// When a process cannot be started or prints no result.
pub fn test_all(args: &Args, mut print: impl FnMut(String)) -> anyhow::Result<bool> {
    let started = tokio::time::Instant::now();
    args.only.iter().try_for_each(|name| find_bug(name).map(drop))?;
    let named = |bug: &&str| args.only.is_empty() || args.only.iter().any(|name| name == bug);
    let selected: Vec<&str> = all_bugs().filter(named).collect();

    let program = std::env::current_exe()?;
    let start = |bug: &str| {
        let mut command = Command::new(&program);
        command.args(["injected-bug", bug, "--directory"]).arg(&args.folder);
        match args.search.or(args.clean) {
            Some(runs) => command.args(["--seed", "1", "--runs", &runs.to_string()]),
            None => command.args(["--runs", &SEEDS_PER_BUG_MAX.to_string()]),
        };
        if args.clean.is_some() {
            command.arg("--clean");
        }
        command.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::null()).spawn()
    };

    let mut seeds_needed = Vec::new();
    let mut passed = 0;
    let waiting = Mutex::new(selected.iter().copied());
    let (done, results) = mpsc::channel();
    let next = || waiting.lock().next();
    std::thread::scope(|scope| {
        for done in std::iter::repeat_n(done, args.jobs.max(1)) {
            scope.spawn(move || {
                while let Some(bug) = next()
                    && done.send((bug, start(bug).and_then(|child| read_last_line(child, RUN_TIMEOUT)))).is_ok()
                {
                }
            });
        }

        for (bug, result) in results {
            let (last_line, status) = result?;
            let test_status = TestStatus::from_output(&last_line, status).context(bug)?;
            print(format_result(bug, &test_status, args.clean.is_some()));
            test_status.problems.iter().for_each(|problems| print(format!("  {problems}")));
            seeds_needed.extend(test_status.seed.map(|_| test_status.runs));
            passed +=
                usize::from(test_status.problems.is_empty() && (args.clean.is_some() || test_status.seed.is_some()));
        }
        anyhow::Ok(())
    })?;

    seeds_needed.sort_unstable();
    let median = seeds_needed.get(seeds_needed.len() / 2).copied().unwrap_or(0);
    let total = selected.len();
    let seconds = started.elapsed().as_secs();
    print(match args.clean {
        Some(runs) => format!("{passed}/{total} tests passed {runs} seeds with their bug disabled; {seconds} s"),
        None => format!("{}/{total} bugs caught; median seeds needed: {median}; {seconds} s", seeds_needed.len()),
    });
    Ok(passed == total)
}

/// Returns a process's last output line and exit status. Kills the process, and returns no status, if it prints nothing
/// for `silence`.
fn read_last_line(mut child: Child, idle_timeout: Duration) -> io::Result<(String, Option<ExitStatus>)> {
    let (sender, lines) = mpsc::channel();
    let stdout = child.stdout.take().map(BufReader::new);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let stdout_lines = stdout.into_iter().flat_map(|stdout| stdout.lines().map_while(Result::ok));
            stdout_lines.map(|line| sender.send(line)).take_while(Result::is_ok).for_each(drop);
        });

        let mut last_line = String::new();
        loop {
            match lines.recv_timeout(idle_timeout) {
                Ok(line) => last_line = line,
                Err(RecvTimeoutError::Disconnected) => return Ok((last_line, Some(child.wait()?))),
                Err(RecvTimeoutError::Timeout) => {
                    // This closes the pipe: the reader ends too.
                    child.kill()?;
                    child.wait()?;
                    return Ok((last_line, None));
                }
            }
        }
    })
}

fn format_result(name: &str, test_status: &TestStatus, clean: bool) -> String {
    let TestStatus { seed, runs, evidence, other_failures, problems, seconds, .. } = test_status;
    match seed {
        Some(seed) => {
            let first = evidence.first().map_or("", String::as_str);
            let kinds = evidence.len();
            format!("caught  {name:22} seed {seed:3}, run {runs:3}, {seconds:4.1} s, {kinds} anomaly kinds: {first}")
        }
        None if clean => {
            let label = if problems.is_empty() { "clean" } else { "WRONG" };
            format!("{label}   {name:22} {runs} seeds without the bug, {seconds:.1} s")
        }
        None => format!("MISSED  {name:22} in {runs} runs, {seconds:.1} s ({other_failures} panics or other failures)"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_injectable_bug_has_exactly_one_fault_script_file() {
        let files = std::fs::read_dir(SCRIPTS_DIR).unwrap().map(|file| file.unwrap().path());
        let mut files = files.filter(|path| path.extension().is_some_and(|kind| kind == "json")).count();
        for bug in all_bugs() {
            let script = read_script(Path::new(SCRIPTS_DIR), bug).unwrap();
            assert!(!script.about.is_empty(), "the script of {bug} has no description");
            files -= 1;
        }
        assert_eq!(files, 0, "every script must belong to a bug");
    }

    fn spawn_shell(script: &str) -> Child {
        Command::new("sh").args(["-c", script]).stdout(std::process::Stdio::piped()).spawn().unwrap()
    }

    #[test]
    fn child_process_that_prints_nothing_is_killed_after_timeout() {
        let (last_line, status) = read_last_line(spawn_shell("exec sleep 100000"), Duration::from_millis(50)).unwrap();
        assert_eq!((&last_line[..], status), ("", None));
        let (last_line, status) = read_last_line(spawn_shell("echo one; echo two; exit 3"), RUN_TIMEOUT).unwrap();
        assert_eq!((&last_line[..], status.unwrap().code()), ("two", Some(3)));
    }

    #[test]
    fn simulation_timeout_does_not_count_as_detecting_an_injected_bug() {
        let result = spawn_shell("exit 0").wait().unwrap();
        let test_status = TestStatus { runs: 2, seconds: 1.5, ..TestStatus::default() };
        let to_json = |test_status: &TestStatus| serde_json::to_string(test_status).unwrap();
        let running_status =
            |injected| to_json(&TestStatus { run: Some(Run { seed: 7, injected }), ..test_status.clone() });
        let reason = "livelock: killed after exceeding the wall-time limit of 600 s";

        for (injected, run) in [(true, "with"), (false, "without")] {
            let problems = vec![format!("{run} the bug, seed 7: {reason}")];
            assert_eq!(
                TestStatus::from_output(&running_status(injected), None).unwrap(),
                TestStatus { problems, runs: 2, seconds: 601.5, ..TestStatus::default() }
            );
        }

        assert_eq!(
            TestStatus::from_output(&to_json(&test_status), None).unwrap(),
            test_status,
            "the result counts if the process hangs after printing it"
        );
        TestStatus::from_output(&running_status(true), Some(result)).unwrap_err();
        TestStatus::from_output("", None).unwrap_err();
    }
}
