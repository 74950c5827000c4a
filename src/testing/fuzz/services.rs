//! Fuzzing of broker-to-broker requests and responses: the payloads of the frames between nodes. The raft crate's
//! target `peer_message` fuzzes those frames themselves.
//!
//! Common properties: decoding is deterministic, and decoded values round-trip. Each function documents the further
//! properties that it checks.

use super::{Input, MIB, Target};
use crate::{
    api::{Code, Refused},
    controller::{
        Answer, Controller, ExecuteError, Executed, GROUP, ReplicaTrouble,
        machine::{Addresses, Command, RegisterNode, TakeProducerBlock},
    },
    node::{Appended, Founding, Page, Piece, Seeding, Wanted},
    partition,
    peer::{
        PeerServer,
        clocks::Told,
        gossip::{self, Led},
        marks::Span,
    },
    replica::{Leader, Leaders},
    runtime::{Env, PeerClient, PeerClientError, Service},
    types::{self, NodeId, ProducerId},
};
use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _};
use highwater_raft::{
    DirectoryId, GroupId, ReplicaId,
    group::Server as _,
    log::{Applied, Entry, Stamp},
    machine::Command as Raw,
    testing::fuzz::replacement,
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

const HERE: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);
/// Raft index and first record offset of the first log entry that the fuzzed segment repair asks a peer for.
const FIRST: (u64, u64) = (5, 40);

fn peer_service(data: &[u8]) {
    let mut input = Input::new(data);
    match input.u8() % 6 {
        0 => request(input.rest()),
        1 => led(input.rest()),
        2 => drop(decoded::<Seeding>(input.rest())),
        3 => executed(input.rest()),
        4 if data.len().is_multiple_of(2) => drop(decoded::<Appended>(input.rest())),
        4 => drop(decoded::<Wanted>(input.rest())),
        _ => page(1 + u64::from(input.u8() % 8), input.rest()),
    }
}

fn decoded<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) -> Option<T> {
    let decode = |bytes: &[u8]| types::decode::<T>(bytes).ok();
    let value = decode(bytes)?;
    assert_eq!(decode(bytes).as_ref(), Some(&value));
    let again = rmp_serde::to_vec_named(&value).expect("in-memory encoding should not fail");
    assert_eq!(decode(&again).as_ref(), Some(&value), "the value should round-trip");
    Some(value)
}

