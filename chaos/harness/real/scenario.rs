//! Scenario files: the load and the faults for a cluster of real nodes.
//!
//! ```toml
//! about = "leaders are killed"
//! pause_s = 5                       # between faults
//! [[fault]]
//! do = "kill"
//! who = "leader"
//! ```
//! The faults are injected in order, and the list is repeated until the time is up.

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeSet, fmt, num::NonZeroU32, path::Path, time::Duration};

/// A scenario: the size of the cluster, the load on it, and the faults to inject.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Scenario {
    /// Description of the scenario.
    pub about: String,
    /// Number of nodes in the cluster.
    pub nodes: u16,
    /// The rack of each node; empty for a cluster without racks.
    pub racks: Vec<String>,
    /// Number of partitions of the load's topic.
    pub partitions: u32,
    /// Number of producers.
    pub producers: u32,
    /// Maximum number of records that each producer sends per second.
    pub rate: u32,
    /// Duration of the run in minutes, unless the command line gives one.
    pub minutes: f64,
    /// Seconds between the end of one fault and the start of the next.
    pub pause_s: f64,
    /// The kind of network between the nodes.
    pub network: Network,
    /// Mode of a work queue that runs alongside the load's topic; no queue, if absent.
    #[serde(default, with = "crate::jobs::by_name", skip_serializing_if = "Option::is_none")]
    pub queue: Option<highwater_protocol::types::QueueMode>,
    /// Whether clients with transactions run alongside the load's topic.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub transactions: bool,
    /// Whether the run waits for writes during each fault and for the recovery after it, and reports their times.
    pub measure_recovery: bool,
    /// The faults, in their order.
    #[serde(rename = "fault")]
    pub faults: Vec<Step>,
}

impl Default for Scenario {
    fn default() -> Self {
        Self {
            about: String::new(),
            nodes: 3,
            racks: Vec::new(),
            partitions: 6,
            producers: 4,
            rate: 2_000,
            minutes: 1.0,
            pause_s: 5.0,
            network: Network::Proxies,
            queue: None,
            transactions: false,
            measure_recovery: false,
            faults: Vec::new(),
        }
    }
}

/// The kind of network between the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Network {
    /// Nodes talk through UDP proxies, one per port, which inject the network faults.
    Proxies,
    /// Each node has a network namespace; proxies are used instead if the machine does not allow namespaces.
    Namespaces,
}

/// The target of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum FaultTarget {
    /// The leader of one of the load's partitions, rotating through them
    Leader,
    /// Each node in turn
    Any,
    /// All nodes at once
    All,
    /// All nodes of the rack that has the most
    #[value(skip)]
    LargestRack,
}

/// A port on which nodes talk to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Port {
    /// The port of `node.peer_bind`.
    Peer,
    /// The port of `node.control_bind`.
    Control,
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// One `[[fault]]` table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Step {
    /// The fault.
    #[serde(flatten)]
    pub fault: Fault,
    /// Nodes that are killed after a third of the fault, and restarted at its end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub and_kill: Option<FaultTarget>,
}

impl From<Fault> for Step {
    fn from(fault: Fault) -> Self {
        Self { fault, and_kill: None }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = serde_json::to_value(&self.fault).map_err(|_| fmt::Error)?;
        f.write_str(table["do"].as_str().unwrap_or_default())?;
        match self.fault {
            Fault::SlowSync { sync_ms, .. } => write!(f, " {sync_ms} ms")?,
            Fault::Narrow { kbit, .. } => write!(f, " {kbit} kbit/s")?,
            Fault::BlockPort { port, .. } => write!(f, " {port}")?,
            _ => {}
        }
        f.write_str(if self.and_kill.is_some() { " + kill" } else { "" })
    }
}

