//! A cluster of the rehearsal: its files, its node processes, and the command line that reaches it.
//!
//! Its directory has `certs/`, `commands.log`, and for each node `node-N.toml`, `node-N.log` and the data in `node-N/`.

use super::{
    plan::FOUNDERS,
    ports::{Port, Ports},
    wait_until,
};
use anyhow::{Context as _, bail, ensure};
use highwater_client::locator;
use highwater_harness::real::SyncDelay;
use rustix::process::{Pid, Signal};
use serde::de::DeserializeOwned;
use std::{
    cell::RefCell,
    collections::BTreeMap,
    fmt::Write as _,
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    process::{ExitStatus, Output, Stdio},
    time::Duration,
};
use tokio::{
    process::{Child, Command},
    time::timeout,
};

/// Time limit for a command, or for a node to exit.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(180);

/// A program that runs a node.
#[derive(Clone)]
pub(super) struct Release {
    pub(super) program: PathBuf,
    /// The arguments before the config file.
    pub(super) serve: &'static [&'static str],
    pub(super) version: String,
}

impl Release {
    /// Describes a `highwater` binary.
    pub(super) async fn of_binary(path: &Path) -> anyhow::Result<Self> {
        let program = path.canonicalize().with_context(|| format!("failed to find {}", path.display()))?;
        let printed = String::from_utf8(Command::new(&program).arg("--version").output().await?.stdout)?;
        let version = printed.split_whitespace().nth(1).with_context(|| format!("{program:?} prints no version"))?;
        Ok(Self { program, serve: &["serve", "--config"], version: version.into() })
    }
}

struct Member {
    release: Release,
    /// `None` while the rehearsal has stopped the node, or expects it to exit.
    process: Option<Child>,
    sync_delay: SyncDelay,
}

pub(super) struct Cluster {
    pub(super) name: &'static str,
    pub(super) dir: PathBuf,
    pub(super) ports: Ports,
    /// The directory with the passwords and the CAs of all clusters.
    secrets: PathBuf,
    /// The binary that runs the operator's commands.
    pub(super) command_line: RefCell<PathBuf>,
    members: RefCell<BTreeMap<u32, Member>>,
}

/// Returns a command for a program that dies with the rehearsal, and that the user's settings do not reach.
pub(super) fn isolated_command(program: &Path, dir: &Path) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("HIGHWATER")) {
        command.env_remove(name);
    }
    command.env("XDG_CONFIG_HOME", dir).current_dir(dir).stdin(Stdio::null()).kill_on_drop(true);
    command
}

pub(super) fn open_log(path: &Path) -> std::io::Result<File> {
    File::options().create(true).append(true).open(path)
}

impl Cluster {
    /// Describes a cluster below the rehearsal's directory `root`.
    pub(super) fn new(root: &Path, name: &'static str, ports: Ports) -> Self {
        let (dir, secrets) = (root.join(name), root.join("secrets"));
        Self { name, dir, ports, secrets, command_line: RefCell::default(), members: RefCell::default() }
    }

    /// Creates the certificates and config files, and starts the founders. `extra` is appended to each config.
    pub(super) async fn found(&self, release: &Release, extra: impl Fn(u32) -> String) -> anyhow::Result<()> {
        fs::create_dir(&self.dir)?;
        self.command_line.replace(release.program.clone());
        self.run_at("", &format!("cert ca --out certs --cluster-name {}", self.name)).await?;
        fs::copy(self.dir.join("certs/ca.pem"), self.ca())?;

        for node in FOUNDERS {
            self.add(node, release, &(self.founder_config(node) + &extra(node))).await?;
        }
        for node in FOUNDERS {
            self.wait_until_ready(node).await?;
        }
        Ok(())
    }

    /// Gives a new node its certificate and config file, and starts it.
    pub(super) async fn add(&self, node: u32, release: &Release, config: &str) -> anyhow::Result<()> {
        let certificate = format!("cert node --node {node} --host 127.0.0.1 --out certs --cluster-name {}", self.name);
        self.run_at("", &certificate).await?;
        fs::write(self.dir.join(format!("node-{node}.toml")), config)?;
        let member = Member { release: release.clone(), process: None, sync_delay: SyncDelay::default() };
        self.members.borrow_mut().insert(node, member);
        self.start(node)
    }

