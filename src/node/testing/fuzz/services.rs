//! Fuzzing of broker-to-broker requests and responses: the payloads of the frames between nodes. The raft crate's
//! target `peer_message` fuzzes those frames themselves.
//!
//! Common properties: decoding is deterministic, and decoded values round-trip. Each function documents the further
//! properties that it checks.

use super::{Input, MIB, Target};
use crate::{EntriesPage, EntriesRequest, FoundingRecord, PageEntry, SeedStatus};
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _};
use highwater_broker::{
    controller::{
        CONTROLLER_GROUP, CommandOutput, Controller, ExecuteError, ExecuteResponse, ReplicaProblem,
        machine::{Addresses, AllocateProducerIds, Command, RegisterNode},
    },
    operations::{TransactionRequest, TransactionResponse},
    partition,
    peer::{
        PeerServer,
        clocks::ClockResponse,
        gossip::{self, GossipMessage},
        watermarks::OffsetRange,
    },
    queue::forwarding::AppendResponse,
    replica::{Leader, Leaders},
    runtime::{Env, PeerClient, PeerClientError, Service},
};
use highwater_protocol::{
    api::{Code, Refused},
    types::{self, NodeId, ProducerId},
};
use highwater_raft::{
    DirectoryId, GroupId, ReplicaId,
    group::Server as _,
    log::{Applied, Entry, Stamp},
    machine::Command as Raw,
    testing::fuzz::segment_replacement,
};
use serde::{Serialize, de::DeserializeOwned};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    future::Future,
    sync::Arc,
    time::Duration,
};
use tokio::runtime::Runtime;

pub(super) const TARGET: Target = Target {
    name: "peer_service",
    run: peer_service,
    seeds,
    // The limit covers a segment on a simulated disk, and its reader.
    allocates_max: 2 * MIB,
};

const LOCAL_NODE: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);
/// Raft index and first record offset of the first log entry that the fuzzed segment repair asks a peer for.
const FIRST_REPAIR_INDEX_AND_OFFSET: (u64, u64) = (5, 40);

fn peer_service(data: &[u8]) {
    let mut input = Input::new(data);
    match input.u8() % 6 {
        0 => fuzz_request(input.rest()),
        1 => fuzz_gossip(input.rest()),
        2 => drop(decode_checked::<SeedStatus>(input.rest())),
        3 => fuzz_execute_response(input.rest()),
        4 if data.len().is_multiple_of(2) => drop(decode_checked::<AppendResponse>(input.rest())),
        4 => drop(decode_checked::<EntriesRequest>(input.rest())),
        _ => fuzz_segment_repair_response(1 + u64::from(input.u8() % 8), input.rest()),
    }
}

fn decode_checked<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) -> Option<T> {
    let decode = |bytes: &[u8]| types::decode::<T>(bytes).ok();
    let value = decode(bytes)?;
    assert_eq!(decode(bytes).as_ref(), Some(&value));
    let encoded = rmp_serde::to_vec_named(&value).expect("in-memory encoding should not fail");
    assert_eq!(decode(&encoded).as_ref(), Some(&value), "the value should round-trip");
    Some(value)
}

