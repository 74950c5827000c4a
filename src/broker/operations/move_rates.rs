//! The targets of moves, and this node's limits on their rates, as Kafka's tools read and set them.

use crate::{
    Broker,
    controller::machine::{Command, SetNodeRates},
    security::auth::Resource,
};
use highwater_protocol::{
    api::{Kind, Refused},
    types::{NodeId, TopicPartition, security::Operation},
};

impl Broker {
    /// Returns the nodes that host a partition once its move, if any, has finished; the preferred leader is first.
    pub fn target_replicas(&self, partition: TopicPartition) -> Vec<NodeId> {
        self.controller.metadata().placement_of(partition).map(|placement| placement.target_nodes()).unwrap_or_default()
    }

    /// Returns the limits on the data that this node sends and receives for moves without a throttle of their own, in
    /// bytes per second.
    pub fn move_rates(&self) -> (Option<u64>, Option<u64>) {
        let metadata = self.controller.metadata();
        metadata.nodes.get(&self.node()).map_or((None, None), |node| (node.send_rate, node.receive_rate))
    }

    /// Replaces both [`move_rates`](Self::move_rates).
    pub async fn set_move_rates(&self, send: Option<u64>, receive: Option<u64>) -> Result<(), Refused> {
        let check = || self.check(Operation::AlterConfigs, Resource::Cluster);
        self.check_with_newest_rights(Kind::AlterMoves, check).await?;

        let rate = |rate: Option<u64>| rate.map_or("the default".into(), |rate| format!("{rate} bytes per second"));
        let operation = format!("set this node's move rates: send {}, receive {}", rate(send), rate(receive));
        let command = Command::SetNodeRates(SetNodeRates { node: self.node(), send, receive });
        self.audited(vec![operation], self.execute_command(command)).await.map(drop)
    }
}