/// A fault on real nodes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case", deny_unknown_fields)]
pub enum Fault {
    /// The node's process is killed with SIGKILL, and restarted later.
    Kill {
        /// The target of the fault.
        who: FaultTarget,
        /// Seconds until the node is restarted.
        #[serde(default = "default_downtime_s")]
        down_s: f64,
    },
    /// The node's process is paused with SIGSTOP, and resumed later with SIGCONT.
    Pause {
        /// The target of the fault.
        who: FaultTarget,
        /// Seconds between SIGSTOP and SIGCONT.
        for_s: f64,
    },
    /// The node is cut off from the other nodes in both directions.
    #[serde(rename = "alone")]
    Isolate {
        /// The target of the fault.
        who: FaultTarget,
        /// Duration in seconds.
        for_s: f64,
    },
    /// No datagram goes between clients and the node; the other nodes reach it.
    CutClients {
        /// The target of the fault.
        who: FaultTarget,
        /// Duration in seconds.
        for_s: f64,
    },
    /// Datagrams from the node to the other nodes are dropped; the node still receives theirs.
    #[serde(rename = "mute")]
    DropOutbound {
        /// The target of the fault.
        who: FaultTarget,
        /// Duration in seconds.
        for_s: f64,
    },
    /// The other nodes are split into two halves, and only the target node reaches both.
    #[serde(rename = "middle")]
    Bridge {
        /// The target of the fault.
        who: FaultTarget,
        /// Duration in seconds.
        for_s: f64,
    },
    /// The node's network interface goes down: neither nodes nor clients reach it.
    Unplug {
        /// The target of the fault.
        who: FaultTarget,
        /// Duration in seconds.
        for_s: f64,
    },
    /// Datagrams between all nodes are delayed, lost and duplicated.
    #[serde(rename = "rough")]
    DegradeNetwork {
        /// Base delay of each datagram, milliseconds.
        #[serde(default)]
        delay_ms: u64,
        /// Maximum random extra delay, milliseconds.
        #[serde(default)]
        jitter_ms: u64,
        /// Percentage of datagrams that are lost.
        #[serde(rename = "loss")]
        #[serde(default)]
        loss_percent: u32,
        /// Percentage of datagrams that are duplicated.
        #[serde(rename = "twice")]
        #[serde(default)]
        duplicate_percent: u32,
        /// Duration in seconds.
        for_s: f64,
    },
    /// No datagram goes to or from one port of the node.
    BlockPort {
        /// The target of the fault.
        who: FaultTarget,
        /// The port.
        port: Port,
        /// Duration in seconds.
        for_s: f64,
    },
    /// The links between the node and the other nodes have a low rate.
    Narrow {
        /// The target of the fault.
        who: FaultTarget,
        /// Kilobits per second of each link, in each direction.
        kbit: NonZeroU32,
        /// Duration in seconds.
        for_s: f64,
    },
    /// The node's syncs are slow.
    SlowSync {
        /// The target of the fault.
        who: FaultTarget,
        /// Milliseconds that are added to each sync.
        sync_ms: u64,
        /// Duration in seconds.
        for_s: f64,
    },
    /// The node's file system loses everything that was not synced.
    PowerLoss {
        /// The target of the fault.
        who: FaultTarget,
        /// Seconds until the node is restarted.
        #[serde(default = "default_downtime_s")]
        down_s: f64,
    },
    /// The node's device fails: writes succeed in memory, but `fdatasync` and reads of uncached data fail with `EIO`.
    /// The node exits on its own, and is restarted without the data that could not be written.
    SyncError {
        /// The target of the fault.
        who: FaultTarget,
    },
    /// The node's file system is full.
    DiskFull {
        /// The target of the fault.
        who: FaultTarget,
        /// Duration in seconds.
        for_s: f64,
    },
    /// The node's wall clock jumps.
    Clock {
        /// The target of the fault.
        who: FaultTarget,
        /// Size of the jump in seconds; negative: backwards.
        by_s: i64,
    },
}

fn default_downtime_s() -> f64 {
    1.0
}

/// A feature that some faults need from the machine, which may lack it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Capability {
    /// A file system per node that can lose unsynced data (root, loop devices, ext4)
    PowerLoss,
    /// Syncs that fail while writes succeed (root, loop devices, ext4)
    FsyncError,
    /// A file system per node that can be filled up (root, loop devices, ext4)
    DiskFull,
    /// A wall clock per node (libfaketime)
    Clock,
    /// A network namespace per node (root, iproute2, nftables)
    Netns,
    /// Delay of packets between namespaces (a kernel with netem)
    Delay,
    /// Delay of syncs (Linux 5.8 or later, with seccomp)
    SlowSync,
}

