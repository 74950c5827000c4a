//! Reads everything that a client could read, and has the model compare it with its own state.

use super::Run;
use crate::{
    clients::{
        native::{convert::to_acl, link::Network, requests::Requester, to_move},
        to_record,
    },
    script::GROUPS,
    spec::{
        access::{Acl, AclQuery, User},
        logic::Window,
        observation::{EntryReport, LogReport, TopicReport},
        queues::{BacklogReport, Exit},
        quotas::Connection,
        reading::check_records,
        record::{Protocol, Stored},
    },
    testbed::{Call, Testbed},
};
use anyhow::{Context as _, Result, bail};
use highwater_protocol::{
    api::{self, Code, IsolationLevel, Message, Refused, TopicMetadata},
    batch::{self, Header},
    types::TopicId,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::sleep;

/// The time in which a healthy cluster does what it must do soon.
const SOON_MS: u64 = 5_000;

/// Makes a request, and returns its response, which must be of a kind, and the response's body.
macro_rules! request {
    ($request:expr, $kind:ident) => {{
        let frame = $request.await?;
        let body = frame.body();
        let Message::$kind(response) = frame.message else { panic!("unexpected response {:?}", frame.message) };
        (response, body)
    }};
}

pub struct Observer {
    nodes: Requester,
    /// The last known log starts.
    starts: BTreeMap<(TopicId, u32), u64>,
    /// Whether no request was made since the last complete observation.
    pub is_current: bool,
    pub has_bucket: bool,
}

/// The logs and the queues. They are read one after the other, in the order of these fields.
pub(super) struct Snapshot {
    /// The target and the throttle of each running move.
    moves: BTreeMap<(String, u32), (Vec<u32>, u64)>,
    pub(super) topics: Vec<TopicMetadata>,
    pub(super) queues: BTreeMap<(String, u32, String), BacklogReport>,
    /// The logs without what transactions hide.
    pub(super) committed: BTreeMap<String, TopicReport>,
    pub(super) logs: BTreeMap<String, TopicReport>,
}

type Partitions<'a> = Vec<(&'a TopicMetadata, u32)>;

/// Returns the partitions of the topics that the model has, by leader.
fn by_leader(topics: &[TopicMetadata]) -> Result<BTreeMap<u32, Partitions<'_>>, Refused> {
    let mut leaders = BTreeMap::<_, Vec<_>>::new();
    for topic in topics {
        for (number, partition) in (0..).zip(&topic.partitions) {
            let leader = partition.leader.ok_or_else(|| Refused::new(Code::NotReady, "a partition has no leader"))?;
            if !topic.name.as_str().ends_with(".later") && !topic.name.as_str().ends_with(".rmq-half") {
                leaders.entry(leader.0).or_default().push((topic, number));
            }
        }
    }
    Ok(leaders)
}

pub(super) fn unreadable(refused: Refused) -> anyhow::Error {
    anyhow::anyhow!("the cluster cannot be read: {refused:?}")
}

impl Observer {
    pub fn new(network: &Arc<Network>) -> Self {
        Self {
            nodes: Requester::new(network, User::Admin),
            starts: BTreeMap::new(),
            is_current: false,
            has_bucket: false,
        }
    }

    pub(super) async fn snapshot(&mut self, is_transactional: impl Fn(&str) -> bool) -> Result<Snapshot, Refused> {
        let (list, _) = request!(self.nodes.request(1, api::ListMoves::default()), MoveList);
        let moves = list.moves.iter().filter_map(|it| to_move(it).map(|(key, to)| (key, (to, it.throttle)))).collect();
        let topics = self.topics().await?;
        let queues = self.queues(&topics).await?;
        let transactional = Vec::from_iter(topics.iter().filter(|it| is_transactional(it.name.as_str())).cloned());
        let committed = self.logs(&transactional, IsolationLevel::Committed).await?;
        let logs = self.logs(&topics, IsolationLevel::Uncommitted).await?;
        Ok(Snapshot { moves, topics, queues, committed, logs })
    }

