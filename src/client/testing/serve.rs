//! Server side of the fake cluster in the client's tests: handles the requests on a node's connections.

use super::{FakeCluster, Fault, state::ClusterState};
use bytes::Bytes;
use highwater_protocol::{
    api::{
        Code, Committed, Delivery, Done, Fetch, FetchPartition, Fetched, FetchedPartition, GroupFound, ListedOffsets,
        Message, OffsetResult, Produce, ProducerReady, Refused, Subscribe, Welcome,
    },
    types::{NodeId, ProducerId, TopicPartition},
    wire::{Connection, Frame, FrameStream, MemoryConnection, sequence::FetchSequences},
};
use std::{sync::Arc, time::Duration};
use tokio::time::Instant;

/// Simulated network delay before a node handles a request.
const LATENCY: Duration = Duration::from_millis(1);

pub(super) async fn serve(cluster: FakeCluster, node: NodeId, connection: Arc<MemoryConnection>) {
    let sequences = Arc::new(FetchSequences::default());
    while let Ok(stream) = connection.accept().await {
        drop(tokio::spawn(serve_stream(cluster.clone(), node, connection.clone(), sequences.clone(), stream)));
    }
}

async fn serve_stream(
    cluster: FakeCluster,
    node: NodeId,
    connection: Arc<MemoryConnection>,
    sequences: Arc<FetchSequences>,
    mut stream: FrameStream,
) {
    while let Ok(frame) = stream.receiver.receive().await {
        tokio::time::sleep(LATENCY).await;
        if cluster.state.lock().silent.contains(&node) {
            return std::future::pending().await;
        }

        let body = frame.body();
        let is_unready = cluster.state.lock().unready.contains(&node);
        let response = match frame.message {
            message if is_unready && !matches!(message, Message::Hello(_)) => {
                Some((Refused::new(Code::NotReady, "this node has not joined the cluster yet").into(), Vec::new()))
            }
            Message::Subscribe(subscribe) => return serve_subscription(cluster, node, stream, subscribe).await,
            Message::Produce(produce) => handle_produce(&cluster, node, &connection, produce, body).await,
            Message::Fetch(fetch) => Some(serve_fetch(&cluster, node, &sequences, fetch).await),
            Message::Metadata(metadata) => {
                let mut changes = cluster.changes.subscribe();
                let wait_ms = if cluster.state.lock().skips_metadata_wait { 0 } else { metadata.wait_ms };
                let changed = changes.wait_for(|_| cluster.state.lock().change_counter() != metadata.last_change_count);
                let _ = tokio::time::timeout(Duration::from_millis(wait_ms.into()), changed).await;
                Some((cluster.with_state(|state| state.metadata(metadata.topics.as_deref())).into(), Vec::new()))
            }
            Message::Repair(_) => Some((handle_repair(&cluster).await, Vec::new())),
            Message::Heartbeat(heartbeat) => Some((handle_heartbeat(&cluster, node, &heartbeat).await, Vec::new())),
            message => Some((handle_request(&cluster, node, message), Vec::new())),
        };

        let Some((message, body)) = response else { continue };
        if cluster.state.lock().silent.contains(&node) {
            return std::future::pending().await;
        }

        let parts = body.iter().flat_map(|batch| [batch.slice(..16), batch.slice(16..)]);
        let body = parts.collect();
        if stream.sender.send(vec![Frame { correlation_id: frame.correlation_id, message, body }]).await.is_err() {
            return;
        }
    }
}

