//! The committed offsets of Kafka's consumer groups. Each broker is asked for the groups that it coordinates.

use super::{Kafka, check};
use crate::{
    error::{Error, Result, printable},
    source::{Group, GroupOffset, Groups},
};
use futures_util::{StreamExt as _, stream};
use highwater_protocol::{api::GroupState, construct, types::kafka_group::parse_group_id};
use kafka_wire::{
    ListGroupsRequest, OffsetFetchRequest, list_groups_response::ListedGroup,
    offset_fetch_request::OffsetFetchRequestGroup, offset_fetch_response::OffsetFetchResponseGroup,
};

const GROUPS_PER_REQUEST_MAX: usize = 100;
const CONCURRENT_BROKERS_MAX: usize = 4;
/// The most memory for the offsets of all groups, in bytes.
const OFFSETS_BYTES_MAX: usize = 64 << 20;
const GROUP_ID_NOT_FOUND: i16 = 69;

impl Kafka {
    pub(in crate::source) async fn groups(&self, require_stable: bool) -> Result<Groups> {
        self.topics(Some(Vec::new())).await?;
        let addresses: Vec<_> = self.brokers.borrow().values().cloned().collect();
        let list = async |address: String| {
            (self.call(&address, 4, &ListGroupsRequest::default()).await.map(|(it, _)| it), address)
        };
        let mut listings = stream::iter(addresses).map(list).buffer_unordered(CONCURRENT_BROKERS_MAX);

        let mut groups = Groups::default();
        let mut bytes = 0;
        while let Some((listing, address)) = listings.next().await {
            let read = async {
                let listing = listing?;
                check(listing.error_code, "listing the groups")?;
                let (shared, listed): (Vec<_>, Vec<_>) =
                    listing.groups.into_iter().partition(|it| &*it.protocol_type == "share");
                groups
                    .share_groups
                    .extend(shared.iter().take(GROUPS_PER_REQUEST_MAX).map(|group| printable(&group.group_id)));

                for listed in listed.chunks(GROUPS_PER_REQUEST_MAX) {
                    let to_request = |it: &ListedGroup| {
                        construct!(OffsetFetchRequestGroup { group_id: it.group_id.clone(), topics: None })
                    };
                    let request = construct!(OffsetFetchRequest {
                        groups: listed.iter().map(to_request).collect(),
                        require_stable
                    });
                    for group in self.call(&address, 8, &request).await?.0.groups {
                        bytes += add_group(&mut groups, listed, group);
                    }
                    if bytes > OFFSETS_BYTES_MAX {
                        return Err(Error::Invalid(format!(
                            "the source's group offsets exceed {} MiB",
                            OFFSETS_BYTES_MAX >> 20
                        )));
                    }
                }
                Ok(())
            };
            let error = read.await.err();
            groups.error = error.or(groups.error);
            if bytes > OFFSETS_BYTES_MAX {
                break;
            }
        }
        Ok(groups)
    }
}

/// Returns the bytes that the group takes.
fn add_group(groups: &mut Groups, listed: &[ListedGroup], group: OffsetFetchResponseGroup) -> usize {
    let listed = listed.iter().find(|listed| listed.group_id == group.group_id);
    let Some((listed, name)) = listed.zip(parse_group_id(&group.group_id).ok()) else { return 0 };
    let mut check = |code| {
        let result = check(code, &format!("reading the offsets of group {name}"));
        result.map_err(|error| groups.error = Some(error)).is_ok()
    };
    if group.error_code == GROUP_ID_NOT_FOUND || (group.error_code != 0 && !check(group.error_code)) {
        return 0;
    }

    let mut offsets = Vec::new();
    for topic in &group.topics {
        for partition in topic.partitions.iter().filter(|it| it.error_code == 0 || check(it.error_code)) {
            let Ok(index) = u32::try_from(partition.partition_index) else { continue };
            let Ok(offset) = u64::try_from(partition.committed_offset) else { continue };
            let metadata = partition.metadata.as_deref().unwrap_or_default().to_owned();
            offsets.push(GroupOffset { topic: printable(&topic.name), partition: index, offset, metadata });
        }
    }

    let bytes = offsets.iter().map(|it| size_of::<GroupOffset>() + it.topic.len() + it.metadata.len()).sum::<usize>();
    let bytes = bytes + size_of::<Group>() + name.as_str().len();
    let state = GroupState { name, start: None, offsets: Vec::new(), config: None };
    groups.groups.push(Group { state, has_members: !matches!(&*listed.group_state, "Empty" | "Dead"), offsets });
    bytes
}
