//! Results of controller commands, whether executed locally or forwarded to another node.

use super::machine::{Refusal, Reply};
use crate::{
    advice::{Advice, Reaction},
    api::{Code, Refused},
    runtime::Lost,
    types::{NodeId, ProducerId, TopicId},
};
use highwater_raft::ReplicaId;
use serde::{Deserialize, Serialize};

/// Outcome of a command that was not rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The cluster is bootstrapped, by this command or by an earlier one with the same cluster id.
    #[serde(rename = "b")]
    Bootstrapped {
        /// The cluster's id.
        cluster_id: u64,
    },
    /// The node is registered.
    #[serde(rename = "r")]
    Registered {
        /// The cluster's id.
        cluster_id: u64,
        /// The node's replica of the controller group.
        controller: ReplicaId,
    },
    /// The topic was created.
    #[serde(rename = "c")]
    TopicCreated {
        /// The topic's id.
        id: TopicId,
        /// The topic's number of partitions.
        partitions: u32,
        /// The number of replicas of each partition.
        replication_factor: u32,
    },
    /// The topic was altered as requested.
    #[serde(rename = "a")]
    TopicAltered,
    /// The topic was deleted.
    #[serde(rename = "d")]
    TopicDeleted {
        /// The deleted topic's id.
        id: TopicId,
    },
    /// The report (about a replica, a Raft group's voters or the cluster's feature level) was recorded, or was already
    /// known.
    #[serde(rename = "n")]
    Noted,
    /// A block of producer ids, `first .. first + count`, was reserved for the requesting node.
    #[serde(rename = "p")]
    ProducerBlock {
        /// The first id of the block.
        first: ProducerId,
        /// The number of ids.
        count: u64,
    },
}

impl Answer {
    pub(super) fn of(reply: Reply) -> Result<Self, ExecuteError> {
        Ok(match reply {
            Reply::Bootstrapped { cluster_id } => Self::Bootstrapped { cluster_id },
            Reply::Registered { cluster_id, controller, lost: _ } => Self::Registered { cluster_id, controller },
            Reply::TopicCreated { id, partitions, replication_factor } => {
                Self::TopicCreated { id, partitions, replication_factor }
            }
            Reply::TopicAltered => Self::TopicAltered,
            Reply::TopicDeleted { id } => Self::TopicDeleted { id },
            Reply::Noted => Self::Noted,
            Reply::ProducerBlock { first, count } => Self::ProducerBlock { first, count },
            Reply::Refused(refusal) => return Err(ExecuteError::Refused(refused(&refusal))),
        })
    }
}

/// A command's outcome, with the metadata version that reflects it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Executed {
    /// The command's outcome.
    #[serde(rename = "a")]
    pub answer: Answer,
    /// The lowest metadata version that includes the command's effect.
    #[serde(rename = "v", default)]
    pub version: u64,
}

/// Failure to execute a controller command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ExecuteError {
    /// The controller rejected the command.
    #[error("{}", .0.message)]
    #[serde(rename = "r")]
    Refused(Refused),
    /// Another node leads the controller group, or the group has no leader now.
    #[error("this node is not the controller leader")]
    #[serde(rename = "l")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// Too few replicas of the controller group respond.
    #[error("the controller has no quorum")]
    #[serde(rename = "q")]
    NoQuorum,
    /// The deadline passed; the command may or may not be executed.
    #[error("the controller request timed out")]
    #[serde(rename = "t")]
    TimedOut,
}

impl Lost for Result<Executed, ExecuteError> {
    fn lost() -> Self {
        Err(ExecuteError::NotLeader { leader: None })
    }
}

impl ExecuteError {
    /// Converts the error to an error response of the native protocol.
    pub fn refused(&self) -> Refused {
        match self {
            Self::Refused(refused) => refused.clone(),
            Self::NotLeader { .. } => Refused::new(Code::NotReady, self.to_string()),
            Self::NoQuorum => Refused::new(Code::NoQuorum, self.to_string()),
            Self::TimedOut => Refused::new(Code::TimedOut, self.to_string()),
        }
    }
}

impl Advice for ExecuteError {
    fn reaction(&self) -> Reaction {
        match self {
            Self::Refused(refused) if refused.code.is_retriable() => Reaction::Retry { after_ms: 200 },
            Self::Refused(_) => Reaction::Reject,
            Self::NotLeader { .. } | Self::NoQuorum | Self::TimedOut => Reaction::Retry { after_ms: 200 },
        }
    }