    fn founder_config(&self, node: u32) -> String {
        let address = |port| self.ports.address(node, port);
        let seeds = FOUNDERS.map(|id| {
            let [peer, control] = [Port::Peer, Port::Control].map(|port| self.ports.address(id, port));
            format!("{{ id = {id}, peer = '{peer}', control = '{control}' }}")
        });
        // Small files and short intervals, so that files are recycled and compacted within a minute of light load.
        // Small caches, so that they are full early, and memory that keeps growing stands out in the report.
        let mut config = format!(
            "cluster = {{ name = '{name}', home_groups = 2, seeds = [{seeds}] }}\n\
             node = {{ id = {node}, data_dir = 'node-{node}', peer_bind = '{peer}', control_bind = '{control}', \
             secrets_dir = {secrets:?} }}\n\
             tls = {{ ca = 'certs/ca.pem', certificate = 'certs/node-{node}.pem', key = 'certs/node-{node}.key' }}\n\
             log = {{ wal_file_bytes = 4194304, segment_bytes = 262144, free_bytes_min = 67108864, \
             cache_bytes = 4194304, tail_bytes = 4194304 }}\n\
             retention = {{ check_ms = 5000 }}\n",
            name = self.name,
            seeds = seeds.join(", "),
            peer = address(Port::Peer),
            control = address(Port::Control),
            secrets = self.secrets,
        );
        let ports = [Port::Native, Port::Http, Port::Kafka, Port::RocketMq, Port::Amqp];
        for (kind, port) in ["native", "http", "kafka", "rocketmq", "amqp"].into_iter().zip(ports) {
            let _ = writeln!(config, "[[listener]]\nkind = '{kind}'\nbind = '{}'", address(port));
        }
        config
    }

    pub(super) fn ca(&self) -> PathBuf {
        self.secrets.join(format!("{}-ca.pem", self.name))
    }

    /// Returns the founders' addresses for a port, separated by commas.
    pub(super) fn addresses(&self, port: Port) -> String {
        FOUNDERS.map(|node| self.ports.address(node, port)).join(",")
    }

    /// Returns the cluster's URL, with a login if there is a user.
    pub(super) fn url(&self, user: Option<&str>) -> String {
        let login = user.map(|user| format!("&user={user}&secret_file={}/{user}.password", self.secrets.display()));
        format!("highwater://{}?ca={}{}", self.addresses(Port::Native), self.ca().display(), login.unwrap_or_default())
    }

    /// Returns each member's version.
    pub(super) fn versions(&self) -> BTreeMap<u32, String> {
        self.members.borrow().iter().map(|(node, member)| (*node, member.release.version.clone())).collect()
    }

    /// Returns the process id of each running node.
    pub(super) fn pids(&self) -> BTreeMap<u32, u32> {
        let members = self.members.borrow();
        members.iter().filter_map(|(node, member)| Some((*node, member.process.as_ref()?.id()?))).collect()
    }

    pub(super) fn data_dir(&self, node: u32) -> PathBuf {
        self.dir.join(format!("node-{node}"))
    }

    pub(super) fn log(&self, node: u32) -> PathBuf {
        self.dir.join(format!("node-{node}.log"))
    }

    fn with_member<T>(&self, node: u32, action: impl FnOnce(&mut Member) -> T) -> T {
        action(self.members.borrow_mut().get_mut(&node).expect("the plan names only members"))
    }

    /// Chooses the program for a node's next start.
    pub(super) fn install(&self, node: u32, release: &Release) {
        self.with_member(node, |member| member.release = release.clone());
    }

    pub(super) fn start(&self, node: u32) -> anyhow::Result<()> {
        let log = open_log(&self.log(node))?;
        self.with_member(node, |member| {
            let mut command = isolated_command(&member.release.program, &self.dir);
            command.args(member.release.serve).arg(format!("node-{node}.toml")).stdout(log.try_clone()?).stderr(log);
            member.process = Some(member.sync_delay.apply_to(|| command.spawn())?);
            Ok(())
        })
    }

