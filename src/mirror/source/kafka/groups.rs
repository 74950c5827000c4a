//! The committed offsets of Kafka's consumer groups. Each broker is asked for the groups that it coordinates.
//!
//! **Invariant:** a group that has no offset in a mirrored topic causes no error.

use super::{
    Kafka, check,
    versions::{OFFSET_FETCH_GROUPS_SINCE, OFFSET_FETCH_STABLE_SINCE},
};
use crate::{
    error::{Error, Result, list_all, printable},
    source::{Group, GroupOffset, Groups, Selection},
};
use futures_util::{StreamExt as _, stream};
use highwater_protocol::{api::GroupState, clock, construct, types::kafka_group::parse_group_id};
use kafka_wire::{
    DescribeGroupsRequest, ListGroupsRequest, MetadataRequest, OffsetFetchRequest,
    list_groups_response::ListedGroup,
    metadata_request::MetadataRequestTopic,
    offset_fetch_request::OffsetFetchRequestGroup,
    offset_fetch_response::{
        OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
        OffsetFetchResponseTopic, OffsetFetchResponseTopics,
    },
};
use kafka_wire_core::StrBytes;
use std::{collections::BTreeSet, time::Duration};

pub(super) const GROUPS_PER_REQUEST_MAX: usize = 100;
const CONCURRENT_BROKERS_MAX: usize = 4;
/// The most memory for the offsets of all groups, in bytes.
const OFFSETS_BYTES_MAX: usize = 64 << 20;
/// Interval at which the rights on groups are tested. Kafka logs each denial.
const RIGHTS_INTERVAL: Duration = Duration::from_secs(60);
/// The leaders of its partitions are the coordinators.
const OFFSETS_TOPIC: &str = "__consumer_offsets";
const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
const GROUP_AUTHORIZATION_FAILED: i16 = 30;
const GROUP_ID_NOT_FOUND: i16 = 69;

/// One reading of all groups.
struct Reading<'a> {
    kafka: &'a Kafka,
    topics: BTreeSet<&'a str>,
    require_stable: bool,
    groups: Groups,
    /// The groups that the user may list, but not describe.
    denied: BTreeSet<String>,
    /// The memory that the groups take.
    bytes: usize,
}

impl Kafka {
    pub(in crate::source) async fn groups(&self, selection: &Selection, require_stable: bool) -> Result<Groups> {
        self.topics(Some(Vec::new())).await?;
        let addresses: Vec<_> = self.brokers.borrow().values().cloned().collect();
        let list_groups = async |address: String| (self.call(&address, &ListGroupsRequest::default()).await, address);
        let mut listings = stream::iter(addresses).map(list_groups).buffer_unordered(CONCURRENT_BROKERS_MAX);

        let topics = selection.topics.values().map(|name| name.as_str()).collect();
        let mut reading = Reading {
            kafka: self,
            topics,
            require_stable,
            groups: Groups::default(),
            denied: BTreeSet::new(),
            bytes: 0,
        };
        while let Some((listing, address)) = listings.next().await {
            let listed =
                listing.and_then(|listing| check(listing.error_code, "listing the groups").map(|()| listing.groups));
            let error = async { reading.read_broker(&address, listed?).await }.await.err();
            reading.groups.error = error.or(reading.groups.error);
            if reading.bytes > OFFSETS_BYTES_MAX {
                break;
            }
        }

        let Reading { mut groups, denied, .. } = reading;
        if !denied.is_empty() {
            groups.notes.push(format!(
                "the offsets of groups that the mirror's user may not describe are not copied: {}",
                list_all(denied)
            ));
        }
        match self.check_coordinators().await {
            Ok(note) => groups.notes.extend(note),
            Err(error) => groups.error = groups.error.or(Some(error)),
        }
        match self.hides_groups().await {
            Ok(true) => groups.notes.push(format!(
                "the source hides any groups that the mirror's user may not describe, and their offsets are not \
                 copied; grant Describe on the cluster to list them. Groups found for these topics: {}",
                groups.groups.len()
            )),
            Ok(false) => {}
            Err(error) => groups.error = groups.error.or(Some(error)),
        }
        Ok(groups)
    }