    /// Returns a snapshot, and the time at which it was begun. Tries again while leaders change.
    pub(super) async fn wait_for_snapshot(
        &mut self,
        bed: &Testbed,
        is_transactional: impl Fn(&str) -> bool,
    ) -> Result<(u64, Snapshot)> {
        let first_ms = bed.now_ms();
        loop {
            let began_ms = bed.now_ms();
            match self.snapshot(&is_transactional).await {
                Ok(snapshot) => return Ok((began_ms, snapshot)),
                Err(refused) if began_ms - first_ms > 4 * SOON_MS => return Err(unreadable(refused)),
                Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
    }

    pub(super) async fn topics(&mut self) -> Result<Vec<TopicMetadata>, Refused> {
        Ok(request!(self.nodes.request(1, api::Metadata::default()), MetadataAnswer).0.topics)
    }

    async fn queues(
        &mut self,
        topics: &[TopicMetadata],
    ) -> Result<BTreeMap<(String, u32, String), BacklogReport>, Refused> {
        let mut requests = BTreeMap::<_, Vec<_>>::new();
        for (leader, partitions) in by_leader(topics)? {
            for (topic, number) in partitions {
                let queues = topic.settings.iter().filter_map(|(name, _)| name.strip_prefix("queue."));
                queues.for_each(|queue| requests.entry((leader, queue)).or_default().push((topic, number)));
            }
        }

        let mut reports = BTreeMap::new();
        for ((leader, queue), partitions) in requests {
            let ids = partitions.iter().map(|(topic, number)| (topic.id, *number)).collect();
            let (group, filter) = (queue.parse().unwrap(), String::new());
            let request =
                api::DescribeQueue { group, partitions: ids, record_offset: None, with_settled: true, filter };
            let (response, _) = request!(self.nodes.request(leader, request), QueueDescription);

            for (((topic, number), it), details) in
                partitions.into_iter().zip(response.partitions).zip(response.details)
            {
                it.refused.map_or(Ok(()), Err)?;
                let is_settled = |offset: &u64| it.settled.iter().any(|(first, end)| (first..end).contains(&offset));
                let unsettled = (it.start..it.end).filter(|offset| !is_settled(offset)).collect();
                let exits = [Exit::Accepted, Exit::Dead, Exit::Expired, Exit::Filtered, Exit::Purged];
                let counts =
                    exits.into_iter().zip([it.accepted, it.dead, it.expired, details.filtered, it.purged]).collect();
                let report = BacklogReport {
                    end: it.end,
                    unsettled,
                    leased: it.leased,
                    delayed: details.delayed,
                    failures_max: it.attempts.into(),
                    counts,
                };
                reports.insert((topic.name.to_string(), number, queue.into()), report);
            }
        }
        Ok(reports)
    }

    async fn logs(
        &mut self,
        topics: &[TopicMetadata],
        isolation: IsolationLevel,
    ) -> Result<BTreeMap<String, TopicReport>, Refused> {
        let empty = |topic: &TopicMetadata| {
            let logs =
                topic.partitions.iter().map(|it| LogReport { leader_epoch: it.leader_epoch, ..LogReport::default() });
            (
                topic.name.to_string(),
                TopicReport { settings: topic.settings.iter().cloned().collect(), logs: logs.collect() },
            )
        };
        let mut reports: BTreeMap<_, _> = topics.iter().map(empty).collect();

        for (leader, partitions) in by_leader(topics)? {
            let start =
                |(topic, number): &(&TopicMetadata, u32)| self.starts.get(&(topic.id, *number)).copied().unwrap_or(0);
            let mut positions: BTreeMap<_, _> = partitions.iter().map(|it| ((it.0.id, it.1), start(it))).collect();
            // A response leaves out a partition that ends at its position.
            for (topic, number) in partitions {
                let (log, start) = (
                    &mut reports.get_mut(topic.name.as_str()).unwrap().logs[number as usize],
                    positions[&(topic.id, number)],
                );
                (log.start, log.end) = (start, start);
            }

            while !positions.is_empty() {
                let partition = |(&(topic, partition), &offset): (&(TopicId, u32), &u64)| api::FetchPartition {
                    topic,
                    partition,
                    offset,
                    bytes_max: 1 << 20,
                    from_follower: false,
                };
                let partitions = positions.iter().map(partition).collect();
                let fetch = api::Fetch { bytes_max: 8 << 20, partitions, isolation, ..Default::default() };
                let (response, mut body) = request!(self.nodes.request(leader, fetch), Fetched);

                let mut requested = std::mem::take(&mut positions);
                let is_empty = response.partitions.is_empty();
                for fetched in response.partitions {
                    let key = (fetched.topic, fetched.partition);
                    let name = topics.iter().find(|topic| topic.id == key.0).unwrap().name.as_str();
                    let log = &mut reports.get_mut(name).unwrap().logs[key.1 as usize];
                    let position = requested.remove(&key).unwrap();
                    self.starts.insert(key, fetched.log_start);
                    match fetched.error {
                        Some(_) if position < fetched.log_start => {
                            (log.start, log.end) = (fetched.log_start, fetched.log_start);
                            log.entries.clear();
                            positions.insert(key, fetched.log_start);
                            continue;
                        }
                        error => error.map_or(Ok(()), Err)?,
                    }

                    let next = read_batches(body.split_to(fetched.bytes as usize), log);
                    (log.start, log.end) = (fetched.log_start, fetched.high_watermark);
                    log.entries = log.entries.split_off(&log.start);
                    let next = next.max(fetched.next_offset.unwrap_or(0));
                    positions.extend((position < next && next < log.end).then_some((key, next)));
                }
                // A response with other records does not wait for those in the bucket.
                if self.has_bucket && !is_empty {
                    positions.append(&mut requested);
                }
            }
        }
        Ok(reports)
    }

    /// Fetches the first partitions of all topics in one request, and returns the topics for which that is served.
    pub(super) async fn readable_topics(&mut self, mut reader: Requester, node: u32) -> Result<Vec<String>, Refused> {
        let topics = self.topics().await?;
        let first = |topic: &TopicMetadata| {
            let offset = self.starts.get(&(topic.id, 0)).copied().unwrap_or(0);
            api::FetchPartition { topic: topic.id, partition: 0, offset, bytes_max: 1 << 10, from_follower: false }
        };
        let fetch =
            api::Fetch { bytes_max: 1 << 20, partitions: topics.iter().map(first).collect(), ..Default::default() };
        let served = request!(reader.request(node, fetch), Fetched).0.partitions;
        let is_served = |topic: &&TopicMetadata| served.iter().any(|own| own.topic == topic.id && own.bytes > 0);
        Ok(topics.iter().filter(is_served).map(|topic| topic.name.to_string()).collect())
    }

    pub(super) async fn group(
        &mut self,
        group: &str,
        topics: &[TopicMetadata],
    ) -> Result<BTreeMap<(String, u32), (u64, String)>, Refused> {
        let request = async {
            Ok(request!(self.nodes.request_any(api::DescribeGroup { group: group.parse().unwrap() }), GroupDescription)
                .0)
        };
        let partitions = match request.await {
            Err(Refused { code: Code::UnknownGroup, .. }) => Vec::new(),
            description => description?.partitions,
        };
        let existing = partitions.into_iter().filter(|it| topics.iter().any(|topic| topic.id == it.topic));
        Ok(existing.filter_map(|it| Some(((it.name, it.partition), (it.committed?, it.metadata)))).collect())
    }

    /// Returns the open connections of a node. It waits for one that has just restarted.
    pub(super) async fn connections(&mut self, node: u32) -> Result<Vec<Connection>> {
        let clients = loop {
            match self.nodes.request(node, api::ListClients::default()).await.map(|frame| frame.message) {
                Ok(Message::ClientList(list)) => break list.clients,
                Err(refused) if refused.code.is_retriable() => sleep(Duration::from_millis(50)).await,
                other => bail!("the clients cannot be listed: {other:?}"),
            }
        };
        let mut open = Vec::new();
        for client in clients {
            let connection = Connection { node, user: client.user, client_id: client.client_id, host: client.host };
            open.extend((0..client.connections).map(|_| connection.clone()));
        }
        Ok(open)
    }

    pub(super) async fn acls(&mut self) -> Result<BTreeSet<Acl>, Refused> {
        Ok(request!(self.nodes.request(1, api::ListAcls::default()), AclList).0.acls.iter().map(to_acl).collect())
    }
}

/// Adds the entries of some batches to a log, and returns the offset after them.
fn read_batches(bytes: bytes::Bytes, log: &mut LogReport) -> u64 {
    let mut next = 0;
    for batch in batch::split_trusted(bytes).map(Result::unwrap) {
        let header = Header::read(&batch.clone().into_bytes()).unwrap();
        // A restore ends a log that has a gap at its end with a marker of no producer.
        for it in batch.records().map(Result::unwrap).filter(|_| header.producer_id != i64::MAX) {
            let record = (!header.is_control()).then(|| to_record(it.key, it.value, &it.headers));
            let (timestamp, batch_start) = (it.timestamp.cast_unsigned(), header.base_offset.cast_unsigned());
            log.entries.insert(it.offset, EntryReport { record, timestamp, batch_start, producer: header.producer_id });
        }
        next = (header.base_offset + i64::from(header.last_offset_delta) + 1).cast_unsigned();
    }
    next
}

impl Run {
    /// Observes the cluster until it has done all that it must do soon.
    pub(super) async fn observe(&mut self) -> Result<()> {
        let mut since_ms = BTreeMap::new();
        for pause_ms in [20, 60].into_iter().chain(std::iter::repeat(200)) {
            let snapshot = self.observe_logs().await?;
            self.observe_rest(snapshot).await?;
            if self.model.pending.is_empty() {
                break;
            }

            let now_ms = self.bed.now_ms();
            for pending in &self.model.pending {
                if now_ms - *since_ms.entry(pending.clone()).or_insert(now_ms) > SOON_MS {
                    bail!("still after {SOON_MS} ms: {pending}");
                }
            }
            sleep(Duration::from_millis(pause_ms)).await;
        }
        self.observer.is_current = true;
        Ok(())
    }

    /// Lets the model catch up with the logs, before it judges a request that depends on them.
    pub(super) async fn refresh_logs(&mut self) -> Result<()> {
        let request = self.model.now;
        self.observe_logs().await?;
        self.model.now = request;
        Ok(())
    }

    /// Returns a snapshot, and the time at which it was begun.
    pub(super) async fn read_cluster(&mut self) -> Result<(u64, Snapshot)> {
        self.bed.wait_for_metadata().await;
        let transactional = self.model.topics_with_hidden_records();
        self.observer.wait_for_snapshot(&self.bed, |name| transactional.iter().any(|own| own == name)).await
    }

    async fn observe_logs(&mut self) -> Result<Snapshot> {
        let (began_ms, snapshot) = self.read_cluster().await?;
        if let Some(mirror) = &mut self.mirror {
            mirror.note_source_topics(&snapshot.topics);
        }

        let reads: Vec<_> = snapshot
            .committed
            .keys()
            .map(|topic| self.model.whole(topic))
            .map(|read| (self.model.visible(&read), read))
            .collect();
        self.model.advance(Window { earliest: began_ms, latest: self.bed.now_ms() });
        self.model.observe_topics(&snapshot.logs)?;

        for (before, read) in reads {
            let logs = (0..).zip(&snapshot.committed[&read.topic].logs);
            let entries = logs.flat_map(|(number, log)| log.entries.iter().map(move |it| (number, it)));
            let stored = |(number, (offset, it)): (u32, (&u64, &EntryReport))| Stored {
                position: Some((number, *offset)),
                timestamp: Some(it.timestamp),
                record: it.record.clone().unwrap_or_default(),
            };
            check_records(Protocol::Native, &Vec::from_iter(entries.map(stored)), &before, &self.model.visible(&read))
                .with_context(|| format!("a read of the committed records of {}", read.topic))?;
        }
        Ok(snapshot)
    }

    async fn observe_rest(&mut self, Snapshot { moves, topics, queues, .. }: Snapshot) -> Result<()> {
        let partitions = topics.iter().flat_map(|topic| (0..).zip(&topic.partitions).map(move |it| (topic, it)));
        let replicas = partitions.map(|(topic, (number, it))| {
            ((topic.name.to_string(), number), it.replicas.iter().map(|node| node.0).collect())
        });
        self.model.observe_placement(&replicas.collect(), &moves)?;
        self.model.observe_queues(&queues)?;

        for group in GROUPS {
            let offsets = self.observer.group(group, &topics).await.map_err(unreadable)?;
            self.model.now.latest = self.bed.now_ms();
            self.model.observe_group(group, &offsets)?;
        }
        let acls = self.observer.acls().await.map_err(unreadable)?;
        self.model.list_acls(Call::ADMIN.caller, &AclQuery::default(), &Ok(acls))
    }
}
