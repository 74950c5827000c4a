//! Hosts on a private network, each with its own address, `/etc`, `/var/lib` and `/usr/local/bin`.
//!
//! A process holds each host's namespaces until its stdin closes, so they end with the test. The network has no route
//! to the outside, and names resolve only through one `/etc/hosts` that all hosts share.

use crate::support::{self, BINARY, ChildGuard};
use parking_lot::MutexGuard;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fs,
    io::{BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

const PATH: &str = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// How a process runs on a host.
#[derive(Clone)]
pub(super) struct Environment {
    /// The id of both its user and its group.
    pub(super) user: u32,
    pub(super) directory: String,
    pub(super) variables: BTreeMap<String, String>,
}

impl Environment {
    pub(super) fn root(directory: &str) -> Self {
        Self { user: 0, directory: directory.into(), variables: [("HOME".into(), directory.into())].into() }
    }
}

pub(super) struct Host {
    holder: ChildGuard,
    pub(super) ip: String,
}

impl Host {
    /// Creates the namespaces, and runs `setup` in them. `None` if that fails.
    fn create(ip: String, setup: &str) -> Option<Self> {
        let script = format!(
            "mount -n -t tmpfs -o mode=755 none /usr/local/bin
             touch /usr/local/bin/highwater
             mount -n --bind '{BINARY}' /usr/local/bin/highwater
             mount -n -t tmpfs -o mode=755 none /var/lib
             mount -n -t tmpfs -o mode=755 none /etc
             echo 'hosts: files' > /etc/nsswitch.conf
             ip link set lo up
             {setup}
             echo ready
             exec cat"
        );
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "--propagation", "private", "sh", "-ec", &script]).env("PATH", PATH);
        let mut holder = ChildGuard(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().ok()?);

        // Until this line, the holder may still be in the machine's own namespaces.
        let mut line = String::new();
        BufReader::new(holder.0.stdout.as_mut()?).read_line(&mut line).ok()?;
        (line == "ready\n").then_some(Self { holder, ip })
    }

    pub(super) fn command(&self, environment: &Environment, words: &[impl AsRef<std::ffi::OsStr>]) -> Command {
        let user = environment.user.to_string();
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.holder.0.id().to_string(), "--net", "--mount", "-S", &user, "-G", &user]);
        command.args(["env", "-C", &environment.directory]).args(words).stdin(Stdio::null());
        command.env_clear().env("PATH", PATH).envs(&environment.variables);
        command
    }

    pub(super) fn shell(&self, environment: &Environment, script: &str) -> Command {
        self.command(environment, &["bash", "--norc", "-ec", script])
    }

    /// Runs a script; returns its stdout, or its stderr if it fails.
    pub(super) fn try_run(&self, environment: &Environment, script: &str) -> Result<String, String> {
        let output = self.shell(environment, script).output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    pub(super) fn run(&self, environment: &Environment, script: &str) -> String {
        self.try_run(environment, script).unwrap_or_else(|error| panic!("`{script}` failed: {error}"))
    }

    pub(super) fn run_as_root(&self, script: &str) {
        self.run(&Environment::root("/"), script);
    }

    /// Mounts a directory of the test at `target`, which must be in one of the host's own directories.
    pub(super) fn mount(&self, source: &Path, target: &str) {
        assert!(target.starts_with("/etc/") || target.starts_with("/var/lib/"), "{target}");
        self.run_as_root(&format!("mkdir -p {target}; mount -n --bind '{}' {target}", source.display()));
    }
}

pub(super) struct Network {
    /// The host with the bridge.
    pub(super) hub: Host,
    dir: tempfile::TempDir,
    names: RefCell<BTreeMap<String, String>>,
    host_count: Cell<u8>,
    log_count: Cell<u8>,
    _exclusive: MutexGuard<'static, ()>,
}

impl Network {
    /// Returns `None`, and reports that the test is skipped, if this machine cannot create such hosts.
    pub(super) fn create() -> Option<Self> {
        let exclusive = support::run_exclusively();
        let setup = "command -v nsenter >/dev/null; command -v curl >/dev/null; chown 65532 /var/lib
                     ip link add bridge type bridge; ip link add v0 type veth peer name v1
                     ip addr add 10.78.0.254/24 dev bridge; ip link set bridge up";
        let Some(hub) = Host::create("10.78.0.254".into(), setup) else {
            // The test harness captures only the print macros, so this is visible in a run that passes.
            let _ = writeln!(std::io::stderr(), "not run: deployment tests need root, namespaces, iproute2 and curl");
            return None;
        };

        let network = Self {
            hub,
            dir: tempfile::tempdir().unwrap(),
            names: RefCell::default(),
            host_count: Cell::default(),
            log_count: Cell::default(),
            _exclusive: exclusive,
        };
        network.write_names();
        Some(network)
    }

    /// Adds a host with a new address and no name.
    pub(super) fn add_host(&self) -> Host {
        let number = self.host_count.get() + 1;
        self.host_count.set(number);
        let hosts = self.dir.path().join("hosts");
        let setup = format!("touch /etc/hosts; mount -n --bind '{}' /etc/hosts", hosts.display());
        let host = Host::create(format!("10.78.0.{number}"), &setup).expect("failed to create a host");

        self.hub.run_as_root(&format!(
            "ip link add h{number} type veth peer name eth0 netns {}; ip link set h{number} master bridge up",
            host.holder.0.id()
        ));
        host.run_as_root(&format!("ip addr add {}/24 dev eth0; ip link set eth0 up", host.ip));
        host
    }

    /// Lets `name` resolve to the host from now on.
    pub(super) fn set_name(&self, name: &str, host: &Host) {
        self.names.borrow_mut().insert(name.into(), host.ip.clone());
        self.write_names();
    }

    fn write_names(&self) {
        let lines: String = self.names.borrow().iter().map(|(name, ip)| format!("{ip} {name}\n")).collect();
        fs::write(self.dir.path().join("hosts"), format!("127.0.0.1 localhost\n{lines}")).unwrap();
    }

    /// Returns a directory that outlives the hosts, and creates it at the first call.
    pub(super) fn directory(&self, name: &str) -> PathBuf {
        let path = self.dir.path().join(name);
        fs::create_dir_all(&path).unwrap();
        path
    }

    /// Starts a process whose log is printed if the test fails.
    pub(super) fn spawn(&self, mut command: Command) -> ChildGuard {
        let number = self.log_count.replace(self.log_count.get() + 1);
        let log = fs::File::create(self.dir.path().join(format!("{number}.log"))).unwrap();
        ChildGuard(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for number in (0..self.log_count.get()).filter(|_| std::thread::panicking()) {
            let log = fs::read_to_string(self.dir.path().join(format!("{number}.log"))).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            eprintln!("--- process {number}\n{}", lines[lines.len().saturating_sub(15)..].join("\n"));
        }
    }
}