/// Fuzzes a complete request. Checks that an unknown service gets an empty response, that the others respond as the
/// caller expects, and that they receive the bytes after the service number.
fn fuzz_request(data: &[u8]) {
    let seed = |payload: &Bytes| payload.clone();
    let echo = |payload: Bytes| std::future::ready(payload).boxed();
    let handlers = (Arc::new(seed), Arc::new(echo), Arc::new(echo));
    let server = PeerServer {
        controller: mock_controller(Bytes::new()),
        partitions: partition::Partitions::default(),
        seed: handlers.0,
        entries: handlers.1,
        append: handlers.2,
        usage: Arc::new(echo),
        reply: Arc::new(echo),
        claim: Arc::new(echo),
        gateway: Arc::new(echo),
        transaction: Arc::new(echo),
        recovery: Arc::new(echo),
        host: None,
        env: Env::real(),
    };

    let response = block_on(server.request(PEER.into(), Bytes::copy_from_slice(data).into())).contiguous();
    let Some((service, body)) = data.split_first() else { return assert!(response.is_empty()) };
    match Service::from_u8(*service) {
        None => assert!(response.is_empty()),
        Some(Service::Seed | Service::Entries | Service::Append | Service::Usage | Service::Recovery) => {
            assert_eq!(response, body)
        }
        Some(Service::Reply | Service::Claim | Service::Gateway) => assert_eq!(response, body),
        Some(Service::Transaction) => {
            assert_eq!(response, body);
            decode_checked::<TransactionRequest>(body);
            decode_checked::<Result<TransactionResponse, Refused>>(body);
        }
        Some(Service::Archive) => {
            let is_described = decode_checked::<Vec<highwater_protocol::api::PartitionStorage>>(&response).is_some();
            assert!(response.is_empty() || is_described || decode_checked::<Result<u64, Refused>>(&response).is_some());
        }
        Some(Service::SecurityVersion) => assert!(decode_checked::<u64>(&response).is_some()),
        Some(Service::Clock) => assert!(decode_checked::<ClockResponse>(&response).is_some()),
        Some(Service::Watermarks) => assert!(decode_checked::<Vec<Option<OffsetRange>>>(&response).is_some()),
        Some(Service::RecordAges) => assert!(decode_checked::<Vec<Option<u64>>>(&response).is_some()),
        Some(Service::Transfer) => {
            assert_eq!(decode_checked::<Vec<types::TopicPartition>>(&response), Some(Vec::new()))
        }
        Some(Service::Quorum) => {
            assert_eq!(decode_checked::<Option<highwater_broker::peer::leadership::Quorum>>(&response), Some(None))
        }
        Some(Service::Gossip) => assert!(decode_checked::<GossipMessage>(&response).is_some()),
        Some(Service::Execute) => {
            match decode_checked::<Result<ExecuteResponse, ExecuteError>>(&response) {
                Some(Err(ExecuteError::NotLeader { leader: None })) => {}
                // The command names a node other than its sender.
                Some(Err(ExecuteError::Rejected(rejection)))
                    if rejection.code == highwater_protocol::api::Code::Denied => {}
                other => panic!("unexpected response from a node without a controller replica: {other:?}"),
            }

            let Some((kind, body)) = body.split_first() else { return };
            let raw = Raw { kind: *kind, body: Bytes::copy_from_slice(body) };
            if let Some(Ok(command)) = Command::decode(&raw) {
                assert_eq!(Command::decode(&command.encode()), Some(Ok(command)));
            }
        }
    }
}

/// Fuzzes leader gossip. Checks that undecodable input changes nothing, an epoch never falls, a newer epoch makes the
/// sender the leader, this node's reports on its own replicas stay, and repeated gossip changes nothing.
fn fuzz_gossip(data: &[u8]) {
    let controller = mock_controller(Bytes::new());
    let message = Bytes::copy_from_slice(data);
    let local_health = BTreeMap::from([(GroupId(1_025), ReplicaProblem::Repairing)]);
    controller.replica_health().set_problems(LOCAL_NODE, local_health.clone());
    controller.leaders().record(GroupId(1_024), Some(LOCAL_NODE), 7);

    let before = controller.leaders().all();
    let response = gossip::exchange(&controller, PEER, &message);
    let after = controller.leaders().all();
    assert_eq!(controller.replica_health().problems_of(LOCAL_NODE), local_health);

    let response = decode_checked::<GossipMessage>(&response).expect("the gossip response should decode");
    let led_groups: Vec<_> =
        controller.leaders().led_by(LOCAL_NODE).iter().map(|(group, epoch)| (group.0, *epoch)).collect();
    let is_partial = decode_checked::<GossipMessage>(data).is_some_and(|request| request.is_partial);
    assert_eq!(response.led_groups, if is_partial { Vec::new() } else { led_groups });

    let Some(GossipMessage { led_groups: groups, replica_health, shutting_down: ending, disk_full: full, .. }) =
        decode_checked::<GossipMessage>(data)
    else {
        assert!(
            after == before
                && controller.replica_health().problems_of(PEER).is_empty()
                && !controller.replica_health().is_shutting_down(PEER)
        );
        return;
    };

    let mut newest = BTreeMap::new();
    for (group, epoch) in groups.into_iter().filter(|(_, epoch)| *epoch <= highwater_protocol::limits::TERM_MAX) {
        let known = newest.entry(GroupId(group)).or_insert(epoch);
        *known = epoch.max(*known);
    }
    assert!(newest.keys().all(|group| after.contains_key(group)));
    for (group, leader) in &after {
        let known = before.get(group);
        let newer = newest.get(group).copied().filter(|epoch| known.is_none_or(|known| *epoch > known.epoch));
        let expected = newer.map_or(known.copied(), |epoch| Some(Leader { node: Some(PEER), epoch }));
        assert_eq!(Some(*leader), expected, "Raft group {group}");
    }

    let replica_health: BTreeSet<_> = replica_health.into_iter().collect();
    let peer_health = controller.replica_health().problems_of(PEER);
    assert!(peer_health.iter().all(|(group, trouble)| replica_health.contains(&(group.0, *trouble as u8))));
    assert_eq!(
        (controller.replica_health().is_shutting_down(PEER), controller.replica_health().is_shutting_down(LOCAL_NODE)),
        (ending, false)
    );
    assert_eq!(
        (controller.replica_health().is_disk_full(PEER), controller.replica_health().is_disk_full(LOCAL_NODE)),
        (full, false)
    );

    let changed = controller.leaders().subscribe();
    gossip::exchange(&controller, PEER, &message);
    assert!(!changed.has_changed().unwrap_or(true) && controller.replica_health().problems_of(PEER) == peer_health);
}

