//! Kafka's error codes, and the mapping of the broker's errors to them.

use crate::{
    api::{Code, Refused},
    broker::classic::Wrong,
};

/// The Kafka error codes that this gateway sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i16)]
pub(super) enum ErrorCode {
    UnknownServerError = -1,
    None = 0,
    OffsetOutOfRange = 1,
    CorruptMessage = 2,
    UnknownTopicOrPartition = 3,
    LeaderNotAvailable = 5,
    NotLeaderOrFollower = 6,
    RequestTimedOut = 7,
    MessageTooLarge = 10,
    OffsetMetadataTooLarge = 12,
    CoordinatorLoadInProgress = 14,
    CoordinatorNotAvailable = 15,
    NotCoordinator = 16,
    InvalidTopicException = 17,
    NotEnoughReplicas = 19,
    InvalidRequiredAcks = 21,
    IllegalGeneration = 22,
    InconsistentGroupProtocol = 23,
    InvalidGroupId = 24,
    UnknownMemberId = 25,
    InvalidSessionTimeout = 26,
    RebalanceInProgress = 27,
    TopicAuthorizationFailed = 29,
    GroupAuthorizationFailed = 30,
    ClusterAuthorizationFailed = 31,
    InvalidTimestamp = 32,
    UnsupportedSaslMechanism = 33,
    IllegalSaslState = 34,
    UnsupportedVersion = 35,
    TopicAlreadyExists = 36,
    InvalidPartitions = 37,
    InvalidReplicationFactor = 38,
    InvalidReplicaAssignment = 39,
    InvalidConfig = 40,
    NotController = 41,
    InvalidRequest = 42,
    OutOfOrderSequenceNumber = 45,
    InvalidProducerEpoch = 47,
    TransactionalIdAuthorizationFailed = 53,
    SecurityDisabled = 54,
    KafkaStorageError = 56,
    UnknownProducerId = 59,
    NonEmptyGroup = 68,
    GroupIdNotFound = 69,
    FetchSessionIdNotFound = 70,
    FencedLeaderEpoch = 74,
    UnknownLeaderEpoch = 75,
    UnsupportedCompressionType = 76,
    MemberIdRequired = 79,
    PreferredLeaderNotAvailable = 80,
    GroupMaxSizeReached = 81,
    FencedInstanceId = 82,
    EligibleLeadersNotAvailable = 83,
    ElectionNotNeeded = 84,
    GroupSubscribedToTopic = 86,
    InvalidRecord = 87,
    UnknownTopicId = 100,
    MismatchedEndpointType = 114,
}

impl From<ErrorCode> for i16 {
    fn from(code: ErrorCode) -> Self {
        code as Self
    }
}

impl From<&Wrong> for ErrorCode {
    fn from(wrong: &Wrong) -> Self {
        match wrong {
            Wrong::MemberIdRequired(_) => Self::MemberIdRequired,
            Wrong::UnknownMember => Self::UnknownMemberId,
            Wrong::IllegalGeneration => Self::IllegalGeneration,
            Wrong::Rebalancing => Self::RebalanceInProgress,
            Wrong::InconsistentProtocol => Self::InconsistentGroupProtocol,
            Wrong::FencedInstance => Self::FencedInstanceId,
            Wrong::SessionTimeout => Self::InvalidSessionTimeout,
            Wrong::Full => Self::GroupMaxSizeReached,
        }
    }
}

/// Requests whose responses may carry only certain error codes: Java clients fail on a code that they do not expect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Asked {
    OffsetFetch,
    InitProducerId,
}

impl ErrorCode {
    /// Maps this code to an equivalent that clients expect in a response of `api`.
    pub(super) fn for_who(self, asked: Asked) -> Self {
        match (self, asked) {
            (Self::CoordinatorNotAvailable, Asked::OffsetFetch) => Self::CoordinatorLoadInProgress,
            // On these two codes a producer would look for a transaction coordinator, and there is none.
            (Self::NotCoordinator | Self::CoordinatorNotAvailable, Asked::InitProducerId) => {
                Self::CoordinatorLoadInProgress
            }
            (code, _) => code,
        }
    }
}

/// A Kafka error code with a human-readable message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Refusal(pub(super) ErrorCode, pub(super) String);

impl Refusal {
    pub(super) fn of(refused: Refused, about: About) -> Self {
        Self(ErrorCode::of(&refused, about), refused.message)
    }
}