fn handle_request(cluster: &FakeCluster, node: NodeId, message: Message) -> Message {
    cluster.with_state(|state| match message {
        Message::Hello(_) => {
            let cluster_id = if state.wrong_cluster_id.contains(&node) { 2 } else { 1 };
            Welcome {
                version: 1,
                node,
                cluster_id,
                batch_bytes_max: 1 << 20,
                feature_level: state.feature_level,
                allows_bulk_connection: !state.has_connection_quota,
                supports_fetch_sequences: !state.lacks_fetch_sequences,
                ..Welcome::default()
            }
            .into()
        }
        Message::InitProducer(_) => {
            state.last_producer_id += 1;
            ProducerReady { producer: ProducerId(state.last_producer_id), epoch: 0 }.into()
        }
        Message::ListOffsets(list) => {
            let resolve = |query: &highwater_protocol::api::OffsetQuery| {
                let topic_partition = TopicPartition { topic: query.topic, partition: query.partition };
                state.offset_queries.push(query.position);
                if let Some(rejection) = state.rejection_for(topic_partition, node) {
                    return OffsetResult { error: Some(rejection), ..OffsetResult::default() };
                }
                let (rejection, offset) =
                    match state.partitions.get_mut(&topic_partition).unwrap().offset_at(query.position) {
                        Ok(offset) => (None, offset),
                        Err(nearest) => (Some(Refused::new(Code::OffsetOutOfRange, "offset out of range")), nearest),
                    };
                OffsetResult { error: rejection, offset, ..OffsetResult::default() }
            };
            ListedOffsets { partitions: list.partitions.iter().map(resolve).collect() }.into()
        }
        Message::FindGroup(_) if state.without_coordinator.contains(&node) => GroupFound::default().into(),
        Message::FindGroup(_) => {
            let coordinator = state.coordinator;
            GroupFound { node: Some(coordinator), address: format!("node-{coordinator}") }.into()
        }
        _ if state.coordinator != node => Refused::new(Code::NotCoordinator, "not the coordinator").into(),
        Message::Join(join) => state.groups.entry(join.group.clone()).or_default().join(join).into(),
        Message::Commit(commit) => match state.groups.get_mut(&commit.group) {
            Some(group) => group.commit(&commit).into(),
            None => Committed::default().into(),
        },
        Message::Start(start) => state.groups.entry(start.group.clone()).or_default().set_start_offsets(&start).into(),
        Message::Leave(leave) => {
            state.groups.entry(leave.group).or_default().leave(&leave.member);
            Done {}.into()
        }
        other => {
            Refused::new(Code::Unsupported, format!("the fake cluster does not support {:?} requests", other.kind()))
                .into()
        }
    })
}

/// Takes long, and refuses the plan from its start on.
async fn handle_repair(cluster: &FakeCluster) -> Message {
    if cluster.with_state(|state| std::mem::replace(&mut state.has_started_repair, true)) {
        return Refused::new(Code::BadRequest, "the plan is outdated").into();
    }
    tokio::time::sleep(Duration::from_secs(8)).await;
    Done {}.into()
}

async fn handle_heartbeat(
    cluster: &FakeCluster,
    node: NodeId,
    heartbeat: &highwater_protocol::api::Heartbeat,
) -> Message {
    let deadline = Instant::now() + Duration::from_millis(heartbeat.wait_ms.into());
    let mut changes = cluster.changes.subscribe();
    let mut is_new_request = true;
    loop {
        changes.mark_unchanged();
        let outcome = {
            let mut state = cluster.state.lock();
            if state.coordinator != node {
                return Refused::new(Code::NotCoordinator, "not the coordinator").into();
            }
            state.groups.entry(heartbeat.group.clone()).or_default().heartbeat(heartbeat, is_new_request)
        };

        if is_new_request {
            cluster.changes.send_modify(|n| *n += 1);
            changes.mark_unchanged();
        }
        is_new_request = false;

        match outcome {
            Err(rejection) => return rejection.into(),
            Ok(Some(response)) => return response.into(),
            Ok(None) if Instant::now() >= deadline => {
                let mut stale_heartbeat = heartbeat.clone();
                stale_heartbeat.generation.0 = u64::MAX;
                let mut state = cluster.state.lock();
                let group = state.groups.entry(heartbeat.group.clone()).or_default();
                return match group.heartbeat(&stale_heartbeat, false) {
                    Ok(Some(response)) => response.into(),
                    Ok(None) => Done {}.into(),
                    Err(rejection) => rejection.into(),
                };
            }
            Ok(None) => drop(tokio::time::timeout_at(deadline, changes.changed()).await),
        }
    }
}