    fn advice(&self) -> String {
        match self {
            // The message of a rejection has the form "problem; advice".
            Self::Refused(refused) => match refused.message.split_once("; ") {
                Some((_, advice)) => advice.into(),
                None if refused.code.is_retriable() => "retry the request".into(),
                None => "correct the request, then retry".into(),
            },
            Self::NotLeader { .. } | Self::NoQuorum => {
                "retry; if the error persists, start the seed nodes that are down".into()
            }
            Self::TimedOut => "check whether the command took effect, then retry".into(),
        }
    }
}

pub(super) fn refused(refusal: &Refusal) -> Refused {
    let code = match refusal {
        Refusal::NotBootstrapped => Code::NotReady,
        Refusal::TopicExists { .. } | Refusal::TopicIdExists { .. } => Code::TopicExists,
        Refusal::TopicDeleted { .. } | Refusal::UnknownTopic { .. } => Code::UnknownTopic,
        Refusal::TooFewNodes { .. }
        | Refusal::TooManyCopies { .. }
        | Refusal::TooManyPartitions { .. }
        | Refusal::FewerPartitions { .. }
        | Refusal::NodesFull { .. }
        | Refusal::NoMemory { .. }
        | Refusal::OlderNode { .. }
        | Refusal::BadSetting(_) => Code::BadSetting,
        Refusal::UnknownGroup { .. } | Refusal::UnknownReplica { .. } => Code::UnknownPartition,
        Refusal::Bootstrapped { .. }
        | Refusal::BadBootstrap { .. }
        | Refusal::BadNode { .. }
        | Refusal::UnknownNode { .. }
        | Refusal::OtherNodesDirectory { .. }
        | Refusal::Malformed { .. }
        | Refusal::UnknownCommand { .. } => Code::BadRequest,
        Refusal::NoProducerIds => Code::Internal,
    };

    Refused::new(code, format!("{refusal}; {}", refusal.advice()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_what_they_were() {
        let answers = [
            Answer::Bootstrapped { cluster_id: 7 },
            Answer::Registered { cluster_id: 7, controller: ReplicaId(65_536) },
            Answer::TopicCreated { id: TopicId([1; 16]), partitions: 3, replication_factor: 2 },
            Answer::TopicAltered,
            Answer::TopicDeleted { id: TopicId([1; 16]) },
            Answer::Noted,
            Answer::ProducerBlock { first: ProducerId(1 << 40), count: 1_000 },
        ];
        let answers = answers.into_iter().map(|answer| Ok(Executed { answer, version: 12 }));
        let errors = [
            ExecuteError::Refused(Refused::new(Code::TopicExists, "it is there")),
            ExecuteError::NotLeader { leader: Some(NodeId(2)) },
            ExecuteError::NoQuorum,
            ExecuteError::TimedOut,
        ];

        let all: Vec<Result<Executed, ExecuteError>> = answers.chain(errors.into_iter().map(Err)).collect();
        let bytes: Vec<u8> = all.iter().flat_map(|one| rmp_serde::to_vec_named(one).unwrap()).collect();
        highwater_raft::testing::golden("peers/executed.hex", &bytes);

        // The golden file covers every variant that can be decoded.
        let unknown = |read: Result<(), rmp_serde::decode::Error>| read.unwrap_err().to_string();
        let bytes = rmp_serde::to_vec("?").unwrap();
        let told = unknown(rmp_serde::from_slice::<Answer>(&bytes).map(drop));
        assert_eq!(told, "unknown variant `?`, expected one of `b`, `r`, `c`, `a`, `d`, `n`, `p`");
        let told = unknown(rmp_serde::from_slice::<ExecuteError>(&bytes).map(drop));
        assert_eq!(told, "unknown variant `?`, expected one of `r`, `l`, `q`, `t`");
    }

    #[test]
    fn rejection_advice_is_taken_from_its_message() {
        let advice = |code, message: &str| ExecuteError::Refused(Refused::new(code, message)).advice();
        assert_eq!(advice(Code::TopicExists, "topic a already exists; choose another name"), "choose another name");
        assert_eq!(advice(Code::NotReady, "not ready"), "retry the request");
        assert_eq!(advice(Code::BadRequest, "bad request"), "correct the request, then retry");
    }
}