/// Fuzzes the controller leader's response. Checks that the caller passes on a valid response and treats anything else
/// as no response, and that producer ids are consecutive within the block and not negative.
fn fuzz_execute_response(data: &[u8]) {
    const DEADLINE: Duration = Duration::from_millis(40);
    let controller = mock_controller(Bytes::copy_from_slice(data));
    let peer_response = decode_checked::<Result<ExecuteResponse, ExecuteError>>(data);
    let command = Command::AllocateProducerIds(AllocateProducerIds { node: LOCAL_NODE });
    let response = block_on(controller.execute(command, DEADLINE));

    let expected = match peer_response {
        Some(Ok(ExecuteResponse { output: response, .. })) => Ok(response),
        Some(Err(ExecuteError::Rejected(rejection))) => Err(ExecuteError::Rejected(rejection)),
        _ => Err(ExecuteError::TimedOut),
    };
    assert_eq!(response, expected);

    let producer_ids: Vec<_> =
        (0..3).filter_map(|_| block_on(controller.allocate_producer_id(DEADLINE)).ok()).collect();
    let Ok(CommandOutput::ProducerBlock { first, count }) = response else { return assert_eq!(producer_ids, []) };
    // The mock peer returns the same block again once it is used up, so its ids repeat.
    for (n, id) in (0..).zip(producer_ids) {
        assert!(
            id.0 >= 0 && id.0 - first.0 == n % i64::try_from(count).unwrap_or(i64::MAX),
            "unexpected producer id {id} in block {first} + {count}"
        );
    }
}

/// Fuzzes a peer's response (a page) to a request for `requested` log entries that are to replace a damaged segment.
/// Checks that the entries, and the batches that their notes point to, lie within the page; that an accepted page has
/// the requested entries; and that the replaced segment reads back unchanged, without overlaps. An entry's note lists
/// where its batches are in its payload.
fn fuzz_segment_repair_response(requested: u64, data: &[u8]) {
    let Some(page) = decode_checked::<EntriesPage>(data) else { return };
    let bytes: usize = page.entries.iter().map(|entry| entry.note.len() + entry.payload.len()).sum();
    assert!(bytes <= data.len());
    let matches_request =
        page.matches_range(FIRST_REPAIR_INDEX_AND_OFFSET.0, FIRST_REPAIR_INDEX_AND_OFFSET.0 + requested);
    let entries: Vec<Applied> = page.entries.into_iter().map(Applied::from).collect();
    let indexes: Vec<_> = entries.iter().map(|applied| applied.entry.index).collect();
    if matches_request {
        let end = FIRST_REPAIR_INDEX_AND_OFFSET.0 + indexes.len() as u64;
        assert!(
            indexes.iter().copied().eq(FIRST_REPAIR_INDEX_AND_OFFSET.0..end)
                && (FIRST_REPAIR_INDEX_AND_OFFSET.0 + 1..=FIRST_REPAIR_INDEX_AND_OFFSET.0 + requested).contains(&end)
        );
    }
    partition::fuzz_notes(&entries);
    let is_replaced = segment_replacement(&entries);
    assert!(matches_request || !is_replaced || entries.len() as u64 > requested);
}

/// Builds a controller handle whose leader is a peer that always returns `response`.
fn mock_controller(response: Bytes) -> Controller {
    let leaders = Leaders::default();
    leaders.record(CONTROLLER_GROUP, Some(PEER), 1);
    Controller::new(LOCAL_NODE, leaders, Arc::new(FixedResponsePeer(response)))
}

/// A peer client that returns the same response to every request.
struct FixedResponsePeer(Bytes);

impl PeerClient for FixedResponsePeer {
    fn send_request(
        &self,
        _: NodeId,
        _: Service,
        _: Bytes,
        _: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerClientError>> {
        std::future::ready(Ok(self.0.clone())).boxed()
    }

    fn live_peers(&self) -> Vec<NodeId> {
        vec![PEER]
    }
}

/// Runs a future in virtual time, on a reused runtime.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    thread_local! {
        static RUNTIME: Runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("failed to build the tokio runtime");
    }
    RUNTIME.with(|runtime| runtime.block_on(future))
}

