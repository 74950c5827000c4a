//! Requests about mirrors: the rules that keep a mirrored topic read-only, and this cluster's part as a source.
//!
//! Copying itself is the job of the crate `highwater-mirror`, which also serves the requests that change and describe
//! mirrors.

use super::ServiceRequest;
use crate::{
    Broker,
    controller::machine::{LinkState, Metadata, Settings},
    partition::{
        FetchError, Handle, Role,
        machine::{MirrorRole, PartitionMachine},
    },
    security::auth::Resource,
};
use futures_util::{StreamExt as _, stream};
use highwater_protocol::{
    api::{self, Binary, Code, Divergence, ErrorCode, Message, MirrorPosition, Refused, SourcePartition},
    limits,
    types::{
        GroupName, TopicId, TopicName, TopicPartition,
        cleanup::CLEANUP_SETTINGS,
        encode,
        security::Operation,
        settings::{MAX_BATCH_BYTES, RETENTION_BYTES, RETENTION_MS, SettingChange, copy_source},
    },
};
use tokio::sync::mpsc;

/// The size of the state of a partition's queues up to which it is sent to a mirror that lags, which has to keep it.
const SMALL_QUEUES_BYTES: usize = 16 << 10;
/// The lag up to which a mirror gets a larger state too.
const NEAR_END_OFFSETS: u64 = 1 << 16;
/// The bytes of such states from which a response gets no more.
const RESPONSE_QUEUES_BYTES: usize = 4 << 20;
/// The number of partitions that one request compares at a time.
const CONCURRENT_COMPARISONS_MAX: usize = 16;

impl Broker {
    /// Returns the mailbox through which the node's mirror service gets its requests from now on.
    pub fn serve_mirror_requests(&self) -> mpsc::UnboundedReceiver<ServiceRequest> {
        self.mirror_service.open()
    }

    pub(super) async fn call_mirror_service(&self, request: Message) -> Result<Message, Refused> {
        let message = "this node was built without mirrors; enable the Cargo feature `mirror` of highwater";
        self.mirror_service.call(request).await.unwrap_or_else(|| Err(Refused::new(Code::Unsupported, message)))
    }

    /// Fails if a topic is a mirror, or is being drained for one.
    pub(crate) fn check_not_mirrored(&self, topic: TopicId) -> Result<(), Refused> {
        self.controller.with_metadata(|metadata| read_only_error(metadata, topic)).map_or(Ok(()), Err)
    }

    /// Fails if a queue's state is a copy of the source's. One that is being drained can still settle its leases.
    pub(super) fn check_queue_not_mirrored(&self, topic: TopicId, group: &GroupName) -> Result<(), Refused> {
        let is_copy = self.controller.with_metadata(|metadata| {
            metadata.mirrors.follows_queue(topic, group) && metadata.mirrors.role_of(topic) == MirrorRole::Mirror
        });
        if is_copy { self.check_not_mirrored(topic) } else { Ok(()) }
    }

    /// Fails if a change would make a mirrored topic differ from its source. Queues of its own do not.
    pub(super) fn check_mirror_allows(
        &self,
        topic: TopicId,
        partitions: u32,
        changes: &[SettingChange],
    ) -> Result<(), Refused> {
        let metadata = self.controller.metadata();
        let is_followed = |(name, _): &SettingChange| {
            CLEANUP_SETTINGS.iter().chain(&[RETENTION_MS, RETENTION_BYTES, MAX_BATCH_BYTES]).any(|known| known == name)
                || metadata.mirrors.follows_setting(topic, name)
        };
        if partitions > 0 || changes.iter().any(is_followed) { self.check_not_mirrored(topic) } else { Ok(()) }
    }

    pub(super) async fn read_mirror_source(
        &self,
        request: &api::ReadMirrorSource,
    ) -> Result<api::MirrorSource, Refused> {
        let security = match request.security_version {
            Some(known) => Some(self.newest_security().await).filter(|security| security.version() != known),
            None => None,
        };
        if security.is_some() {
            let export = async {
                self.caller().check_can_manage()?;
                self.check(Operation::Alter, Resource::Cluster)
            };
            let recipient = if request.name.is_empty() { "backup" } else { "mirror" };
            self.audited(vec![format!("export users, ACLs and quotas to a {recipient}")], export).await?;
        }

        let metadata = self.controller.metadata();
        let link = metadata.mirrors.links.get(&request.name).cloned();
        let draining_for = match link.as_ref().map(|link| link.state) {
            Some(LinkState::Draining(attempt)) => Some(attempt),
            _ => None,
        };
        Ok(api::MirrorSource {
            cluster_id: self.cluster_id(),
            draining_for,
            epoch: link.as_ref().map_or(0, |link| link.epoch),
            peer_id: link.as_ref().map_or(0, |link| link.peer_id),
            existing_topics: request
                .unlisted_topics
                .iter()
                .copied()
                .filter(|id| metadata.topic(*id).is_some())
                .collect(),
            hidden_topics: if request.wants_hidden_topics { self.hidden_topics() } else { Vec::new() },
            security_version: security.as_ref().map_or(request.security_version.unwrap_or(0), |it| it.version()),
            copied_security: link.filter(|_| security.is_some()).into_iter().flat_map(|link| link.security).collect(),
            security: security.map(|security| security.export()),
        })
    }