async fn handle_produce(
    cluster: &FakeCluster,
    node: NodeId,
    connection: &MemoryConnection,
    produce: Produce,
    body: Bytes,
) -> Option<(Message, Vec<Bytes>)> {
    let topic_partition = TopicPartition { topic: produce.topic, partition: produce.partition };
    let sequence =
        highwater_protocol::batch::Header::read(&body).map_or(0, |header| header.base_sequence.unsigned_abs());
    let fault = cluster.with_state(|state| {
        state.produce_requests.push((topic_partition, node, sequence));
        state.faults.pop_front().unwrap_or(Fault::None)
    });

    let append = |state: &mut ClusterState| match state.produce(topic_partition, node, body.clone()) {
        Ok(produced) => produced.into(),
        Err(rejection) => Message::from(rejection),
    };
    let reject = |code: Code| Message::from(Refused::new(code, format!("error injected by the test: {code:?}")));

    let message = match fault {
        Fault::None => cluster.with_state(append),
        Fault::Reject(code) => reject(code),
        Fault::AppendAndReject(code) => {
            let _ = cluster.with_state(append);
            reject(code)
        }
        Fault::AppendAndDisconnect => {
            let _ = cluster.with_state(append);
            connection.close("connection closed after the append");
            return None;
        }
        Fault::Disconnect => {
            connection.close("connection closed before the append");
            return None;
        }
        Fault::Delay(delay) => {
            tokio::time::sleep(delay).await;
            cluster.with_state(append)
        }
        Fault::AppendAndMoveLeader(new_leader) => {
            cluster.with_state(|state| {
                let _ = append(state);
                state.move_leader(topic_partition, new_leader);
            });
            reject(Code::OutcomeUnknown)
        }
        Fault::MoveLeader(new_leader) => cluster.with_state(|state| {
            state.move_leader(topic_partition, new_leader);
            append(state)
        }),
    };
    Some((message, Vec::new()))
}

fn read_partition(
    state: &ClusterState,
    node: NodeId,
    request: &FetchPartition,
    bytes_max: usize,
) -> Option<(FetchedPartition, Vec<Bytes>)> {
    let topic_partition = TopicPartition { topic: request.topic, partition: request.partition };
    let mut response = FetchedPartition {
        topic: request.topic,
        partition: request.partition,
        error: state.rejection_for(topic_partition, node),
        log_start: 0,
        high_watermark: 0,
        bytes: 0,
        next_offset: None,
    };

    let Some(replica) = state.partitions.get(&topic_partition).filter(|_| response.error.is_none()) else {
        return Some((response, Vec::new()));
    };
    (response.log_start, response.high_watermark) =
        (replica.start_offset, replica.stale_high_watermark.unwrap_or(replica.end_offset));
    if request.offset > response.high_watermark {
        response.error = Some(Refused::new(Code::NotReady, "offset above the high watermark"));
        return Some((response, Vec::new()));
    }
    if request.offset < replica.start_offset {
        response.error = Some(Refused::new(Code::OffsetOutOfRange, "offset below the log start"));
        return Some((response, Vec::new()));
    }

    let batches = replica.read(request.offset, bytes_max);
    if batches.is_empty() {
        return None;
    }
    response.bytes = u32::try_from(batches.iter().map(Bytes::len).sum::<usize>()).unwrap();
    Some((response, batches))
}

/// Handles a fetch in its sequence, if it has one, and applies the scripted delay or loss to its response.
async fn serve_fetch(
    cluster: &FakeCluster,
    node: NodeId,
    sequences: &FetchSequences,
    mut fetch: Fetch,
) -> (Message, Vec<Bytes>) {
    let (fetched, body) = if fetch.sequence == 0 || cluster.state.lock().lacks_fetch_sequences {
        handle_fetch(cluster, node, fetch).await
    } else if let Some(turn) = sequences.take_turn(&mut fetch).await {
        cluster.state.lock().sequence_fetches += 1;
        let (mut fetched, body) = handle_fetch(cluster, node, fetch).await;
        turn.finish(&mut fetched);
        (fetched, body)
    } else {
        Default::default()
    };

    let (delay, is_lost) = {
        let mut state = cluster.state.lock();
        state.fetched_bytes += body.iter().map(Bytes::len).sum::<usize>();
        let delay = state.fetch_delays.pop_front();
        state.fetch_delays.extend(delay);
        let is_lost = state.lost_fetch_responses > 0;
        state.lost_fetch_responses -= u32::from(is_lost);
        (delay, is_lost)
    };
    if let Some(delay) = delay {
        tokio::time::sleep(delay).await;
    }
    match is_lost {
        true => (Refused::new(Code::Overloaded, "error injected by the test").into(), Vec::new()),
        false => (fetched.into(), body),
    }
}