    /// Fails if some groups have no coordinator, and so are in no listing. Returns a note if that is hidden.
    async fn check_coordinators(&self) -> Result<Option<String>> {
        if self.hides_coordinators_until.get() < Some(clock::now()) {
            let topics = vec![construct!(MetadataRequestTopic { name: Some(OFFSETS_TOPIC.into()) })];
            let request = construct!(MetadataRequest { topics: Some(topics), allow_auto_topic_creation: false });
            let offsets = self.call_any(&request).await?.topics.pop().unwrap_or_default();
            if offsets.partitions.iter().any(|partition| partition.leader_id < 0) {
                return Err(Error::Unavailable("a group coordinator of the source is unavailable".into()));
            }
            if offsets.error_code != TOPIC_AUTHORIZATION_FAILED {
                return Ok(None);
            }
            self.hides_coordinators_until.set(Some(clock::now() + RIGHTS_INTERVAL));
        }
        Ok(Some(format!(
            "the offsets of groups whose coordinator is down would be missing unnoticed; grant Describe on the topic \
             {OFFSETS_TOPIC} to check that"
        )))
    }

    /// Whether listings may lack groups. They are complete for a user who may describe the cluster.
    async fn hides_groups(&self) -> Result<bool> {
        if let Some((hides, _)) = self.hides_groups.get().filter(|(_, until)| clock::now() < *until) {
            return Ok(hides);
        }

        let hides = !self.may_describe_cluster().await?;
        self.hides_groups.set(Some((hides, clock::now() + RIGHTS_INTERVAL)));
        Ok(hides)
    }

    /// Returns the offsets of groups in all topics that the user may describe.
    async fn fetch_offsets(
        &self,
        address: &str,
        version: i16,
        listed: &[ListedGroup],
        require_stable: bool,
    ) -> Result<Vec<OffsetFetchResponseGroup>> {
        let mut request =
            construct!(OffsetFetchRequest { require_stable: require_stable && version >= OFFSET_FETCH_STABLE_SINCE });
        if version >= OFFSET_FETCH_GROUPS_SINCE {
            let to_request = |group: &ListedGroup| {
                construct!(OffsetFetchRequestGroup { group_id: group.group_id.clone(), topics: None })
            };
            request.groups = listed.iter().map(to_request).collect();
            return Ok(self.call_in_version(address, version, &request).await?.0.groups);
        }

        let [ListedGroup { group_id, .. }] = listed else { unreachable!("these versions name one group") };
        (request.group_id, request.topics) = (group_id.clone(), None);
        let (response, _) = self.call_in_version(address, version, &request).await?;
        let topics = response.topics.into_iter().map(to_current_layout).collect();
        Ok(vec![construct!(OffsetFetchResponseGroup {
            group_id: group_id.clone(),
            topics,
            error_code: response.error_code
        })])
    }
}