impl Capability {
    /// Whether the capability needs a file system per node.
    pub fn needs_disks(self) -> bool {
        matches!(self, Self::PowerLoss | Self::FsyncError | Self::DiskFull)
    }

    /// Returns the names, as in a report, of the faults that use this capability.
    pub fn fault_names(self) -> &'static [&'static str] {
        match self {
            Self::PowerLoss => &["power loss", "power loss of all"],
            Self::FsyncError => &["sync error"],
            Self::DiskFull => &["disk full"],
            Self::Clock => &["clock jump"],
            // If namespaces are required, proxies are not used, so each of these faults used namespaces.
            Self::Netns => &["alone", "mute", "middle", "unplug", "rough"],
            Self::Delay => &["rough"],
            Self::SlowSync => &["slow sync"],
        }
    }
}

impl Fault {
    pub(super) fn target(&self) -> FaultTarget {
        match *self {
            Self::Pause { who, .. }
            | Self::Isolate { who, .. }
            | Self::DropOutbound { who, .. }
            | Self::Bridge { who, .. }
            | Self::CutClients { who, .. }
            | Self::BlockPort { who, .. }
            | Self::Narrow { who, .. }
            | Self::SlowSync { who, .. }
            | Self::Unplug { who, .. }
            | Self::DiskFull { who, .. }
            | Self::Kill { who, .. }
            | Self::PowerLoss { who, .. }
            | Self::Clock { who, .. }
            | Self::SyncError { who } => who,
            Self::DegradeNetwork { .. } => FaultTarget::All,
        }
    }

    /// Returns how long the fault lasts, unless it is a single event.
    pub(super) fn duration(&self) -> Option<Duration> {
        let seconds = match *self {
            Self::Kill { down_s, .. } | Self::PowerLoss { down_s, .. } => down_s,
            Self::Pause { for_s, .. }
            | Self::Isolate { for_s, .. }
            | Self::DropOutbound { for_s, .. }
            | Self::Bridge { for_s, .. }
            | Self::CutClients { for_s, .. }
            | Self::BlockPort { for_s, .. }
            | Self::Narrow { for_s, .. }
            | Self::SlowSync { for_s, .. }
            | Self::Unplug { for_s, .. }
            | Self::DiskFull { for_s, .. }
            | Self::DegradeNetwork { for_s, .. } => for_s,
            Self::SyncError { .. } | Self::Clock { .. } => return None,
        };
        Some(Duration::from_secs_f64(seconds.max(0.0)))
    }

    /// Returns the capability that this fault needs, if any.
    pub fn required_capability(&self) -> Option<Capability> {
        match self {
            Self::PowerLoss { .. } => Some(Capability::PowerLoss),
            Self::SyncError { .. } => Some(Capability::FsyncError),
            Self::DiskFull { .. } => Some(Capability::DiskFull),
            Self::Clock { .. } => Some(Capability::Clock),
            Self::SlowSync { .. } => Some(Capability::SlowSync),
            Self::Unplug { .. } => Some(Capability::Netns),
            _ => None,
        }
    }
}

