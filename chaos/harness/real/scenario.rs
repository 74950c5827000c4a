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
use std::{collections::BTreeSet, path::Path, time::Duration};

/// A scenario: the size of the cluster, the load on it, and the faults to inject.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Scenario {
    /// Description of the scenario.
    pub about: String,
    /// Number of nodes in the cluster.
    pub nodes: u16,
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
    /// The faults, in their order.
    #[serde(rename = "fault")]
    pub faults: Vec<Fault>,
}

impl Default for Scenario {
    fn default() -> Self {
        Self {
            about: String::new(),
            nodes: 3,
            partitions: 6,
            producers: 4,
            rate: 2_000,
            minutes: 1.0,
            pause_s: 5.0,
            network: Network::Proxies,
            queue: None,
            transactions: false,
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
        }
    }
}

impl Fault {
    /// Returns the capability that this fault needs, if any.
    pub fn required_capability(&self) -> Option<Capability> {
        match self {
            Self::PowerLoss { .. } => Some(Capability::PowerLoss),
            Self::SyncError { .. } => Some(Capability::FsyncError),
            Self::DiskFull { .. } => Some(Capability::DiskFull),
            Self::Clock { .. } => Some(Capability::Clock),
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

        let has_unplug = scenario.faults.iter().any(|fault| matches!(fault, Fault::Unplug { .. }));
        anyhow::ensure!(
            !has_unplug || scenario.network == Network::Namespaces,
            "the `unplug` fault requires network = \"namespaces\""
        );
        anyhow::ensure!(
            !scenario.cuts_off_clients() || scenario.network == Network::Proxies,
            "the `cut_clients` fault requires network = \"proxies\""
        );

        anyhow::ensure!(
            scenario.pause_s > 0.0,
            "invalid pause_s = {}: expected a positive time between faults",
            scenario.pause_s
        );
        Ok(scenario)
    }

    /// Returns the capabilities that the scenario needs beyond signals and proxies.
    pub fn required_capabilities(&self) -> BTreeSet<Capability> {
        let mut needs: BTreeSet<_> = self.faults.iter().filter_map(Fault::required_capability).collect();
        if self.network == Network::Namespaces {
            needs.insert(Capability::Netns);
            let has_delay = |fault: &Fault| matches!(fault, Fault::DegradeNetwork { delay_ms, jitter_ms, .. } if delay_ms + jitter_ms > 0);
            needs.extend(self.faults.iter().any(has_delay).then_some(Capability::Delay));
        }
        needs
    }

    /// Whether a fault cuts clients off, so that their traffic must be intercepted too.
    pub(super) fn cuts_off_clients(&self) -> bool {
        self.faults.iter().any(|fault| matches!(fault, Fault::CutClients { .. }))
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
