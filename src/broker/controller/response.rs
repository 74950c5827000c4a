//! Results of controller commands, whether executed locally or forwarded to another node.

use super::machine::{Rejection, Reply};
use crate::runtime::LostResponse;
use highwater_protocol::{
    advice::{Advice, Reaction},
    api::{Code, ErrorCode, Refused},
    types::{NodeId, ProducerId, TopicId},
};
use highwater_raft::ReplicaId;
use serde::{Deserialize, Serialize};

/// Outcome of a command that was not rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandOutput {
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
    Recorded,
    /// A block of producer ids, `first .. first + count`, was reserved for the requesting node.
    #[serde(rename = "p")]
    ProducerBlock {
        /// The first id of the block.
        first: ProducerId,
        /// The number of ids.
        count: u64,
    },
}

impl CommandOutput {
    pub(super) fn from_reply(reply: Reply) -> Result<Self, ExecuteError> {
        Ok(match reply {
            Reply::Bootstrapped { cluster_id } => Self::Bootstrapped { cluster_id },
            Reply::Registered { cluster_id, controller, lost: _ } => Self::Registered { cluster_id, controller },
            Reply::TopicCreated { id, partitions, replication_factor } => {
                Self::TopicCreated { id, partitions, replication_factor }
            }
            Reply::TopicAltered => Self::TopicAltered,
            Reply::TopicDeleted { id } => Self::TopicDeleted { id },
            Reply::Recorded => Self::Recorded,
            Reply::ProducerBlock { first, count } => Self::ProducerBlock { first, count },
            Reply::Rejected(rejection) => return Err(ExecuteError::Rejected(rejection_to_api_error(&rejection))),
        })
    }
}

/// A command's outcome, with the metadata version that reflects it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecuteResponse {
    /// The command's outcome.
    #[serde(rename = "a")]
    pub output: CommandOutput,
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
    Rejected(Refused),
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

impl LostResponse for Result<ExecuteResponse, ExecuteError> {
    fn lost() -> Self {
        Err(ExecuteError::NotLeader { leader: None })
    }
}

impl ExecuteError {
    /// Whether the same command may succeed later.
    pub fn is_transient(&self) -> bool {
        !matches!(self, Self::Rejected(rejection) if !rejection.code.is_retriable())
    }

    /// Converts the error to an error response of the native protocol.
    pub fn to_api_error(&self) -> Refused {
        match self {
            Self::Rejected(error) => error.clone(),
            Self::NotLeader { .. } => Refused::new(Code::NotReady, self.to_string()),
            Self::NoQuorum => Refused::new(Code::NoQuorum, self.to_string()),
            Self::TimedOut => Refused::new(Code::TimedOut, self.to_string()),
        }
    }
}

impl Advice for ExecuteError {
    fn reaction(&self) -> Reaction {
        if self.is_transient() { Reaction::Retry { after_ms: 200 } } else { Reaction::Reject }
    }

    fn advice(&self) -> String {
        match self {
            // The message of a rejection has the form "problem; advice".
            Self::Rejected(error) => match error.message.split_once("; ") {
                Some((_, advice)) => advice.into(),
                None if error.code.is_retriable() => "retry the request".into(),
                None => "correct the request, then retry".into(),
            },
            Self::NotLeader { .. } | Self::NoQuorum => {
                "retry; if the error persists, start the nodes that are down".into()
            }
            Self::TimedOut => "check whether the command took effect, then retry".into(),
        }
    }
}

