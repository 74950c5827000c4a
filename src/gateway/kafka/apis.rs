//! The table of supported Kafka requests and versions.

use super::{
    answer::{Api, Call, PendingReply, failed},
    client::Client,
    wire,
};
use crate::limits;
use std::rc::Rc;

/// A request that clients may send, with its oldest and newest version.
pub(super) struct Served {
    pub(super) key: i16,
    pub(super) oldest: i16,
    pub(super) newest: i16,
}

macro_rules! apis {
    ($($(#[$doc:meta])* $list:ident { $($key:literal $request:ident $oldest:literal $newest:literal,)* })*) => {
        $($(#[$doc])*
        pub(super) const $list: &[Served] = &[$(Served { key: $key, oldest: $oldest, newest: $newest }),*];)*

        async fn begin_served(client: &Rc<Client>, call: Call) -> PendingReply {
            match call.key {
                $($($key => <wire::$request as Api>::begin(client, call).await,)*)*
                key => failed(format!("request {key} is not served")),
            }
        }

        /// Decoders of all requests, for fuzzing.
        #[cfg(any(test, feature = "testing"))]
        pub(crate) const DECODERS: &[super::fuzz::RequestDecoder] =
            &[$($(super::fuzz::RequestDecoder::of::<wire::$request>($key, $oldest..=$newest),)*)*];
    };
}

apis! {
    /// Requests that are advertised, in the versions of Kafka 4.2.
    SERVED {
        0 ProduceRequest 0 13,
        1 FetchRequest 4 18,
        2 ListOffsetsRequest 1 11,
        3 MetadataRequest 0 13,
        8 OffsetCommitRequest 2 10,
        9 OffsetFetchRequest 1 10,
        10 FindCoordinatorRequest 0 6,
        11 JoinGroupRequest 0 9,
        12 HeartbeatRequest 0 4,
        13 LeaveGroupRequest 0 5,
        14 SyncGroupRequest 0 5,
        15 DescribeGroupsRequest 0 6,
        16 ListGroupsRequest 0 5,
        18 ApiVersionsRequest 0 4,
        19 CreateTopicsRequest 2 7,
        20 DeleteTopicsRequest 1 6,
        21 DeleteRecordsRequest 0 2,
        22 InitProducerIdRequest 0 5,
        23 OffsetForLeaderEpochRequest 2 4,
        32 DescribeConfigsRequest 1 4,
        33 AlterConfigsRequest 0 2,
        35 DescribeLogDirsRequest 1 4,
        37 CreatePartitionsRequest 0 3,
        42 DeleteGroupsRequest 0 2,
        43 ElectLeadersRequest 0 2,
        44 IncrementalAlterConfigsRequest 0 1,
        46 ListPartitionReassignmentsRequest 0 0,
        47 OffsetDeleteRequest 0 0,
        60 DescribeClusterRequest 0 2,
        61 DescribeProducersRequest 0 0,
        74 ListConfigResourcesRequest 0 1,
        75 DescribeTopicPartitionsRequest 0 0,
    }
    /// Requests that are not advertised, and are answered with an error.
    REFUSED {
        17 SaslHandshakeRequest 0 1,
        25 AddOffsetsToTxnRequest 0 4,
        26 EndTxnRequest 0 5,
        29 DescribeAclsRequest 1 3,
        30 CreateAclsRequest 1 3,
        31 DeleteAclsRequest 1 3,
        36 SaslAuthenticateRequest 0 2,
        48 DescribeClientQuotasRequest 0 1,
        49 AlterClientQuotasRequest 0 1,
        68 ConsumerGroupHeartbeatRequest 0 1,
        76 ShareGroupHeartbeatRequest 1 1,
    }
}

pub(super) const PRODUCE: i16 = 0;
const SASL_HANDSHAKE: i16 = 17;
const API_VERSIONS: i16 = 18;
const SASL_AUTHENTICATE: i16 = 36;
/// The oldest accepted version of Produce. Version 0 is advertised, because clients infer from it that they may compress.
const PRODUCE_OLDEST: i16 = 3;
/// Size limit of handshake requests and unknown requests, in bytes. A client id alone may have 32 KiB.
const SMALL_FRAME_BYTES_MAX: u32 = 64 << 10;

fn is_answered(key: i16, version: i16) -> bool {
    SERVED.iter().chain(REFUSED).find(|served| served.key == key).is_some_and(|served| match key {
        PRODUCE => (PRODUCE_OLDEST..=served.newest).contains(&version),
        // A version that is too new is answered too, with the list of supported versions.
        API_VERSIONS => version >= served.oldest,
        _ => (served.oldest..=served.newest).contains(&version),
    })
}

/// Returns the size limit of a request's frame. It does not depend on earlier requests: a client that knows the versions from another
/// connection may begin with any request, and would repeat a refused one for ever.
pub(super) fn frame_bytes_max(key: i16, version: i16) -> u32 {
    match key {
        _ if !is_answered(key, version) => SMALL_FRAME_BYTES_MAX,
        API_VERSIONS | SASL_HANDSHAKE | SASL_AUTHENTICATE => SMALL_FRAME_BYTES_MAX,
        PRODUCE => limits::FRAME_BODY_BYTES_MAX,
        _ => limits::FRAME_HEAD_BYTES_MAX,
    }
}

/// Dispatches a request to its handler.
pub(super) async fn begin(client: &Rc<Client>, call: Call) -> PendingReply {
    let Call { key, version, .. } = call;
    match is_answered(key, version) {
        true => begin_served(client, call).await,
        false => failed(format!("request {key} of version {version} is not served")),
    }
}