/// Fuzzes a complete request. Checks that an unknown service gets an empty response, that the others respond as the
/// caller expects, and that they receive the bytes after the service number.
fn request(data: &[u8]) {
    let seed = |asked: &Bytes| asked.clone();
    let echo = |asked: Bytes| std::future::ready(asked).boxed();
    let parts = (Arc::new(seed), Arc::new(echo), Arc::new(echo));
    let server = PeerServer {
        controller: controller(Bytes::new()),
        partitions: partition::Partitions::default(),
        seed: parts.0,
        entries: parts.1,
        append: parts.2,
        env: Env::real(),
    };

    let answer = run(server.request(PEER.into(), Bytes::copy_from_slice(data).into())).contiguous();
    let Some((service, body)) = data.split_first() else { return assert!(answer.is_empty()) };
    match Service::from_u8(*service) {
        None => assert!(answer.is_empty()),
        Some(Service::Seed | Service::Entries | Service::Append) => assert_eq!(answer, body),
        Some(Service::Clock) => assert!(decoded::<Told>(&answer).is_some()),
        Some(Service::Marks) => assert!(decoded::<Vec<Option<Span>>>(&answer).is_some()),
        Some(Service::Leaders) => assert!(decoded::<Led>(&answer).is_some()),
        Some(Service::Execute) => {
            match decoded::<Result<Executed, ExecuteError>>(&answer) {
                Some(Err(ExecuteError::NotLeader { leader: None })) => {}
                // The command names a node other than its sender.
                Some(Err(ExecuteError::Refused(refused))) if refused.code == crate::api::Code::Denied => {}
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
fn led(data: &[u8]) {
    let controller = controller(Bytes::new());
    let told = Bytes::copy_from_slice(data);
    let mine = BTreeMap::from([(GroupId(1_025), ReplicaTrouble::Repairing)]);
    controller.replica_health().note(HERE, mine.clone());
    controller.leaders().note(GroupId(1_024), Some(HERE), 7);

    let before = controller.leaders().all();
    let answer = gossip::exchange(&controller, PEER, &told);
    let after = controller.leaders().all();
    assert_eq!(controller.replica_health().of(HERE), mine);

    let answer = decoded::<Led>(&answer).expect("the gossip response should decode");
    let leads: Vec<_> = controller.leaders().led_by(HERE).iter().map(|(group, epoch)| (group.0, *epoch)).collect();
    assert_eq!(answer.groups, leads);

    let Some(Led { groups, replica_health, ending, full, .. }) = decoded::<Led>(data) else {
        assert!(
            after == before
                && controller.replica_health().of(PEER).is_empty()
                && !controller.replica_health().is_ending(PEER)
        );
        return;
    };

    let mut newest = BTreeMap::new();
    for (group, epoch) in groups.into_iter().filter(|(_, epoch)| *epoch <= crate::limits::TERM_MAX) {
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
    let ails = controller.replica_health().of(PEER);
    assert!(ails.iter().all(|(group, how)| replica_health.contains(&(group.0, *how as u8))));
    assert_eq!(
        (controller.replica_health().is_ending(PEER), controller.replica_health().is_ending(HERE)),
        (ending, false)
    );
    assert_eq!((controller.replica_health().is_full(PEER), controller.replica_health().is_full(HERE)), (full, false));

    let changed = controller.leaders().changed();
    gossip::exchange(&controller, PEER, &told);
    assert!(!changed.has_changed().unwrap_or(true) && controller.replica_health().of(PEER) == ails);
}

/// Fuzzes the controller leader's response. Checks that the caller passes on a valid response and treats anything else
/// as no response, and that producer ids are consecutive within the block and not negative.
fn executed(data: &[u8]) {
    const DEADLINE: Duration = Duration::from_millis(40);
    let controller = controller(Bytes::copy_from_slice(data));
    let said = decoded::<Result<Executed, ExecuteError>>(data);
    let asked = Command::TakeProducerBlock(TakeProducerBlock { node: HERE });
    let answer = run(controller.execute(asked, DEADLINE));

    let expected = match said {
        Some(Ok(Executed { answer, .. })) => Ok(answer),
        Some(Err(ExecuteError::Refused(refused))) => Err(ExecuteError::Refused(refused)),
        _ => Err(ExecuteError::TimedOut),
    };
    assert_eq!(answer, expected);

    let taken: Vec<_> = (0..3).filter_map(|_| run(controller.take_producer(DEADLINE)).ok()).collect();
    let Ok(Answer::ProducerBlock { first, count }) = answer else { return assert_eq!(taken, []) };
    // The mock peer returns the same block again once it is used up, so its ids repeat.
    for (n, id) in (0..).zip(taken) {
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
fn page(wanted: u64, data: &[u8]) {
    let Some(page) = decoded::<Page>(data) else { return };
    let bytes: usize = page.entries.iter().map(|piece| piece.note.len() + piece.payload.len()).sum();
    assert!(bytes <= data.len());
    let answers = page.answers(FIRST.0, FIRST.0 + wanted);
    let entries: Vec<Applied> = page.entries.into_iter().map(Applied::from).collect();
    let indexes: Vec<_> = entries.iter().map(|applied| applied.entry.index).collect();
    if answers {
        let end = FIRST.0 + indexes.len() as u64;
        assert!(indexes.iter().copied().eq(FIRST.0..end) && (FIRST.0 + 1..=FIRST.0 + wanted).contains(&end));
    }
    partition::fuzz_notes(&entries);
    let takes_its_place = replacement(&entries);
    assert!(answers || !takes_its_place || entries.len() as u64 > wanted);
}

/// Builds a controller handle whose leader is a peer that always returns `response`.
fn controller(with: Bytes) -> Controller {
    let leaders = Leaders::default();
    leaders.note(GROUP, Some(PEER), 1);
    Controller::new(HERE, leaders, Arc::new(Always(with)))
}

/// A peer client that returns the same response to every request.
struct Always(Bytes);

impl PeerClient for Always {
    fn ask(&self, _: NodeId, _: Service, _: Bytes, _: Duration) -> BoxFuture<'static, Result<Bytes, PeerClientError>> {
        std::future::ready(Ok(self.0.clone())).boxed()
    }

    fn others(&self) -> Vec<NodeId> {
        vec![PEER]
    }
}

/// Runs a future in virtual time, on a reused runtime.
fn run<T>(future: impl Future<Output = T>) -> T {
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
    fn of(choice: &[u8], value: &impl Serialize) -> Vec<u8> {
        [choice, &rmp_serde::to_vec_named(value).expect("in-memory encoding should not fail")].concat()
    }

    let said = Led {
        groups: vec![(1_024, 8), (1_026, 3)],
        replica_health: vec![(1_026, ReplicaTrouble::Repairing as u8)],
        ending: true,
        full: true,
        room: 0,
        level: 0,
        kafka: vec!["127.0.0.1:9092".into()],
        rack: None,
    };

    let registers = RegisterNode { node: PEER, directory: DirectoryId(0x22), addresses: Addresses::default() };
    let Raw { kind, body } = Command::RegisterNode(registers).encode();
    let founders = [(HERE, DirectoryId(0x11)), (PEER, DirectoryId(0x22))].into();
    let cluster = Some(Founding { cluster_id: 0x1234, founders });

    let refused = ExecuteError::Refused(Refused::new(Code::TopicExists, "it is there"));
    let answers: [Result<Answer, ExecuteError>; 5] = [
        Ok(Answer::Registered { cluster_id: 7, controller: ReplicaId(65_536) }),
        Ok(Answer::ProducerBlock { first: ProducerId(1 << 40), count: 2 }),
        Err(refused),
        Err(ExecuteError::NotLeader { leader: Some(PEER) }),
        Err(ExecuteError::NoQuorum),
    ];
    let answers = answers.map(|answer| answer.map(|answer| Executed { answer, version: 12 }));

    let piece = |n: u64| {
        let index = FIRST.0 + n;
        let offset = FIRST.1 + 3 * n;
        let payload = Bytes::from_static(b"payload").into();
        let stamp = Stamp { index, offset, offset_end: offset + 3, max_timestamp: -1, note: Bytes::from_static(b"n") };
        Piece::from(Applied { entry: Entry { index, term: 2 + n / 2, kind: 1, payload }, stamp })
    };
    let pages = [0, 1, 3].map(|len| Page { entries: (0..len).map(piece).collect(), begin: Some(3) });

    let mut seeds = vec![
        [&[0, Service::Execute as u8, kind], &body[..]].concat(),
        of(&[0, Service::Leaders as u8], &said),
        vec![0, Service::Entries as u8, 1, 2],
        of(&[1], &said),
        of(&[2], &Seeding { digest: 7, directory: DirectoryId(0x11), cluster }),
        of(&[4], &Wanted { group: 1_024, from: 5, to: 9 }),
    ];
    seeds.extend(answers.iter().map(|answer| of(&[3], answer)));
    seeds.extend(pages.iter().map(|page| of(&[5, 2], page)));

    // Two entries whose note describes a batch: within the payload, and reaching past its end.
    seeds.extend([0_u32, 9].map(|position| {
        let words = [position, 100, 0, 3, 0, 7].map(u32::to_be_bytes).concat();
        let entry = Entry { index: FIRST.0, term: 2, kind: 1, payload: Bytes::from(vec![0; 100]).into() };
        let offset = FIRST.1;
        let offset_end = FIRST.1 + 3;
        let stamp = Stamp { index: FIRST.0, offset, offset_end, max_timestamp: 7, note: words.into() };
        of(&[5, 2], &Page { entries: vec![Piece::from(Applied { entry, stamp })], begin: Some(3) })
    }));
    seeds
}
