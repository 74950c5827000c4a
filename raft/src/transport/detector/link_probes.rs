//! Probes that measure how long messages wait to cross a busy data lane.
//!
//! A round trip includes the network's queues, but not those of this node. A probe is a request that waits in line with
//! the appends, and whose response overtakes them. An idle lane gets no probes.

use crate::{
    NodeId, Payload,
    transport::{
        Lane, Path, SendError,
        delays::SLOW_LINK_DELAY,
        rpc::{HEARTBEAT, PendingCall, Rpc},
    },
};
use futures_util::FutureExt as _;
use std::{collections::BTreeMap, time::Duration};

const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The packets that pings and probes alone may cause in that time.
const IDLE_PACKETS_MAX: u64 = 3;

#[derive(Default)]
pub(super) struct LinkProbes(BTreeMap<NodeId, Probe>);

#[derive(Default)]
struct Probe {
    call: Option<PendingCall>,
    /// Selects the lane's stream. It changes until it finds a slow one.
    key: u64,
    /// The sum of the ticks since the last probe was due. A pause of this process does not count.
    age: Duration,
    sent_packets: u64,
    is_slow: bool,
}

impl LinkProbes {
    pub(super) fn tick(&mut self, interval: Duration, paths: &[Path], rpc: &Rpc) {
        self.0.retain(|node, _| paths.iter().any(|path| path.node == *node));
        for path in paths {
            // Of links that share a bottleneck, the one that completes the quorum limits its own backlog.
            let is_another_slow = self.slow_links().any(|node| node != path.node);
            let slow_delay = if is_another_slow { SLOW_LINK_DELAY / 4 } else { SLOW_LINK_DELAY };
            self.0.entry(path.node).or_default().tick(interval, slow_delay, path, rpc);
        }
    }

    pub(super) fn slow_links(&self) -> impl Iterator<Item = NodeId> {
        self.0.iter().filter(|(_, probe)| probe.is_slow).map(|(node, _)| *node)
    }
}

impl Probe {
    fn tick(&mut self, interval: Duration, slow_delay: Duration, path: &Path, rpc: &Rpc) {
        self.age += interval;
        if let Some(call) = &mut self.call {
            self.is_slow |= self.age >= slow_delay;
            if call.now_or_never().is_none() {
                return;
            }
            self.call = None;
            self.is_slow &= self.age >= PROBE_INTERVAL.max(slow_delay / 2);
            self.key += u64::from(!self.is_slow);
        }
        if self.age < PROBE_INTERVAL {
            return;
        }

        self.age = Duration::ZERO;
        let packets = path.sent_packets.abs_diff(std::mem::replace(&mut self.sent_packets, path.sent_packets));
        if self.is_slow || packets > IDLE_PACKETS_MAX {
            // Every release drops an empty heartbeat, and responds that it has done so.
            match rpc.start_call(path.node, Lane::Data, self.key, HEARTBEAT, Payload::default()) {
                Ok(call) => self.call = Some(call),
                Err(error) => self.is_slow &= matches!(error, SendError::Full { .. }),
            }
        }
    }
}