/// The subject of a request. It selects the error code, and so whether the client looks again for a leader, a
/// coordinator or the controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum About {
    Partition,
    Group,
    Cluster,
}

impl ErrorCode {
    /// Maps a broker error to Kafka's error code.
    pub(super) fn of(refused: &Refused, about: About) -> Self {
        let by = |partition, group, cluster| match about {
            About::Partition => partition,
            About::Group => group,
            About::Cluster => cluster,
        };
        match refused.code {
            Code::BadRequest => Self::InvalidRequest,
            Code::UnsupportedVersion => Self::UnsupportedVersion,
            Code::NotLeader | Code::ShuttingDown => {
                by(Self::NotLeaderOrFollower, Self::NotCoordinator, Self::NotController)
            }
            Code::NotReady => by(Self::NotLeaderOrFollower, Self::CoordinatorLoadInProgress, Self::NotController),
            Code::UnknownTopic | Code::UnknownPartition => Self::UnknownTopicOrPartition,
            Code::TopicExists => Self::TopicAlreadyExists,
            Code::BadName => by(Self::InvalidTopicException, Self::InvalidGroupId, Self::InvalidTopicException),
            Code::OffsetOutOfRange => Self::OffsetOutOfRange,
            Code::BatchTooLarge => Self::MessageTooLarge,
            Code::BadBatch => Self::InvalidRecord,
            Code::OutOfOrderSequence => Self::OutOfOrderSequenceNumber,
            Code::ProducerFenced => Self::InvalidProducerEpoch,
            Code::UnknownProducer => Self::UnknownProducerId,
            Code::Overloaded | Code::NoQuorum => {
                by(Self::NotEnoughReplicas, Self::CoordinatorNotAvailable, Self::RequestTimedOut)
            }
            // The write may be in the log: `RequestTimedOut` is the code that producers read as an unknown outcome.
            Code::TimedOut | Code::OutcomeUnknown => {
                by(Self::RequestTimedOut, Self::CoordinatorNotAvailable, Self::RequestTimedOut)
            }
            Code::UnknownGroup => Self::GroupIdNotFound,
            Code::UnknownMember => Self::UnknownMemberId,
            Code::StaleGeneration => Self::IllegalGeneration,
            Code::GroupNotEmpty => Self::NonEmptyGroup,
            Code::Unsupported => Self::UnsupportedVersion,
            Code::BadSetting => by(Self::InvalidRequest, Self::GroupMaxSizeReached, Self::InvalidConfig),
            // The client refreshes its metadata, finds no leader there, and waits.
            Code::Offline => Self::NotLeaderOrFollower,
            Code::DiskFull => Self::KafkaStorageError,
            Code::Internal => Self::UnknownServerError,
            Code::Denied => {
                by(Self::TopicAuthorizationFailed, Self::GroupAuthorizationFailed, Self::ClusterAuthorizationFailed)
            }
            Code::NotCoordinator => Self::NotCoordinator,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_is_told_what_ends_its_client_while_a_coordinator_is_elected() {
        use {Asked as A, Code as C, ErrorCode as E};
        let told = |code, asked| ErrorCode::of(&Refused::new(code, ""), About::Group).for_who(asked);
        assert_eq!(
            [C::NotReady, C::NoQuorum].map(|code| told(code, A::OffsetFetch)),
            [E::CoordinatorLoadInProgress; 2]
        );
        let member = |code| crate::gateway::kafka::client::group_code::<()>(Err(Refused::new(code, "")));
        assert_eq!([C::NotReady, C::NoQuorum].map(member), [E::NotCoordinator, E::CoordinatorNotAvailable]);
        let no_controller = [C::NotLeader, C::NotReady, C::NoQuorum, C::TimedOut, C::OutcomeUnknown, C::Overloaded];
        assert_eq!(no_controller.map(|code| told(code, A::InitProducerId)), [E::CoordinatorLoadInProgress; 6]);
    }

    #[test]
    fn each_refusal_has_a_code_of_kafka() {
        let said = |code: &Code| {
            let refused = Refused::new(*code, "");
            let [partition, group, cluster] =
                [About::Partition, About::Group, About::Cluster].map(|about| ErrorCode::of(&refused, about));
            match partition == group && group == cluster {
                true => format!("{}: {partition:?}", code.name()),
                false => format!("{}: {partition:?} / {group:?} / {cluster:?}", code.name()),
            }
        };
        insta::assert_snapshot!("error_codes", Code::ALL.iter().map(said).collect::<Vec<_>>().join("\n"));
    }
}
