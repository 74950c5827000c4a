//! A Highwater cluster as a source, through the native protocol.

use super::{
    Fetch, FetchPartition, Fetched, FetchedPartition, Group, GroupOffset, Groups, Leader, REQUEST_TIMEOUT, Security,
    Selection, Topic, Url,
};
use crate::{
    Node,
    error::{Error, Result, printable},
};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use highwater_client::{Admin, Client, Credentials, StateCopier};
use highwater_protocol::{
    advice::{Advice, Reaction},
    api::{self, Message, MirrorChange, MirrorPlan, MirrorPosition, MirrorSource, Refused},
    batch::{self, Header},
    copy::Copier,
    types::{GroupName, NodeId, TopicId, TopicName, settings::Setting},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

/// The number of consumer groups that are described at a time.
const CONCURRENT_GROUPS_MAX: usize = 16;
/// The number of topics from which all are requested rather than named.
const NAMED_TOPICS_MAX: usize = 1_000;

pub(crate) struct Highwater {
    client: Client,
    admin: Admin,
    pub(crate) cluster_id: u64,
}

impl Drop for Highwater {
    fn drop(&mut self) {
        self.client.close();
    }
}

impl Highwater {
    pub(super) async fn connect(node: &Node, url: &Url) -> Result<Self> {
        let mut builder = Client::builder().name("highwater-mirror").host(Arc::new(node.service.env.clone()));
        builder = url.addresses.iter().fold(builder, |builder, address| builder.bootstrap(address));
        builder = match (&node.service.network, url.read_tls_files()?) {
            (Some(network), _) => builder.dialer(network.dialer()),
            (None, Some((roots, Some(identity)))) => builder.roots(roots).identity(identity),
            (None, Some((roots, None))) => builder.roots(roots),
            (None, None) => return Err(Error::Invalid("the URL of a Highwater cluster needs ca=FILE".into())),
        };
        if let Some((user, password)) = url.read_login()? {
            builder = builder.login(user, password);
        }
        if let Some(file) = &url.access.token_file {
            builder = builder.credentials(Credentials::token_file(file));
        }
        if let Some(name) = &url.access.server_name {
            builder = builder.server_name(name);
        }
        if let Some(transport) = url.access.transport {
            builder = builder.transport(transport);
        }

        let client = builder.connect().await.map_err(source_error)?;
        let mut source = Self { admin: client.admin(), client, cluster_id: 0 };
        source.cluster_id = source.describe("", None).await?.cluster_id;
        if source.cluster_id == 0 {
            return Err(Error::Unavailable("the source is starting".into()));
        }
        if source.cluster_id == node.service.broker.cluster_id() {
            return Err(Error::Invalid("the source is this cluster itself".into()));
        }
        source.learn_nodes().await
    }

    pub(super) async fn local(node: &Node) -> Result<Self> {
        let client = (node.service.connect)();
        Self { admin: client.admin(), client, cluster_id: node.service.broker.cluster_id() }.learn_nodes().await
    }

    async fn learn_nodes(self) -> Result<Self> {
        self.topics(Some(Vec::new())).await?;
        self.client.nodes().await.map_err(source_error)?;
        Ok(self)
    }

    /// Describes the source's own mirrors.
    pub(crate) async fn mirrors(&self) -> Result<Vec<api::MirrorStatus>> {
        self.admin.mirrors().await.map_err(source_error)
    }

    /// Returns those of the queues' topics in which a worker is seen to hold a job.
    pub(crate) async fn topics_with_leases(&self, queues: BTreeMap<GroupName, Vec<TopicName>>) -> BTreeSet<TopicName> {
        let describe = async |(group, topics): (GroupName, Vec<TopicName>)| {
            self.admin.describe_queue(&group, &topics, None).await.unwrap_or_default()
        };
        let described = stream::iter(queues).map(describe).buffer_unordered(CONCURRENT_GROUPS_MAX);
        let states = described.take_until(tokio::time::sleep(REQUEST_TIMEOUT)).concat().await;
        states.into_iter().filter(|queue| queue.state.leased > 0).map(|queue| queue.topic).collect()
    }

    pub(crate) async fn describe(&self, name: &str, security_version: Option<u64>) -> Result<MirrorSource> {
        self.read(api::ReadMirrorSource { name: name.into(), security_version, ..Default::default() }).await
    }

    /// Returns those of the topics that exist, whether or not the user may describe them.
    pub(super) async fn existing_topics(&self, unlisted_topics: Vec<TopicId>) -> Result<Vec<TopicId>> {
        Ok(self.read(api::ReadMirrorSource { unlisted_topics, ..Default::default() }).await?.existing_topics)
    }

    async fn read(&self, request: api::ReadMirrorSource) -> Result<MirrorSource> {
        match self.admin.call_any_node(request.into()).await.map_err(source_error)? {
            // A connection to a node that was still starting may lead to any cluster.
            Message::MirrorSource(source) if ![0, source.cluster_id].contains(&self.cluster_id) => {
                Err(match source.cluster_id {
                    0 => Error::Unavailable("the source is starting".into()),
                    _ => super::identity::replaced(),
                })
            }
            Message::MirrorSource(source) => Ok(source),
            _ => Err(malformed("ReadMirrorSource")),
        }
    }

    /// Changes the mirror of this name at the source.
    pub(crate) async fn alter(&self, name: &str, change: MirrorChange) -> Result<MirrorPlan> {
        self.admin.change_mirror(name, change).await.map_err(source_error)
    }

    pub(super) async fn topics(&self, names: Option<Vec<TopicName>>) -> Result<Vec<Topic>> {
        let request = api::ReadMirrorSource { wants_hidden_topics: names.is_none(), ..Default::default() };
        let names = names.filter(|names| names.len() <= NAMED_TOPICS_MAX);
        let topics = self.admin.fetch_metadata(names).await.map_err(source_error)?;
        // This fails if the topics are those of another cluster.
        let hidden = describe_hidden_topics(&self.read(request).await?.hidden_topics);

        let to_leader = |it: &api::PartitionMetadata| Some(Leader { node: it.leader?.0, epoch: it.leader_epoch });
        let to_topic = |topic: api::TopicMetadata| Topic {
            name: topic.name.to_string(),
            id: topic.id,
            replication_factor: topic.replication_factor,
            leaders: topic.partitions.iter().map(to_leader).collect(),
            settings: topic.settings,
            ..Topic::default()
        };
        Ok(hidden.into_iter().chain(topics.into_iter().map(to_topic)).collect())
    }

    pub(super) async fn read_settings(&self, topics: &mut [Topic]) -> Result<BTreeMap<String, String>> {
        let names = topics.iter().filter_map(|topic| topic.name.parse().ok());
        let names = (topics.len() <= NAMED_TOPICS_MAX).then(|| names.collect());
        let state = StateCopier(&self.admin, Copier::Mirror).export_cluster(names).await.map_err(source_error)?.state;

        let mut exported: BTreeMap<_, _> = state.topics.into_iter().map(|topic| (topic.id, topic)).collect();
        for topic in topics {
            match exported.remove(&topic.id) {
                Some(api::TopicState {
                    settings,
                    creator,
                    replication_factor,
                    name: _,
                    id: _,
                    partitions: _,
                    is_tiered: _,
                }) => {
                    (topic.settings, topic.creator, topic.replication_factor) = (settings, creator, replication_factor);
                }
                None if topic.error.is_some() => {}
                None => topic.error = Some(Error::Unavailable("the source has just created or deleted it".into())),
            }
        }
        Ok(state.defaults)
    }

    pub(super) async fn fetch(&self, Fetch { leader, wanted, bytes_max, wait_ms }: Fetch<'_>) -> Result<Fetched> {
        let to_request = |it: &FetchPartition| api::FetchPartition {
            topic: it.partition.topic,
            partition: it.partition.partition,
            offset: it.position.offset,
            bytes_max: it.bytes_max,
            from_follower: false,
        };
        let request = api::Fetch {
            wait_ms_max: wait_ms,
            bytes_min: 1,
            bytes_max,
            partitions: wanted.iter().map(to_request).collect(),
            isolation: api::IsolationLevel::Uncommitted,
            is_copy: true,
            ..api::Fetch::default()
        };
        let timeout = REQUEST_TIMEOUT + Duration::from_millis(wait_ms.into());
        let frame = self.admin.call_node(NodeId(leader), request.into(), timeout).await.map_err(source_error)?;
        let Message::Fetched(fetched) = frame.message else { return Err(malformed("Fetch")) };
        let mut body = match <[Bytes; 1]>::try_from(frame.body) {
            Ok([body]) => body,
            Err(parts) => parts.concat().into(),
        };

        // The response leaves out the partitions that have nothing new.
        let mut listed = fetched.partitions.into_iter().peekable();
        let mut times = fetched.append_times.into_iter();
        let mut partitions = Vec::with_capacity(wanted.len());
        for FetchPartition { partition, .. } in wanted {
            let Some(fetched) = listed.next_if(|it| (it.topic, it.partition) == (partition.topic, partition.partition))
            else {
                partitions.push(Ok(FetchedPartition { is_omitted: true, ..FetchedPartition::default() }));
                continue;
            };
            if fetched.bytes as usize > body.len() {
                return Err(malformed("Fetch"));
            }
            let (records, log_start, end) =
                (body.split_to(fetched.bytes as usize), fetched.log_start, fetched.high_watermark);
            let append_times = Some(times.next().unwrap_or_default());
            partitions.push(fetched.error.map_or(
                Ok(FetchedPartition { records, append_times, log_start, end, ..FetchedPartition::default() }),
                Err,
            ));
        }
        if listed.next().is_some() {
            return Err(malformed("Fetch"));
        }
        Ok(Fetched { partitions: self.compare(leader, wanted, partitions).await?, permit: None })
    }

    /// Compares the partitions for which that is due, or whose records do not simply continue the mirror's log. It
    /// follows the fetch, so that it vouches for the fetched records.
    async fn compare(
        &self,
        leader: u32,
        wanted: &[FetchPartition],
        fetched: Vec<Result<FetchedPartition, Refused>>,
    ) -> Result<Vec<Result<FetchedPartition>>> {
        let is_due = |(wanted, fetched): (&FetchPartition, &Result<FetchedPartition, Refused>)| match fetched {
            Ok(fetched) => wanted.wants_comparison || !continues(wanted, &fetched.records),
            Err(_) => true,
        };
        let due: Vec<_> = wanted.iter().zip(&fetched).map(is_due).collect();
        let to_position = |(it, _): (&FetchPartition, _)| MirrorPosition {
            topic: it.partition.topic,
            partition: it.partition.partition,
            offset: it.position.offset,
            epoch: it.position.epoch,
            queues_checksum: it.queues_checksum.filter(|_| it.wants_comparison),
            promoted_at: it.promoted_at,
            wants_checksum: it.wants_checksum,
        };
        let partitions: Vec<_> = wanted.iter().zip(&due).filter(|(_, is_due)| **is_due).map(to_position).collect();

        let mut comparisons = Vec::new().into_iter();
        if !partitions.is_empty() {
            let response =
                self.admin.call_node(NodeId(leader), api::CompareMirror { partitions }.into(), REQUEST_TIMEOUT);
            let Message::MirrorComparison(response) = response.await.map_err(source_error)?.message else {
                return Err(malformed("CompareMirror"));
            };
            comparisons = response.partitions.into_iter();
        }

        let merge = |((fetched, is_due), wanted): ((Result<FetchedPartition, Refused>, bool), &FetchPartition)| {
            if !is_due {
                return fetched.map_err(refusal);
            }
            let mut comparison = comparisons.next().ok_or_else(|| malformed("CompareMirror"))?;
            comparison.error.take().map_or(Ok(()), |refused| Err(refusal(refused)))?;
            let api::SourcePartition { log_start, end, divergence, .. } = comparison;
            let fetched = match fetched {
                Ok(fetched) => fetched,
                Err(_) if !(log_start..=end).contains(&wanted.position.offset) => FetchedPartition::default(),
                Err(refused) => return Err(refusal(refused)),
            };
            Ok(FetchedPartition {
                log_start,
                end,
                divergence,
                comparison: Some(comparison),
                is_omitted: false,
                ..fetched
            })
        };
        Ok(fetched.into_iter().zip(due).zip(wanted).map(merge).collect())
    }

    pub(super) async fn groups(&self, selection: &Selection) -> Result<Groups> {
        let listing = self.admin.groups().await.map_err(source_error)?;
        let mut groups = Groups::default();
        if !listing.homes_missing.is_empty() {
            groups.error = Some(Error::Unavailable("a group coordinator of the source is unavailable".into()));
        }

        // A group may have a config before it exists.
        let copier = StateCopier(&self.admin, Copier::Mirror);
        let configured = copier.export_cluster(Some(Vec::new())).await.map_err(source_error)?.state.group_settings;
        let mut members: BTreeMap<_, _> =
            configured.into_keys().chain(&selection.queues | &selection.customized).map(|name| (name, None)).collect();
        members.extend(listing.groups.into_iter().map(|summary| (summary.group, Some(summary.members))));
        members.retain(|name, _| !name.is_reserved());

        let to_offset = |commit: &api::CommitOffset| {
            let api::CommitOffset { topic, partition, offset, metadata, leader_epoch: _ } = commit.clone();
            Some(GroupOffset { topic: selection.topics.get(&topic)?.to_string(), partition, offset, metadata })
        };
        let export = async |(name, members)| (copier.export_group(name).await, members);
        let mut exports = stream::iter(members).map(export).buffered(CONCURRENT_GROUPS_MAX);
        while let Some((export, members)) = exports.next().await {
            match export {
                Ok(state) => {
                    let offsets = state.offsets.iter().filter_map(to_offset).collect();
                    groups.notes.extend(state.withheld_note());
                    groups.groups.push(Group { state, has_members: members > Some(0), offsets });
                }
                // It may belong to another team, and must not block a promotion.
                Err(error) if error.code() == Some(api::Code::Denied) => {
                    let state = if members.is_none() { "config of a group is" } else { "offsets of a group are" };
                    groups.notes.push(format!("the {state} not copied: {}", printable(error)));
                }
                Err(error) => groups.error = Some(source_error(error)),
            }
        }
        Ok(groups)
    }

    pub(super) async fn security(&self, mirror: &str, known_version: Option<u64>) -> Result<Security> {
        let source = self.describe(mirror, Some(known_version.unwrap_or(u64::MAX))).await?;
        let is_valid = |change: &_| highwater_protocol::types::security::SecurityChange::validate(change).is_ok();
        let (changes, invalid): (Vec<_>, Vec<_>) = source.security.iter().flatten().cloned().partition(is_valid);
        let notes = (!invalid.is_empty()).then(|| format!("{} users, ACLs or quotas are invalid here", invalid.len()));
        Ok(Security {
            changes: source.security.map(|_| changes),
            version: source.security_version,
            copied: source.copied_security,
            notes: notes.into_iter().collect(),
        })
    }
}

/// Whether the batches follow the position and each other without a gap, all in the position's epoch.
fn continues(wanted: &FetchPartition, records: &Bytes) -> bool {
    let mut next = wanted.position.offset;
    batch::split_trusted(records.clone()).all(|batch| {
        let Ok(batch) = batch else { return false };
        let Header { base_offset, last_offset_delta, records_count, partition_leader_epoch, .. } = *batch.header();
        let is_dense = records_count.checked_sub(1) == Some(last_offset_delta);
        let follows = u64::try_from(base_offset) == Ok(next);
        next = next.saturating_add(records_count.unsigned_abs().into());
        is_dense && follows && u64::try_from(partition_leader_epoch).ok() == wanted.position.epoch
    })
}

fn source_error(error: impl Advice + std::fmt::Display) -> Error {
    let message = format!("request to the source failed: {}", printable(&error));
    match error.reaction() {
        Reaction::Retry { .. } | Reaction::Refresh => Error::Unavailable(message),
        _ => Error::Invalid(message),
    }
}

fn refusal(refused: Refused) -> Error {
    source_error(highwater_client::RequestError::Refused { refused })
}

fn malformed(request: &str) -> Error {
    Error::Invalid(format!("the source has sent a malformed response to {request}"))
}

/// Describes the schedules and dead-letter topics that the user cannot see, as copies of their originals.
fn describe_hidden_topics(hidden: &[(TopicName, TopicName)]) -> Vec<Topic> {
    let to_topic = |originals: &[(TopicName, TopicName)]| Topic {
        name: originals[0].0.to_string(),
        settings: originals.iter().map(|(_, original)| Setting::CopyOf(original).entry()).collect(),
        error: Some(Error::Invalid(format!(
            "it holds records of {}, but the mirror's user may not read it; grant that, or leave it out with --exclude",
            originals[0].1
        ))),
        ..Topic::default()
    };
    hidden.chunk_by(|a, b| a.0 == b.0).map(to_topic).collect()
}