    /// Lists the topics that the caller may not describe, although they hold records of a topic that it may read.
    fn hidden_topics(&self) -> Vec<(TopicName, TopicName)> {
        let metadata = self.controller.metadata();
        let mut hidden = Vec::new();
        for (name, topic) in &metadata.topics {
            let schedules = topic.settings.queue_configs().filter(|(_, queue)| queue.is_schedule());
            let destinations = schedules.filter_map(|(_, queue)| Some(queue.spec.dead_letter.as_ref()?.as_str()));
            let originals = topic.settings.iter().filter_map(|(name, _)| copy_source(name)).chain(destinations);
            let mut originals = originals.filter_map(|original| metadata.topics.get_key_value(original)).peekable();
            if originals.peek().is_some() && !self.may(Operation::Describe, name.into()) {
                let readable = originals.filter(|(original, _)| self.may(Operation::Read, (*original).into()));
                hidden.extend(readable.map(|(original, _)| (name.clone(), original.clone())));
            }
        }
        hidden
    }

    pub(super) async fn compare_mirror(&self, request: api::CompareMirror) -> Result<api::MirrorComparison, Refused> {
        if request.partitions.len() > limits::PARTITIONS_PER_SESSION_MAX as usize {
            return Err(Refused::new(Code::BadRequest, "too many partitions in one request"));
        }
        let comparisons: Vec<_> =
            request.partitions.into_iter().map(|position| self.compare_partition(position)).collect();
        let mut comparisons = stream::iter(comparisons).buffered(CONCURRENT_COMPARISONS_MAX);

        let mut partitions = Vec::new();
        let mut queues_bytes = 0;
        while let Some(compared) = comparisons.next().await {
            let mut partition =
                compared.unwrap_or_else(|error| SourcePartition { error: Some(error), ..Default::default() });
            partition.queues.take_if(|_| queues_bytes >= RESPONSE_QUEUES_BYTES);
            queues_bytes += partition.queues.as_ref().map_or(0, |queues| queues.0.len());
            partitions.push(partition);
        }
        Ok(api::MirrorComparison { partitions })
    }

    async fn compare_partition(&self, position: MirrorPosition) -> Result<SourcePartition, Refused> {
        let partition = TopicPartition { topic: position.topic, partition: position.partition };
        let handle = self.find_partition(Operation::Read, partition)?;
        let watermarks = handle.watermarks();
        if watermarks.role != Role::Leader || !watermarks.ready {
            return Err(self.not_served_error(partition));
        }

        let compare = async |handle: &Handle| {
            let (metadata, own) = (self.controller.metadata(), position.clone());
            let mut compared = handle.inspect(move |machine| compare(machine, &metadata, &own)).await?;
            // The history lacks the epochs of records that a repair has taken back from the bucket.
            if compared
                .divergence
                .as_ref()
                .is_some_and(|found| found.epoch.is_some() && position.offset <= found.offset)
                && handle.archived_epoch_before(position.offset).await? >= position.epoch
            {
                compared.divergence = None;
            }
            Ok(compared)
        };
        let compare = async |handle| compare(handle).await.map_err(|error: FetchError| error.to_error_response());
        let mut compared = compare(&handle).await?;
        if compared.divergence.is_some() {
            // A deposed leader lacks records that the mirror has from its successor.
            handle.barrier().await.map_err(|unavailable| unavailable.to_error_response())?;
            compared = compare(&handle).await?;
        }
        let shared_end = position.promoted_at.and_then(|promoted_at| compared.shared_end(position.offset, promoted_at));
        if let Some(end) = shared_end.or(position.wants_checksum.then_some(position.offset)) {
            compared.shared_checksum = handle.checksum_before(end).await;
        }
        Ok(compared)
    }

    pub(super) async fn mirror_offsets(&self, request: api::MirrorOffsets) -> Result<api::Committed, Refused> {
        let level = if request.mode.is_keep() { limits::MIRRORS_SINCE } else { limits::MIRROR_REJOIN_SINCE };
        self.controller.ensure_feature_level(level, super::COMMAND_TIMEOUT).await?;
        self.groups.mirror_offsets(request).await
    }
}

