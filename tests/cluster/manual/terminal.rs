//! A user's terminal: a directory in which shell commands run with the binary on the `PATH`.

use crate::support::{self, BINARY, ChildGuard};
use rustix::process::Signal;
use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Instant,
};
use tempfile::{NamedTempFile, TempDir};

pub(super) struct Terminal {
    dir: TempDir,
}

impl Terminal {
    pub(super) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("bin")).unwrap();
        symlink(BINARY, dir.path().join("bin/highwater")).unwrap();
        Self { dir }
    }

    pub(super) fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Builds a shell that stops at the first command of `script` that fails, even within a pipeline.
    pub(super) fn shell(&self, script: &str) -> Command {
        let script = &script.lines().map(retry_until_settled).collect::<Vec<_>>().join("\n");
        let path = format!("{}:{}", self.path("bin").display(), std::env::var("PATH").unwrap());
        let mut command = Command::new("bash");
        command.args(["-e", "-o", "pipefail", "-c", script]).stdin(Stdio::null());
        crate::environment::isolate(&mut command, self.dir.path()).env("PATH", path).env("HOME", self.dir.path());
        command
    }

    pub(super) fn succeeds(&self, line: &str) -> bool {
        self.shell(line).output().unwrap().status.success()
    }

    /// Runs a command, asserts success, and returns its stdout and stderr.
    pub(super) fn run(&self, line: &str) -> (String, String) {
        let output = self.shell(line).output().unwrap();
        let stdout = String::from_utf8(output.stdout).unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "$ {line}\n{stdout}{stderr}");
        (stdout, stderr)
    }

    pub(super) fn run_json(&self, line: &str) -> serde_json::Value {
        let (out, _) = self.run(&format!("highwater -o json {line}"));
        serde_json::from_str(&out).unwrap_or_else(|error| panic!("{line}: {error}\n{out}"))
    }

    /// Starts a script. Signals reach a command only if the script starts it with `exec`.
    pub(super) fn spawn(&self, script: &str) -> Running {
        let output = NamedTempFile::new().unwrap();
        let share_output = || output.as_file().try_clone().unwrap();
        let process = self.shell(script).stdout(share_output()).stderr(share_output()).spawn().unwrap();
        Running { process: ChildGuard(process), output }
    }
}

/// Repeats a line that runs `cluster status`, which fails during an election or a slow disk sync on a busy host, or
/// `mirror promote`, which is refused until the mirror has caught up.
fn retry_until_settled(line: &str) -> String {
    let is_repeated = line.ends_with(" cluster status") || line.contains(" mirror promote ");
    if line.trim_start().starts_with("highwater ") && is_repeated {
        format!("for n in $(seq 60); do out=$({line}) && break; [ $n -lt 60 ]; sleep 0.5; done; echo \"$out\"")
    } else {
        line.to_owned()
    }
}

/// A script that was started, with its stdout and stderr in one file.
pub(super) struct Running {
    pub(super) process: ChildGuard,
    output: NamedTempFile,
}

impl Running {
    fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.output.path()).unwrap()).into_owned()
    }

    /// Waits until the output so far is as expected, and returns it. The script must keep running until then.
    pub(super) fn wait_for_output(&mut self, name: &str, is_expected: impl Fn(&str) -> bool) -> String {
        let started = Instant::now();
        support::wait_until(name, || {
            let status = self.process.0.try_wait().unwrap();
            let output = self.output();
            assert_eq!(status, None, "{name}: exited early after printing\n{output}");
            // This deadline comes before that of `wait_until`, which cannot show the output.
            assert!(started.elapsed() < support::WAIT_TIMEOUT / 2, "{name}: timed out after printing\n{output}");
            is_expected(&output).then_some(output)
        })
    }

    /// Waits for the script to exit, asserts success, and returns its output.
    pub(super) fn wait_for_success(mut self, name: &str) -> String {
        let status = self.process.wait_for_exit(name);
        let output = self.output();
        assert!(status.success(), "{name}: {status}\n{output}");
        output
    }

    /// Sends Ctrl-C, and asserts that the script exits successfully.
    pub(super) fn interrupt(self, name: &str) {
        self.process.signal(Signal::INT);
        self.wait_for_success(name);
    }
}

/// A `highwater dev` that is ready.
pub(super) struct DevCluster {
    pub(super) supervisor: Running,
    /// The message that it printed when it became ready.
    pub(super) banner: String,
}

impl DevCluster {
    pub(super) fn start(terminal: &Terminal) -> Self {
        Self::start_at(terminal, support::free_base_port())
    }

    pub(super) fn start_at(terminal: &Terminal, port: u16) -> Self {
        let mut supervisor = terminal.spawn(&format!("exec highwater dev --port {port}"));
        let is_complete = |output: &str| output.contains("Ctrl-C") && output.ends_with('\n');
        let banner = supervisor.wait_for_output("highwater dev", is_complete);
        Self { supervisor, banner }
    }

    /// Returns the first Kafka address in the banner.
    pub(super) fn kafka_address(&self) -> String {
        let addresses = self.banner.lines().find_map(|line| line.strip_prefix("kafka ")).unwrap();
        addresses.split(',').next().unwrap().to_owned()
    }

    pub(super) fn stop(self) {
        self.supervisor.interrupt("highwater dev");
    }
}