impl Reading<'_> {
    async fn read_broker(&mut self, address: &str, listed: Vec<ListedGroup>) -> Result<()> {
        let (shared, listed): (Vec<_>, Vec<_>) = listed.into_iter().partition(|group| &*group.protocol_type == "share");
        let shared = shared.iter().take(GROUPS_PER_REQUEST_MAX);
        self.groups.share_groups.extend(shared.map(|group| printable(&group.group_id)));

        let version = self.kafka.required_version::<OffsetFetchRequest>(address).await?;
        // The groups whose state the listing lacks, with their positions in the result.
        let mut stateless = Vec::new();
        let mut rest = &listed[..];
        while !rest.is_empty() {
            let count_max = if version >= OFFSET_FETCH_GROUPS_SINCE { self.kafka.groups_per_request.get() } else { 1 };
            let (listed, others) = rest.split_at(count_max.min(rest.len()));
            let groups = match self.kafka.fetch_offsets(address, version, listed, self.require_stable).await {
                // The response may be too large.
                Err(error) if !error.is_transient() && listed.len() > 1 => {
                    self.kafka.groups_per_request.set(listed.len().div_ceil(4));
                    continue;
                }
                result => result?,
            };

            rest = others;
            for group in groups {
                let Some(listed) = listed.iter().find(|listed| listed.group_id == group.group_id) else { continue };
                let Some(position) = self.add_group(&group, &listed.group_state) else { continue };
                stateless.extend(listed.group_state.is_empty().then(|| (listed.group_id.clone(), position)));
            }
            if self.bytes > OFFSETS_BYTES_MAX {
                let problem = format!("the source's group offsets exceed {} MiB", OFFSETS_BYTES_MAX >> 20);
                return Err(Error::Invalid(problem));
            }
        }
        self.read_states(address, &stateless).await
    }

    async fn read_states(&mut self, address: &str, groups: &[(StrBytes, usize)]) -> Result<()> {
        for groups in groups.chunks(GROUPS_PER_REQUEST_MAX) {
            let request =
                construct!(DescribeGroupsRequest { groups: groups.iter().map(|(id, _)| id.clone()).collect() });
            for described in self.kafka.call(address, &request).await?.groups {
                if let Some((_, position)) = groups.iter().find(|(id, _)| *id == described.group_id) {
                    self.groups.groups[*position].has_members = has_members(&described.group_state);
                }
            }
        }
        Ok(())
    }

    /// Adds a group if it has offsets in the mirrored topics, and returns its position.
    fn add_group(&mut self, group: &OffsetFetchResponseGroup, state: &str) -> Option<usize> {
        let id = printable(&group.group_id);
        if group.error_code == GROUP_AUTHORIZATION_FAILED {
            self.bytes += size_of::<String>() + group.group_id.len();
            self.denied.insert(id);
            return None;
        }
        let mut check = |code| {
            let result = check(code, &format!("reading the offsets of group {id}"));
            result.map_err(|error| self.groups.error = Some(error)).is_ok()
        };
        if group.error_code == GROUP_ID_NOT_FOUND || (group.error_code != 0 && !check(group.error_code)) {
            return None;
        }

        let mut offsets = Vec::new();
        for topic in group.topics.iter().filter(|topic| self.topics.contains(&*topic.name)) {
            for partition in
                topic.partitions.iter().filter(|partition| partition.error_code == 0 || check(partition.error_code))
            {
                let Ok(index) = u32::try_from(partition.partition_index) else { continue };
                let Ok(offset) = u64::try_from(partition.committed_offset) else { continue };
                let metadata = partition.metadata.as_deref().unwrap_or_default().to_owned();
                offsets.push(GroupOffset { topic: topic.name.to_string(), partition: index, offset, metadata });
            }
        }
        if offsets.is_empty() {
            return None;
        }
        let name = match parse_group_id(&group.group_id) {
            Ok(name) => name,
            Err(error) => {
                self.bytes += size_of::<String>() + id.len();
                self.groups.notes.push(format!("the offsets of group {id:?} are not copied: {}", printable(error)));
                return None;
            }
        };

        let bytes = |offset: &GroupOffset| size_of::<GroupOffset>() + offset.topic.len() + offset.metadata.len();
        self.bytes += offsets.iter().map(bytes).sum::<usize>() + size_of::<Group>() + name.as_str().len();
        let has_members = has_members(state);
        let state = GroupState { name, start: None, offsets: Vec::new(), config: None };
        self.groups.groups.push(Group { state, has_members, offsets });
        Some(self.groups.groups.len() - 1)
    }
}

fn has_members(state: &str) -> bool {
    !matches!(state, "Empty" | "Dead")
}

fn to_current_layout(topic: OffsetFetchResponseTopic) -> OffsetFetchResponseTopics {
    let convert = |OffsetFetchResponsePartition { partition_index, committed_offset, metadata, error_code, .. }| {
        construct!(OffsetFetchResponsePartitions { partition_index, committed_offset, metadata, error_code })
    };
    construct!(OffsetFetchResponseTopics {
        name: topic.name,
        partitions: topic.partitions.into_iter().map(convert).collect()
    })
}