fn seeds() -> Vec<Vec<u8>> {
    fn encode_seed(choice: &[u8], value: &impl Serialize) -> Vec<u8> {
        [choice, &rmp_serde::to_vec_named(value).expect("in-memory encoding should not fail")].concat()
    }

    let gossip = GossipMessage {
        led_groups: vec![(1_024, 8), (1_026, 3)],
        replica_health: vec![(1_026, ReplicaProblem::Repairing as u8)],
        shutting_down: true,
        disk_full: true,
        replica_capacity: 0,
        feature_level: 0,
        kafka_addresses: vec!["127.0.0.1:9092".into()],
        ..GossipMessage::default()
    };

    let register = RegisterNode { node: PEER, directory: DirectoryId(0x22), addresses: Addresses::default() };
    let Raw { kind, body } = Command::RegisterNode(register).encode();
    let founders = [(LOCAL_NODE, DirectoryId(0x11)), (PEER, DirectoryId(0x22))].into();
    let cluster = Some(FoundingRecord { cluster_id: 0x1234, founders, founded_ms: None });

    let rejection = ExecuteError::Rejected(Refused::new(Code::TopicExists, "it is there"));
    let responses: [Result<CommandOutput, ExecuteError>; 5] = [
        Ok(CommandOutput::Registered { cluster_id: 7, controller: ReplicaId(65_536) }),
        Ok(CommandOutput::ProducerBlock { first: ProducerId(1 << 40), count: 2 }),
        Err(rejection),
        Err(ExecuteError::NotLeader { leader: Some(PEER) }),
        Err(ExecuteError::NoQuorum),
    ];
    let responses =
        responses.map(|response| response.map(|response| ExecuteResponse { output: response, version: 12 }));

    let page_entry = |n: u64| {
        let index = FIRST_REPAIR_INDEX_AND_OFFSET.0 + n;
        let offset = FIRST_REPAIR_INDEX_AND_OFFSET.1 + 3 * n;
        let payload = Bytes::from_static(b"payload").into();
        let stamp = Stamp { index, offset, offset_end: offset + 3, max_timestamp: -1, note: Bytes::from_static(b"n") };
        PageEntry::from(Applied { entry: Entry { index, term: 2 + n / 2, kind: 1, payload }, stamp })
    };
    let pages = [0, 1, 3].map(|len| EntriesPage {
        entries: (0..len).map(page_entry).collect(),
        first_retained_index: Some(3),
        ..EntriesPage::default()
    });

    let mut seeds = vec![
        [&[0, Service::Execute as u8, kind], &body[..]].concat(),
        encode_seed(&[0, Service::Gossip as u8], &gossip),
        vec![0, Service::Entries as u8, 1, 2],
        encode_seed(&[0, Service::Transaction as u8], &TransactionRequest::List(1, Default::default())),
        encode_seed(&[0, Service::Transaction as u8], &Ok::<_, Refused>(TransactionResponse::Unfinished(true))),
        encode_seed(&[1], &gossip),
        encode_seed(&[2], &SeedStatus { digest: 7, directory: DirectoryId(0x11), cluster, ..Default::default() }),
        encode_seed(&[4], &EntriesRequest { group: 1_024, from: 5, to: 9, ..EntriesRequest::default() }),
    ];
    seeds.extend(responses.iter().map(|response| encode_seed(&[3], response)));
    seeds.extend(pages.iter().map(|page| encode_seed(&[5, 2], page)));

    // Two entries whose note describes a batch: within the payload, and reaching past its end.
    seeds.extend([0_u32, 9].map(|position| {
        let words = [position, 100, 0, 3, 0, 7].map(u32::to_be_bytes).concat();
        let entry = Entry {
            index: FIRST_REPAIR_INDEX_AND_OFFSET.0,
            term: 2,
            kind: 1,
            payload: Bytes::from(vec![0; 100]).into(),
        };
        let offset = FIRST_REPAIR_INDEX_AND_OFFSET.1;
        let offset_end = FIRST_REPAIR_INDEX_AND_OFFSET.1 + 3;
        let stamp =
            Stamp { index: FIRST_REPAIR_INDEX_AND_OFFSET.0, offset, offset_end, max_timestamp: 7, note: words.into() };
        encode_seed(
            &[5, 2],
            &EntriesPage {
                entries: vec![PageEntry::from(Applied { entry, stamp })],
                first_retained_index: Some(3),
                ..EntriesPage::default()
            },
        )
    }));
    seeds
}
