//! The versions of the requests that a mirror sends, and the protections that older brokers lack.

use kafka_wire::{
    ApiVersionsRequest, ApiVersionsResponse, DescribeAclsRequest, DescribeConfigsRequest, DescribeGroupsRequest,
    DescribeUserScramCredentialsRequest, FetchRequest, ListGroupsRequest, ListOffsetsRequest, MetadataRequest,
    OffsetFetchRequest, OffsetForLeaderEpochRequest, RequestResponsePair, SaslAuthenticateRequest,
    SaslHandshakeRequest,
};
use std::{collections::BTreeMap, ops::RangeInclusive};

/// The first versions of Fetch that name the current leader's epoch, that of the last fetched record, and topic ids.
const FETCH_FENCED_SINCE: i16 = 9;
pub(super) const FETCH_DIVERGENCE_SINCE: i16 = 12;
pub(super) const FETCH_TOPIC_IDS_SINCE: i16 = 13;
/// The first versions of OffsetFetch that can wait for transactions, and name several groups.
pub(super) const OFFSET_FETCH_STABLE_SINCE: i16 = 7;
pub(super) const OFFSET_FETCH_GROUPS_SINCE: i16 = 8;

/// A request that a mirror sends.
pub(super) trait Request: RequestResponsePair {
    /// The versions that the mirror can use.
    const VERSIONS: RangeInclusive<i16>;

    /// Returns the time for which a quota holds back the next request, in milliseconds.
    fn throttle_ms(_response: &Self::Response, _version: i16) -> i32 {
        0
    }
}

/// Before the version after `throttled since`, a broker has already delayed the response by its throttle time.
macro_rules! requests {
    ($($request:ty: $versions:expr $(, throttled since $since:literal)?;)*) => {$(
        impl Request for $request {
            const VERSIONS: RangeInclusive<i16> = $versions;

            $(fn throttle_ms(response: &Self::Response, version: i16) -> i32 {
                if version >= $since { response.throttle_time_ms } else { 0 }
            })?
        }
    )*};
}

requests! {
    ApiVersionsRequest: 0..=0;
    SaslHandshakeRequest: 1..=1;
    SaslAuthenticateRequest: 0..=2;
    // Earlier versions may create the topics that they name.
    MetadataRequest: 4..=12, throttled since 6;
    // Earlier versions do not report the log start.
    FetchRequest: 5..=FETCH_TOPIC_IDS_SINCE, throttled since 8;
    ListOffsetsRequest: 1..=7, throttled since 3;
    // Earlier versions are for brokers only.
    OffsetForLeaderEpochRequest: 3..=4, throttled since 3;
    ListGroupsRequest: 0..=4, throttled since 2;
    DescribeGroupsRequest: 0..=5, throttled since 2;
    // Earlier versions cannot ask for all topics.
    OffsetFetchRequest: 2..=OFFSET_FETCH_GROUPS_SINCE, throttled since 4;
    DescribeConfigsRequest: 1..=4, throttled since 2;
    DescribeAclsRequest: 1..=2, throttled since 1;
    DescribeUserScramCredentialsRequest: 0..=0, throttled since 0;
}

/// The versions that a broker serves, by API key.
#[derive(Default)]
pub(super) struct Versions(BTreeMap<i16, RangeInclusive<i16>>);

impl Versions {
    pub(super) fn new(response: &ApiVersionsResponse) -> Self {
        let mut versions = Self::default();
        versions.0.extend(response.api_keys.iter().map(|api| (api.api_key, api.min_version..=api.max_version)));
        versions
    }

    /// Returns the highest version that both sides have.
    pub(super) fn of<R: Request>(&self) -> Option<i16> {
        let served = self.0.get(&R::API_KEY.value())?;
        R::VERSIONS.rev().find(|version| served.contains(version))
    }

    pub(super) fn limitations(&self) -> impl Iterator<Item = Limitation> {
        let fetch = self.of::<FetchRequest>();
        let has_epochs = fetch >= Some(FETCH_DIVERGENCE_SINCE)
            || (fetch >= Some(FETCH_FENCED_SINCE) && self.of::<OffsetForLeaderEpochRequest>().is_some());
        let has_stable_offsets = self.of::<OffsetFetchRequest>() >= Some(OFFSET_FETCH_STABLE_SINCE);
        let protections = [
            (fetch >= Some(FETCH_TOPIC_IDS_SINCE), Limitation::FetchesByName),
            (has_epochs, Limitation::NoLeaderEpochs),
            (has_stable_offsets, Limitation::NoStableOffsets),
        ];
        protections.into_iter().filter(|(is_present, _)| !is_present).map(|(_, limitation)| limitation)
    }
}

/// A protection that a source lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Limitation {
    NoTopicIds,
    FetchesByName,
    NoLeaderEpochs,
    NoStableOffsets,
}

impl Limitation {
    pub(super) fn note(self) -> &'static str {
        match self {
            Self::NoTopicIds => {
                "topics of the source have no ids: if one is deleted and created again, its new records may be \
                 appended to the old copy; delete the copy too"
            }
            Self::FetchesByName => {
                "the source's fetches lack topic ids: if a topic is deleted and created again, its new records may be \
                 appended to the old copy for a few seconds, until the mirror stops"
            }
            Self::NoLeaderEpochs => {
                "the source cannot compare leader epochs: records that an unclean election replaces may go unnoticed"
            }
            Self::NoStableOffsets => {
                "the source does not report group offsets that a transaction is committing: stop transactional \
                 applications before the promotion, or they may process records again"
            }
        }
    }
}