async fn handle_fetch(cluster: &FakeCluster, node: NodeId, fetch: Fetch) -> (Fetched, Vec<Bytes>) {
    let deadline = Instant::now() + Duration::from_millis(fetch.wait_ms_max.into());
    let mut changes = cluster.changes.subscribe();
    {
        let mut state = cluster.state.lock();
        state.fetches.push((node, fetch.partitions.iter().map(|p| (p.partition, p.offset)).collect()));
        state.fetch_bytes_max = state.fetch_bytes_max.max(fetch.bytes_max);
    }

    loop {
        changes.mark_unchanged();
        let mut result = Fetched::default();
        let mut body = Vec::new();
        let mut bytes_left = usize::try_from(fetch.bytes_max).unwrap();
        for request in &fetch.partitions {
            if let Some((mut response, batches)) = read_partition(&cluster.state.lock(), node, request, bytes_left) {
                // Only the first batch of a response may exceed its limit.
                if !body.is_empty() && response.bytes as usize > bytes_left {
                    continue;
                }
                if let Some(last) = batches.last().filter(|_| fetch.sequence != 0) {
                    let last = highwater_protocol::batch::Batch::parse(last.clone()).unwrap();
                    response.next_offset = Some(last.header().base_offset.unsigned_abs() + u64::from(last.count()));
                }
                bytes_left = bytes_left.saturating_sub(usize::try_from(response.bytes).unwrap());
                result.partitions.push(response);
                body.extend(batches);
            }
            if bytes_left == 0 {
                break;
            }
        }

        if !result.partitions.is_empty() || Instant::now() >= deadline {
            return (result, body);
        }
        let _ = tokio::time::timeout_at(deadline, changes.changed()).await;
    }
}

/// Guard that counts a push subscription as open until the guard is dropped.
struct SubscriptionGuard(FakeCluster);

impl Drop for SubscriptionGuard {
    fn drop(&mut self) {
        self.0.with_state(|state| state.open_subscriptions -= 1);
    }
}

/// Serves a push subscription: delivers records within the credit (records and bytes) that the client grants, and
/// records the largest unused record credit in `unused_credit_max`.
async fn serve_subscription(cluster: FakeCluster, node: NodeId, mut stream: FrameStream, subscribe: Subscribe) {
    cluster.with_state(|state| {
        (state.subscriptions_total, state.open_subscriptions) =
            (state.subscriptions_total + 1, state.open_subscriptions + 1)
    });
    let _guard = SubscriptionGuard(cluster.clone());
    let is_silent = || cluster.state.lock().silent.contains(&node);

    let mut changes = cluster.changes.subscribe();
    let mut records = u64::from(subscribe.records);
    let mut bytes = u64::from(subscribe.bytes);
    let mut subscribed = subscribe.partitions;
    loop {
        if is_silent() {
            return std::future::pending().await;
        }

        changes.mark_unchanged();
        let mut sent = false;
        let mut rejected = Vec::new();
        for request in &mut subscribed {
            let found = read_partition(&cluster.state.lock(), node, request, 1);
            let Some((response, batches)) = found else { continue };
            if response.error.is_some() {
                rejected.push((request.topic, request.partition));
                let frame = Frame::new(0, Delivery { partition: response, records: 0, throttled_ms: 0 });
                if stream.sender.send(vec![frame]).await.is_err() {
                    return;
                }
                continue;
            }

            let batch = highwater_protocol::batch::Batch::parse(batches[0].clone()).unwrap();
            let remaining = batch.header().base_offset.unsigned_abs() + u64::from(batch.count()) - request.offset;
            let count = remaining.min(records);
            if count == 0 || bytes < u64::from(response.bytes) {
                continue;
            }

            (records, bytes) = (records - count, bytes - u64::from(response.bytes));
            request.offset += count;
            sent = true;
            cluster.state.lock().pushed_records += count;
            let delivery = Delivery { partition: response, records: u32::try_from(count).unwrap(), throttled_ms: 0 };
            if stream.sender.send(vec![Frame::new(0, delivery).with_body(batches)]).await.is_err() {
                return;
            }
        }

        subscribed.retain(|request| !rejected.contains(&(request.topic, request.partition)));
        if sent {
            continue;
        }

        tokio::select! {
            frame = stream.receiver.receive() => match frame.map(|frame| frame.message) {
                Ok(Message::Grant(grant)) => {
                    records += u64::from(grant.records);
                    bytes += u64::from(grant.bytes);
                    cluster.with_state(|state| state.unused_credit_max = state.unused_credit_max.max(records));
                }
                Ok(Message::Unsubscribe(unsubscribe)) => {
                    subscribed.retain(|request| !unsubscribe.partitions.contains(&(request.topic, request.partition)));
                }
                Ok(_) => {}
                Err(_) => return,
            },
            _ = changes.changed() => {}
        }
    }
}