/// Returns the error for a write to a mirrored topic. Writers may retry while it is draining: that can be cancelled.
pub(crate) fn read_only_error(metadata: &Metadata, topic: TopicId) -> Option<Refused> {
    let reason = metadata.read_only_reason(topic)?;
    Some(match metadata.mirrors.role_of(topic) {
        MirrorRole::Draining => Refused::new(Code::NotReady, reason),
        _ => Refused::with_error_code(ErrorCode::MIRRORED_TOPIC, reason),
    })
}

/// Fails for a side topic. A producer that has not seen the renaming yet would take it for the mirrored topic.
pub(crate) fn check_not_set_aside(metadata: &Metadata, topic: TopicId) -> Result<(), Refused> {
    if metadata.mirrors.state_of(topic) != Some(api::MirrorState::SetAside) {
        return Ok(());
    }
    let name = metadata.name_of(topic).map(ToString::to_string).unwrap_or_default();
    let message = format!("topic {name} holds records that a mirror has set aside, and takes no others");
    Err(Refused::with_error_code(ErrorCode::MIRRORED_TOPIC, message))
}

fn compare(machine: &PartitionMachine, metadata: &Metadata, position: &MirrorPosition) -> SourcePartition {
    let (progress, end) = (machine.mirror(), machine.next_offset());
    let (log_start, offset) = (machine.log_start(), position.offset);
    let divergence = match position.epoch.and_then(|own| Some((own, machine.end_of_epoch(own)?))) {
        Some((own, (epoch, epoch_end))) if offset > log_start && (epoch < own || epoch_end < offset) => {
            Some(Divergence { epoch: Some(epoch), offset: epoch_end })
        }
        _ => (offset > end).then_some(Divergence { epoch: None, offset: end }),
    };

    let is_mirror = progress.role == MirrorRole::Mirror;
    let sealed_for = match metadata.mirrors.find(position.topic) {
        // With an older version, a leader with stale metadata could still make the partition writable again.
        Some((linked, link)) if linked.detached.is_none() && is_mirror && progress.version >= link.since => {
            if let LinkState::Draining(attempt) = link.state {
                Some(attempt)
            } else {
                None
            }
        }
        _ => None,
    };

    // The records from a divergence on were this cluster's own even before its promotion.
    let promoted_at = progress.promoted_at.min(progress.diverged_at.unwrap_or(u64::MAX));

    let settings = metadata.topic(position.topic).map(|topic| &topic.settings);
    // The partition was last known to be current before its promotion.
    let primary_for_ms = machine.timestamp_ms().saturating_sub(progress.synced_ms);
    let compaction = settings.and_then(|settings| settings.compaction());
    let has_all_tombstones = compaction.is_some_and(|compaction| primary_for_ms < compaction.delete_retention_ms);

    let queues = settings.filter(|_| position.queues_checksum.is_some()).map(|it| encode_queues(machine, it));
    let queues_checksum = queues.as_ref().map(|queues| crc32c::crc32c(queues));
    let is_wanted = |queues: &Vec<u8>| {
        queues_checksum != position.queues_checksum
            && (queues.len() <= SMALL_QUEUES_BYTES || end.saturating_sub(offset) <= NEAR_END_OFFSETS)
    };
    let queues = queues.filter(is_wanted).map(Binary);

    let too_large = queues.as_ref().is_some_and(|queues| queues.0.len() > limits::MIRRORED_QUEUES_BYTES_MAX);
    let error = too_large.then(|| {
        let message = "the state of the partition's work queues is too large to copy; work off their failed records";
        Refused::with_error_code(ErrorCode::LIMIT_EXCEEDED, message)
    });
    SourcePartition {
        error,
        log_start,
        end,
        compacted_end: machine.compacted_end(),
        divergence,
        promoted_at: (!is_mirror || sealed_for.is_some()).then_some(promoted_at),
        is_uncompared: !is_mirror && !progress.has_started && promoted_at > 0,
        sealed_for,
        queues_checksum,
        queues: queues.filter(|_| !too_large),
        shared_checksum: None,
        has_all_tombstones,
    }
}

/// Encodes the cursors with the names of their queues; nothing without queues.
fn encode_queues(machine: &PartitionMachine, settings: &Settings) -> Vec<u8> {
    let (cursors, _) = machine.export();
    let cursors = settings.queue_configs().filter_map(|(group, it)| Some((group, cursors.get(&it.spec.id)?)));
    let cursors: Vec<_> = cursors.collect();
    if cursors.is_empty() { Vec::new() } else { encode(&cursors).into() }
}