impl Scenario {
    /// Reads and validates a scenario file.
    ///
    /// # Errors
    /// When the file cannot be read or is not a valid scenario.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))?;
        Self::parse(&text).with_context(|| format!("invalid scenario file {}", path.display()))
    }

    fn parse(text: &str) -> anyhow::Result<Self> {
        let scenario: Self = toml::from_str(text)?;
        let has_fault_key = text.parse::<toml::Table>()?.contains_key("fault");
        anyhow::ensure!(has_fault_key, "no [[fault]] table found; for a run without faults, write `fault = []`");

        let nodes_max = highwater_protocol::limits::SEEDS_MAX;
        anyhow::ensure!(
            (1..=nodes_max).contains(&usize::from(scenario.nodes)),
            "invalid nodes = {}: expected 1 to {nodes_max}",
            scenario.nodes
        );

        anyhow::ensure!(
            scenario.racks.is_empty() || scenario.racks.len() == usize::from(scenario.nodes),
            "invalid racks: expected one for each of the {} nodes",
            scenario.nodes
        );

        for step in &scenario.faults {
            let targets_rack = [Some(step.fault.target()), step.and_kill].contains(&Some(FaultTarget::LargestRack));
            anyhow::ensure!(!targets_rack || !scenario.racks.is_empty(), "the target `largest_rack` requires `racks`");

            let needed = match (&step.fault, scenario.network) {
                (Fault::Unplug { .. }, Network::Proxies) => "namespaces",
                (Fault::CutClients { .. } | Fault::BlockPort { .. } | Fault::Narrow { .. }, Network::Namespaces) => {
                    "proxies"
                }
                _ => continue,
            };
            anyhow::bail!("the `{step}` fault requires network = {needed:?}");
        }

        anyhow::ensure!(
            scenario.pause_s > 0.0,
            "invalid pause_s = {}: expected a positive time between faults",
            scenario.pause_s
        );
        Ok(scenario)
    }

    /// Returns the capabilities that the scenario needs beyond signals and proxies.
    pub fn required_capabilities(&self) -> BTreeSet<Capability> {
        let mut needs: BTreeSet<_> = self.faults.iter().filter_map(|step| step.fault.required_capability()).collect();
        if self.network == Network::Namespaces {
            needs.insert(Capability::Netns);
            let has_delay = |step: &Step| matches!(step.fault, Fault::DegradeNetwork { delay_ms, jitter_ms, .. } if delay_ms + jitter_ms > 0);
            needs.extend(self.faults.iter().any(has_delay).then_some(Capability::Delay));
        }
        needs
    }

    /// Whether a fault cuts clients off, so that their traffic must be intercepted too.
    pub(super) fn cuts_off_clients(&self) -> bool {
        self.faults.iter().any(|step| matches!(step.fault, Fault::CutClients { .. }))
    }

    /// Returns the nodes of the rack that has the most.
    pub(super) fn largest_rack(&self) -> Vec<u32> {
        let nodes_of =
            |rack: &String| (1..).zip(&self.racks).filter(|(_, other)| *other == rack).map(|(node, _)| node).collect();
        self.racks.iter().map(nodes_of).max_by_key(Vec::len).unwrap_or_default()
    }

    /// Returns the pause between faults.
    pub fn pause_between_faults(&self) -> Duration {
        Duration::from_secs_f64(self.pause_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundled_chaos_scenarios_are_unchanged_after_being_serialized_and_parsed_again() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scenarios");
        let paths: Vec<_> = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().path()).collect();
        assert!(!paths.is_empty());
        for path in paths {
            let scenario = Scenario::read(&path).unwrap();
            assert!(!scenario.about.is_empty(), "{} has no `about` text", path.display());
            let reparsed = Scenario::parse(&toml::to_string(&scenario).unwrap()).unwrap();
            assert_eq!(reparsed, scenario);
        }
    }

    #[test]
    fn invalid_chaos_scenario_is_rejected_with_an_explanation() {
        for (text, expected) in [
            ("", "no [[fault]]"),
            ("[[fault]]\ndo = \"kil\"\nwho = \"any\"", "unknown variant `kil`"),
            ("[[fault]]\ndo = \"kill\"\nwho = \"nobody\"", "unknown variant `nobody`"),
            ("fault = [{ do = 'kill', who = 'any', and_kil = 'any' }]", "unknown field `and_kil`"),
            ("fault = [{ do = 'kill', who = 'largest_rack' }]", "requires `racks`"),
            ("fault = [{ do = 'narrow', who = 'any', kbit = 0, for_s = 1 }]", "nonzero"),
            ("racks = ['a']\nfault = []", "one for each of the 3 nodes"),
            (
                "network = 'namespaces'\nfault = [{ do = 'block_port', who = 'any', port = 'peer', for_s = 1 }]",
                "the `block_port peer` fault requires",
            ),
            ("nodez = 3", "unknown field `nodez`"),
            ("[[fault]]\ndo = \"unplug\"\nwho = \"any\"\nfor_s = 1", "the `unplug` fault requires"),
            (
                "network = \"namespaces\"\n[[fault]]\ndo = \"cut_clients\"\nwho = \"any\"\nfor_s = 1",
                "the `cut_clients` fault requires network = \"proxies\"",
            ),
            ("nodes = 30\n[[fault]]\ndo = \"kill\"\nwho = \"any\"", "expected 1 to 7"),
        ] {
            let error = Scenario::parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text:?}: {error}");
        }
    }
}
