//! Advice for the errors of `highwater-raft`. It lives here because it refers to the config and the command line, which
//! that crate does not know.
//!
//! Each `impl` names the error by its path from the top of that crate: several modules have an `OpenError`.

use super::{Advice, Reaction};
use highwater_raft::{NodeId, ReplicaId, group, log, machine, transport};

/// Reaction to a transient error: retry after a short delay.
const RETRY_SOON: Reaction = Reaction::Retry { after_ms: 200 };

fn advise_retry_on_leader(hint: Option<(ReplicaId, NodeId)>) -> String {
    match hint {
        Some((_, node)) => format!("send the request to the leader, node {node}"),
        None => "wait until the Raft group has elected a leader, then send the request to it".into(),
    }
}

fn advise_check_reachability(node: NodeId) -> String {
    format!("check that node {node} is running and that its peer ports are reachable from this node")
}

fn advise_retry(node: NodeId) -> String {
    format!("retry; if the problem persists, check the logs of node {node}")
}

fn advise_other_replica() -> String {
    "use another replica of the Raft group, and check this node's logs for why this replica stopped".into()
}

impl Advice for log::OpenError {
    fn reaction(&self) -> Reaction {
        Reaction::Stop
    }

    fn advice(&self) -> String {
        match self {
            Self::Io(_) => {
                "check that everything in `node.data_dir` is readable and writable and that the disk has free space, \
                 then restart the node"
                    .into()
            }
            Self::Damaged { .. } => {
                "restart the node with an empty `node.data_dir` to restore its replicas from other nodes, and keep the \
                 damaged directory until they are restored"
                    .into()
            }
            Self::Version { .. } => "run the release that wrote `node.data_dir`, or a later one".into(),
        }
    }
}

impl Advice for log::CreateError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::Exists { .. } | Self::Dead { .. } => Reaction::Reject,
            Self::Io(_) => Reaction::Stop,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::Exists { existing, wanted, .. } => format!("remove replica {existing} before creating {wanted}"),
            Self::Dead { .. } => "use a replica id that has never been used before".into(),
            Self::Io(_) => "check the disk, then restart the node; no acknowledged data is lost".into(),
        }
    }
}

impl Advice for log::ReadError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::BelowStart { .. } => Reaction::Reject,
            Self::Damaged { .. } | Self::Io(_) => Reaction::Refresh,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::BelowStart { start } => format!("resume reading at offset {start}"),
            Self::Damaged { .. } => "read from another replica; this one will be repaired from its peers".into(),
            Self::Io(_) => "read from another replica and check this node's disk".into(),
        }
    }
}

impl Advice for group::OpenError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::AlreadyOpen { .. } => Reaction::Reject,
            Self::Log { source, .. } => source.reaction(),
            Self::Start { .. } => Reaction::Retry { after_ms: 500 },
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::AlreadyOpen { .. } => "use the open replica, or close it first".into(),
            Self::Log { source, .. } => source.advice(),
            Self::Start { .. } => {
                "check the node's logs: a damaged replica is rebuilt from its peers; otherwise, retry opening it".into()
            }
        }
    }
}

impl Advice for group::BarrierError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::NotLeader { .. } | Self::Gone { .. } => Reaction::Refresh,
            Self::NoQuorum { .. } => RETRY_SOON,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::NotLeader { hint } => advise_retry_on_leader(*hint),
            Self::NoQuorum { .. } => "retry; if the problem persists, start the nodes that are down".into(),
            Self::Gone { .. } => advise_other_replica(),
        }
    }
}

impl Advice for group::ChangeError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::NotLeader { .. } | Self::Gone { .. } => Reaction::Refresh,
            Self::InProgress | Self::TimedOut { .. } => Reaction::Retry { after_ms: 500 },
            Self::Impossible { .. } => Reaction::Reject,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::NotLeader { hint } => advise_retry_on_leader(*hint),
            Self::InProgress => {
                "wait for the pending membership change to finish, then check the members and retry".into()
            }
            Self::Impossible { .. } => "keep at least one voter, and add each new voter as a learner first".into(),
            Self::TimedOut { .. } => "check the membership before retrying: the change may have been applied".into(),
            Self::Gone { .. } => advise_other_replica(),
        }
    }
}

impl Advice for group::TransferError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::NotLeader { .. } | Self::TimedOut { .. } | Self::Gone { .. } => Reaction::Refresh,
            Self::NotVoter { .. } => Reaction::Reject,
            Self::NotReady { .. } => Reaction::Retry { after_ms: 500 },
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::NotLeader { hint } => advise_retry_on_leader(*hint),
            Self::NotVoter { .. } => "choose one of the Raft group's voters".into(),
            Self::NotReady { .. } => {
                "wait until the target's node is alive and its log has caught up, or choose another voter".into()
            }
            Self::TimedOut { .. } => "wait for the election, and check which node is the leader before retrying".into(),
            Self::Gone { .. } => advise_other_replica(),
        }
    }
}