    pub(super) async fn wait_until_ready(&self, node: u32) -> anyhow::Result<()> {
        let address = self.ports.address(node, Port::Http);
        wait_until(async || {
            ensure!(locator::is_ready(&address).await, "{} {node} is not ready; see {:?}", self.name, self.log(node));
            Ok(())
        })
        .await
    }

    pub(super) fn delay_syncs(&self, node: u32, delay: Duration) {
        self.with_member(node, |member| member.sync_delay.set(delay));
    }

    pub(super) fn signal(&self, node: u32, signal: Signal) -> anyhow::Result<()> {
        let pid = self.pids().get(&node).and_then(|pid| Pid::from_raw(i32::try_from(*pid).ok()?));
        let pid = pid.with_context(|| format!("{} {node} is not running", self.name))?;
        Ok(rustix::process::kill_process(pid, signal)?)
    }

    /// Sends a signal that ends a node, and waits for its exit.
    pub(super) async fn stop(&self, node: u32, signal: Signal) -> anyhow::Result<ExitStatus> {
        self.signal(node, signal)?;
        self.wait_for_exit(node, async { Ok(()) }).await
    }

    /// Runs `cause`, which ends a node, and waits for the node's exit.
    pub(super) async fn wait_for_exit(
        &self,
        node: u32,
        cause: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<ExitStatus> {
        let mut process = self.with_member(node, |member| member.process.take()).context("the node is not running")?;
        cause.await?;
        let exited = timeout(PROCESS_TIMEOUT, process.wait()).await;
        Ok(exited.with_context(|| format!("{} {node} does not exit; see {:?}", self.name, self.log(node)))??)
    }

    /// Forgets a node that has left the cluster.
    pub(super) fn forget(&self, node: u32) {
        self.members.borrow_mut().remove(&node);
    }

    /// Kills all nodes for good.
    pub(super) async fn destroy(&self) {
        for mut process in self.members.take().into_values().filter_map(|member| member.process) {
            let _ = process.kill().await;
        }
    }

    /// Fails if a node has exited on its own.
    pub(super) fn ensure_running(&self) -> anyhow::Result<()> {
        for (node, member) in self.members.borrow_mut().iter_mut() {
            if let Some(status) = member.process.as_mut().map(Child::try_wait).transpose()?.flatten() {
                bail!("{} {node} exited on its own ({status}); see {:?}", self.name, self.log(*node));
            }
        }
        Ok(())
    }

    /// Runs a command as the administrator, and returns its output. It must succeed.
    pub(super) async fn run(&self, line: &str) -> anyhow::Result<String> {
        self.run_at(&self.url(Some("admin")), line).await
    }

    /// Like [`Self::run`], and parses the output.
    pub(super) async fn query<T: DeserializeOwned>(&self, line: &str) -> anyhow::Result<T> {
        Ok(serde_json::from_str(&self.run(&format!("{line} -o json")).await?)?)
    }

    /// Like [`Self::run`], with another locator, or none if that is empty.
    pub(super) async fn run_at(&self, locator: &str, line: &str) -> anyhow::Result<String> {
        let Output { status, stdout, stderr } = self.attempt(locator, line).await?;
        let stderr = String::from_utf8_lossy(&stderr);
        ensure!(status.success(), "`highwater {line}` failed on {} ({status}): {}", self.name, stderr.trim());
        Ok(String::from_utf8(stdout)?)
    }

    /// Runs a command that may fail, and logs it. Spaces separate the words of `line`.
    pub(super) async fn attempt(&self, locator: &str, line: &str) -> anyhow::Result<Output> {
        let mut command = isolated_command(&self.command_line.borrow(), &self.dir);
        if !locator.is_empty() {
            command.args(["--cluster", locator]);
        }
        let output = timeout(PROCESS_TIMEOUT, command.args(line.split(' ')).output()).await;
        let output = output.with_context(|| format!("`highwater {line}` timed out on {}", self.name))??;

        let mut log = open_log(&self.dir.join("commands.log"))?;
        writeln!(log, "{} UTC $ highwater {line} ({})", super::time_of_day(), output.status)?;
        log.write_all(&[&output.stderr[..], &output.stdout].concat())?;
        Ok(output)
    }
}