/// Converts a rejection to an error response of the native protocol.
pub(crate) fn rejection_to_api_error(rejection: &Rejection) -> Refused {
    let message = format!("{rejection}; {}", rejection.advice());
    let code = match rejection {
        Rejection::ReplicationFactorTooHigh { .. }
        | Rejection::TooManyPartitions { .. }
        | Rejection::NodeReplicaLimit { .. }
        | Rejection::SecurityLimit { .. }
        | Rejection::InsufficientMemory { .. } => return Refused::with_error_code(ErrorCode::LIMIT_EXCEEDED, message),
        Rejection::PartitionQuota { .. } => {
            return Refused::with_error_code(ErrorCode::STORAGE_QUOTA_EXCEEDED, message);
        }
        Rejection::NotBootstrapped | Rejection::DeletionChanged => Code::NotReady,
        Rejection::TopicExists { .. } | Rejection::TopicIdExists { .. } | Rejection::NameTaken { .. } => {
            Code::TopicExists
        }
        Rejection::TopicDeleted { .. } | Rejection::UnknownTopic { .. } => Code::UnknownTopic,
        Rejection::TooFewNodes { .. }
        | Rejection::PartitionCountDecrease { .. }
        | Rejection::UnsupportedByNode { .. }
        | Rejection::InvalidFilter { .. }
        | Rejection::QueueSettingsTooLarge { .. }
        | Rejection::DeadLetterCycle { .. }
        | Rejection::InvalidScheduleOption { .. }
        | Rejection::PartitionsOfOrderedQueue { .. }
        | Rejection::InvalidSetting(_) => Code::BadSetting,
        Rejection::UnknownRaftGroup { .. } | Rejection::UnknownReplica { .. } => Code::UnknownPartition,
        Rejection::AlreadyBootstrapped { .. }
        | Rejection::InvalidBootstrap { .. }
        | Rejection::InvalidNodeId { .. }
        | Rejection::UnknownNode { .. }
        | Rejection::NodeRemoved { .. }
        | Rejection::NodeNotActive { .. }
        | Rejection::LastNode { .. }
        | Rejection::InvalidReassignment { .. }
        | Rejection::InvalidSecurityChange { .. }
        | Rejection::NameTooLongForSchedule
        | Rejection::DirectoryFenced
        | Rejection::DirectoryMismatch { .. }
        | Rejection::Malformed { .. }
        | Rejection::UnknownCommand { .. } => Code::BadRequest,
        Rejection::InvalidMirrorChange { .. } => Code::BadSetting,
        Rejection::ClusterChangeUnsupported { .. } => Code::Unsupported,
        Rejection::ProducerIdsExhausted => Code::Internal,
    };

    Refused::new(code, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_of_responses_to_controller_commands_matches_golden_file() {
        let outputs = [
            CommandOutput::Bootstrapped { cluster_id: 7 },
            CommandOutput::Registered { cluster_id: 7, controller: ReplicaId(65_536) },
            CommandOutput::TopicCreated { id: TopicId([1; 16]), partitions: 3, replication_factor: 2 },
            CommandOutput::TopicAltered,
            CommandOutput::TopicDeleted { id: TopicId([1; 16]) },
            CommandOutput::Recorded,
            CommandOutput::ProducerBlock { first: ProducerId(1 << 40), count: 1_000 },
        ];
        let outputs = outputs.into_iter().map(|output| Ok(ExecuteResponse { output, version: 12 }));
        let errors = [
            ExecuteError::Rejected(Refused::new(Code::TopicExists, "it is there")),
            ExecuteError::NotLeader { leader: Some(NodeId(2)) },
            ExecuteError::NoQuorum,
            ExecuteError::TimedOut,
        ];

        let all: Vec<Result<ExecuteResponse, ExecuteError>> = outputs.chain(errors.into_iter().map(Err)).collect();
        let bytes: Vec<u8> = all.iter().flat_map(|result| rmp_serde::to_vec_named(result).unwrap()).collect();
        highwater_raft::testing::golden("peers/executed.hex", &bytes);

        // The golden file covers every variant that can be decoded.
        let error_text = |decoded: Result<(), rmp_serde::decode::Error>| decoded.unwrap_err().to_string();
        let bytes = rmp_serde::to_vec("?").unwrap();
        let message = error_text(rmp_serde::from_slice::<CommandOutput>(&bytes).map(drop));
        assert_eq!(message, "unknown variant `?`, expected one of `b`, `r`, `c`, `a`, `d`, `n`, `p`");
        let message = error_text(rmp_serde::from_slice::<ExecuteError>(&bytes).map(drop));
        assert_eq!(message, "unknown variant `?`, expected one of `r`, `l`, `q`, `t`");
    }

    #[test]
    fn advice_for_rejected_controller_command_comes_from_its_error_message_or_code() {
        let advice = |code, message: &str| ExecuteError::Rejected(Refused::new(code, message)).advice();
        assert_eq!(advice(Code::TopicExists, "topic a already exists; choose another name"), "choose another name");
        assert_eq!(advice(Code::NotReady, "not ready"), "retry the request");
        assert_eq!(advice(Code::BadRequest, "bad request"), "correct the request, then retry");
    }
}