impl Advice for group::RequestError {
    fn reaction(&self) -> Reaction {
        RETRY_SOON
    }

    fn advice(&self) -> String {
        match self {
            Self::Unreachable { node } => advise_check_reachability(*node),
            Self::TimedOut { node, .. } | Self::Lost { node, .. } => advise_retry(*node),
        }
    }
}

impl Advice for machine::Damaged {
    fn reaction(&self) -> Reaction {
        Reaction::Stop
    }

    fn advice(&self) -> String {
        "keep the other nodes of the Raft group running: the replica will be rebuilt from them".into()
    }
}

impl Advice for transport::SendError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::UnknownPeer { .. } => Reaction::Refresh,
            Self::NotConnected { .. } => RETRY_SOON,
            Self::Full { .. } => Reaction::Retry { after_ms: 50 },
            Self::TooLarge { .. } => Reaction::Reject,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::UnknownPeer { node } => format!("check that node {node} is a member of the cluster"),
            Self::NotConnected { node } => advise_check_reachability(*node),
            Self::Full { node, .. } => {
                format!(
                    "wait for the send queue to drain; if it stays full, check node {node} and the network path to it"
                )
            }
            Self::TooLarge { limit, .. } => format!("send at most {limit} bytes per message"),
        }
    }
}

impl Advice for transport::rpc::CallError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::NotSent(error) => error.reaction(),
            Self::Down { .. } | Self::TimedOut { .. } | Self::NotServed { .. } => RETRY_SOON,
            Self::Dropped { .. } => Reaction::Refresh,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::NotSent(error) => error.advice(),
            Self::Down { node, .. } => advise_check_reachability(*node),
            Self::TimedOut { node, .. } => advise_retry(*node),
            Self::Dropped { .. } => {
                "check which node now handles the request and whether it took effect, then retry".into()
            }
            Self::NotServed { node, .. } => {
                format!("wait for node {node} to start; if the problem persists, run the same version on all nodes")
            }
        }
    }
}

impl Advice for transport::tls::NotTrusted {
    fn advice(&self) -> String {
        match self {
            Self::OtherCa { .. } => {
                "sign all node certificates with the same CA, and install that CA's certificate on every node".into()
            }
            Self::Expired { whose, .. } => format!("issue a new certificate for {whose} with `highwater cert node`"),
            Self::NotYetValid { .. } => "synchronize the clocks of both machines".into(),
            Self::OtherCluster { .. } => {
                "set the same `cluster.name` on all nodes, and issue their certificates for that name".into()
            }
            Self::OtherNode { .. } => {
                "check `node.id`, the advertised peer addresses, and which certificate is installed on each node".into()
            }
            Self::NoNode | Self::Other { .. } => "issue the node's certificate with `highwater cert node`".into(),
        }
    }
}

impl Advice for transport::tls::IdentityError {
    fn reaction(&self) -> Reaction {
        Reaction::Stop
    }

    fn advice(&self) -> String {
        match self {
            Self::ClusterName { .. } => {
                "choose a `cluster.name` that is valid in certificates, and issue them for it with `highwater cert`"
                    .into()
            }
            Self::Pem { what, .. } => {
                format!(
                    "point [tls] to a PEM file that contains the {what}, or generate a new one with `highwater cert`"
                )
            }
            Self::Key(_) => {
                "configure a matching certificate and key, as generated together by `highwater cert`".into()
            }
            Self::Own(error) => error.advice(),
            Self::Tls(_) => "report this as a bug and attach the node's logs".into(),
        }
    }
}

impl Advice for transport::quic::StartError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::Identity(error) => error.reaction(),
            Self::Bind { .. } | Self::Mtu { .. } | Self::Tls(_) | Self::Thread(_) => Reaction::Stop,
        }
    }

    fn advice(&self) -> String {
        match self {
            Self::Identity(error) => error.advice(),
            Self::Bind { address, .. } => format!(
                "stop the process that uses UDP port {} on this machine (possibly another node), or change \
                 `node.peer_bind` or `node.control_bind`",
                address.port()
            ),
            Self::Mtu { .. } => "choose an MTU between 1200 and 6550".into(),
            Self::Tls(_) => "report this as a bug and attach the node's logs".into(),
            Self::Thread(_) => "check this user's process and memory limits".into(),
        }
    }
}
