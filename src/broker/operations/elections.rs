//! Elections of preferred leaders at a client's request, and the state of the controller's quorum. Any node serves
//! them, by asking the leaders.

use crate::{
    Broker,
    peer::leadership::{self, Quorum, Transfer},
    security::auth::Resource,
};
use futures_util::future::join_all;
use highwater_protocol::{
    api::{self, Code, Refused},
    clock, limits,
    types::{NodeId, TopicPartition, security::Operation},
};
use std::{collections::BTreeMap, time::Duration};

/// Longest wait for the new leaders to become known on this node.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(1);

impl Broker {
    /// Transfers the leadership of partitions to their preferred leaders, and returns an error for each partition whose
    /// preferred leader does not lead it afterwards. No transfer starts after `timeout`.
    pub async fn elect_preferred_leaders(
        &self,
        partitions: &[TopicPartition],
        timeout: Duration,
    ) -> BTreeMap<TopicPartition, Refused> {
        let deadline = clock::now() + timeout;
        let health = self.health();
        let mut errors = BTreeMap::new();
        let mut by_leader = BTreeMap::<NodeId, Vec<Transfer>>::new();
        for partition in partitions {
            match self.plan_election(*partition, &health) {
                Ok((leader, transfer)) => by_leader.entry(leader).or_default().push(transfer),
                Err(error) => drop(errors.insert(*partition, error)),
            }
        }

        let transfer_from = async |(leader, transfers): (&NodeId, &Vec<Transfer>)| {
            let mut transferred = Vec::new();
            for chunk in transfers.chunks(limits::TRANSFERS_AT_ONCE).take_while(|_| clock::now() <= deadline) {
                transferred.extend(leadership::transfer(*leader, chunk, &*self.peer_client).await);
            }
            transferred
        };
        let transferred = join_all(by_leader.iter().map(transfer_from)).await.concat();

        // The client's next request for metadata must show the new leaders.
        let mut changed = self.controller.leaders().subscribe();
        let all_known = changed.wait_for(|_| transferred.iter().all(|it| self.has_preferred_leader(*it)));
        let _ = self.controller.delays().timeout(GOSSIP_TIMEOUT, async { all_known.await.is_ok() }).await;

        let failed = by_leader.into_values().flatten().filter(|(partition, _)| !self.has_preferred_leader(*partition));
        let error = Refused::new(Code::TimedOut, "the preferred leader did not take over in time: try again");
        errors.extend(failed.map(|(partition, _)| (partition, error.clone())));
        errors
    }

    /// Whether a partition is led by its preferred leader, as far as this node knows.
    pub fn has_preferred_leader(&self, partition: TopicPartition) -> bool {
        let leader = self.health().leader_hint(partition).node;
        leader.is_some() && leader == self.target_replicas(partition).first().copied()
    }

    /// Authorizes and checks an election, and returns the leader that is to hand over.
    fn plan_election(&self, at: TopicPartition, health: &super::ClusterHealth) -> Result<(NodeId, Transfer), Refused> {
        self.check(Operation::Alter, Resource::Cluster)?;
        let metadata = self.controller.metadata();
        let preferred = self.target_replicas(at).first().copied();
        let replica = preferred.and_then(|node| metadata.placement_of(at)?.hosted_by(node).copied());
        let (replica, state) = replica.zip(health.partition(at)).ok_or_else(|| self.not_served_error(at))?;

        let request = api::TransferLeader { topic: at.topic, partition: at.partition, target: replica.node }.into();
        self.audit.change(self.caller(), &self.describe_request(&request).concat(), Ok(()));

        let reports = self.controller.replica_health();
        let problem = match state.leader {
            None => "has no leader to take over from",
            Some(_) if !state.in_sync.contains(&replica.node) => "is not in sync",
            Some(_) if reports.is_shutting_down(replica.node) => "is shutting down",
            Some(_) if !metadata.is_active(replica.node) => "is draining",
            Some(leader) => return Ok((leader, (at, replica.id))),
        };
        Err(Refused::new(Code::NotReady, format!("the preferred leader, node {}, {problem}", replica.node)))
    }

    /// Describes the controller's Raft group, as its leader sees it.
    pub async fn describe_quorum(&self) -> Result<Quorum, Refused> {
        self.check(Operation::Describe, Resource::Cluster)?;
        let quorum = match self.controller.leader() {
            Some(leader) => leadership::fetch_quorum(leader, &*self.peer_client).await,
            None => None,
        };
        let message = "the controller has no reachable leader, or its leader runs an older release: try again";
        quorum.ok_or_else(|| Refused::new(Code::NotReady, message))
    }
}
