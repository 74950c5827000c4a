//! Tests of a coordinator's leader: its proposals about topics, the groups that it rejects or deletes, and committed
//! offsets.

use super::*;
use crate::{
    api,
    client::NewTopic,
    consumer_group::machine::TopicFacts,
    replica::Leaders,
    testing::TestCluster,
    types::{NodeId, Position, TopicId},
};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::sync::watch;

/// A `ClusterView` whose topics and metadata version never change.
#[derive(Default)]
struct FixedCluster {
    leaders: Leaders,
    version: u64,
    topics: BTreeMap<TopicId, TopicFacts>,
    /// The number of calls to `topics`, which the coordinator makes once for each proposal of the topic list.
    asked: AtomicUsize,
}

impl ClusterView for FixedCluster {
    fn node(&self) -> NodeId {
        NodeId(1)
    }

    fn coordinators(&self) -> u64 {
        1
    }

    fn leaders(&self) -> &Leaders {
        &self.leaders
    }

    fn feature_level(&self) -> u32 {
        limits::FEATURE_LEVEL
    }

    fn version(&self) -> u64 {
        self.version
    }

    fn topics(&self) -> (u64, BTreeMap<TopicId, TopicFacts>) {
        self.asked.fetch_add(1, Relaxed);
        (self.version, self.topics.clone())
    }

    fn changed(&self) -> watch::Receiver<u64> {
        watch::channel(self.version).1
    }
}

/// A coordinator's leader without Raft, whose machine has applied no entries.
struct World {
    view: Arc<FixedCluster>,
    coordinator: CoordinatorLogic,
    machine: CoordinatorMachine,
    status: Status,
    term: Term,
}

impl World {
    fn new(view: FixedCluster) -> Self {
        let view = Arc::new(view);
        let mut coordinator = CoordinatorLogic::new(view.clone(), Metrics::new(NodeId(1)));
        let machine = CoordinatorMachine::default();
        let status = Status { leading: true, ready: true, ..Status::default() };
        let term = coordinator.promoted(&machine, &status, &mut Outbox::default());
        Self { view, coordinator, machine, status, term }
    }

    fn settle(&mut self, after: Duration) {
        let Self { coordinator, machine, status, term, .. } = self;
        coordinator.settle(Some(term), machine, status, Instant::now() + after, &mut Outbox::default());
    }

    fn proposals(&self) -> usize {
        self.view.asked.load(Relaxed)
    }
}

fn orders() -> BTreeMap<TopicId, TopicFacts> {
    [(TopicId([1; 16]), TopicFacts { name: "orders".parse().unwrap(), partitions: 4 })].into()
}

#[test]
fn topics_are_proposed_again_when_a_proposal_came_to_nothing() {
    for outcome in [Outcome::NoQuorum, Outcome::Unknown] {
        let mut world = World::new(FixedCluster { version: 3, topics: orders(), ..FixedCluster::default() });
        assert_eq!(world.proposals(), 1);
        world.settle(PROPOSE_AGAIN);
        assert_eq!(world.proposals(), 1, "the proposal is still in flight");

        world.coordinator.answer(Slot::Topics, outcome, &world.machine, &world.status);
        world.settle(Duration::ZERO);
        assert_eq!(world.proposals(), 1, "an immediate retry would spin while the leader cannot commit");

        world.settle(PROPOSE_AGAIN);
        assert_eq!(world.proposals(), 2);
        world.settle(PROPOSE_AGAIN);
        assert_eq!(world.proposals(), 2, "the retried proposal is still in flight");
    }
}

#[test]
fn a_coordinator_is_told_of_a_cluster_without_topics_and_not_before_there_is_a_cluster() {
    let proposed = |version| World::new(FixedCluster { version, ..FixedCluster::default() }).term.topics_proposed;
    assert_eq!((proposed(0), proposed(5)), (0, 5));
}

/// The group's members joined before the topic existed, so they must get all of its records, even with start `latest`.
#[test]
fn a_group_that_was_there_before_the_first_topic_starts_at_its_beginning() {
    TestCluster::builder().nodes(1).seed(3).run(|cluster| async move {
        let node = cluster.node(NodeId(1)).unwrap();
        let group: GroupName = "readers".parse().unwrap();
        let join = api::Join {
            group: group.clone(),
            member: None,
            topics: vec!["orders".parse().unwrap()],
            session_ms: 6_000,
            kind: api::GroupKind::Offset,
            start: Some(Position::Latest),
        };
        let joined = loop {
            match node.groups().join(join.clone()).await {
                Ok(joined) => break joined,
                Err(refused) => assert!(refused.code.is_retriable(), "{refused:?}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        };

        let client = cluster.client().await;
        client.admin().create_topic(NewTopic::new("orders".parse().unwrap())).await.unwrap();

        let mut told = api::HeartbeatAnswer::default();
        while told.assigned.is_empty() {
            let beat = api::Heartbeat {
                group: group.clone(),
                member: joined.member.clone(),
                generation: told.generation,
                owned: Vec::new(),
                wait_ms: 1_000,
            };
            told = node.groups().heartbeat(beat).await.unwrap();
        }
        assert_eq!(told.assigned[0].committed, Some(0));
    });
}

#[tokio::test(start_paused = true)]
async fn clients_make_no_groups_with_names_of_the_brokers_own() {
    let mut world = World::new(FixedCluster::default());
    let join = api::Join {
        group: "__audit".parse().unwrap(),
        member: None,
        topics: Vec::new(),
        session_ms: 1_000,
        kind: api::GroupKind::Offset,
        start: None,
    };
    let mut ask = |machine: &CoordinatorMachine| {
        let (slot, answer) = AnswerSlot::channel();
        let World { coordinator, status, term, .. } = &mut world;
        coordinator.lead(term, machine, status, Request::Join(join.clone(), slot), &mut Outbox::default());
        futures_util::FutureExt::now_or_never(answer).and_then(Result::err).map(|refused| refused.code)
    };

    let mut machine = CoordinatorMachine::default();
    assert_eq!(ask(&machine), Some(Code::BadName));

    let at = highwater_raft::machine::At { index: 1, term: 1, stamp_ms: 0 };
    machine.apply(at, &Command::Join(convert::join(join.clone())).encode(), &mut Vec::new());
    assert_ne!(ask(&machine), Some(Code::BadName), "an existing group with a reserved name must keep working");
}

#[test]
fn commits_above_what_a_coordinator_keeps_of_clients_words_are_taken_without() {
    let topic = TopicId([1; 16]);
    let stamp_ms = 0;
    let mut machine = CoordinatorMachine::default();
    let apply = |machine: &mut CoordinatorMachine, command: Command| {
        let at = highwater_raft::machine::At { index: 1, term: 1, stamp_ms };
        let reply = machine.apply(at, &command.encode(), &mut Vec::new());
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
    };

    let facts = TopicFacts { name: "orders".parse().unwrap(), partitions: 1_000 };
    apply(
        &mut machine,
        Command::TopicsChanged(machine::TopicsChanged { version: 1, set: vec![(topic, facts)], gone: vec![] }),
    );

    let words = "w".repeat(limits::COMMIT_METADATA_BYTES_MAX as usize);
    let offset = |partition| machine::CommitOffset {
        partition: TopicPartition { topic, partition },
        offset: 7,
        leader_epoch: 1,
        metadata: words.clone(),
    };
    for group in 0..40 {
        let mut offsets: Vec<_> = (0..1_000).map(offset).collect();
        spare(&machine, &mut offsets);
        let group = format!("group-{group}").parse().unwrap();
        apply(
            &mut machine,
            Command::Commit(machine::Commit { group, member: None, generation: Generation(0), n: 0, offsets }),
        );
    }

    let kept = machine.metadata_bytes();
    assert!(
        (limits::COORDINATOR_METADATA_BYTES_MAX..2 * limits::COORDINATOR_METADATA_BYTES_MAX).contains(&kept),
        "{kept}"
    );
    assert!(machine.groups().values().all(|group| {
        group.committed(TopicPartition { topic, partition: 999 }).is_some_and(|committed| committed.offset == 7)
    }));

    let mut again = CoordinatorMachine::default();
    again.restore(&machine.checkpoint()).unwrap();
    assert!(again == machine);

    for group in 0..40 {
        apply(&mut machine, Command::Delete(machine::Delete { group: format!("group-{group}").parse().unwrap() }));
    }
    assert_eq!(machine.metadata_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_group_that_members_of_kafkas_protocol_use_is_not_forgotten_though_nobody_commits() {
    let mut world = World::new(FixedCluster::default());
    let group: GroupName = "readers".parse().unwrap();
    let commit =
        machine::Commit { group: group.clone(), member: None, generation: Generation(0), n: 0, offsets: Vec::new() };
    let at = highwater_raft::machine::At { index: 1, term: 1, stamp_ms: 1_000 };
    world.machine.apply(at, &Command::Commit(commit).encode(), &mut Vec::new());

    let proposed = |world: &mut World, before_ms, renew_ms| {
        let mut out = Outbox::default();
        CoordinatorLogic::forget_idle(&mut world.term, &world.machine, before_ms, renew_ms, &mut out);
        out.commands().cloned().collect::<Vec<_>>()
    };

    let forgotten = Command::Delete(machine::Delete { group: group.clone() }).encode();
    assert_eq!(proposed(&mut world, 900, 1_100), []);
    assert_eq!(proposed(&mut world, 1_100, 1_300), [forgotten]);

    let join = classic::Join {
        group: group.clone(),
        member: String::new(),
        fresh: "a".into(),
        instance: None,
        client: String::new(),
        host: String::new(),
        session: Duration::from_secs(10),
        rebalance: Duration::from_secs(10),
        kind: "consumer".into(),
        protocols: vec![("range".into(), Default::default())],
        is_asked_twice: false,
        may_skip: false,
    };
    world.term.classic.join(join, clock::now(), AnswerSlot::channel().0);

    let used = Command::Reset(machine::Reset { group, offsets: Vec::new() }).encode();
    assert_eq!(
        proposed(&mut world, 900, 1_100),
        std::slice::from_ref(&used),
        "use must be recorded well before the group expires"
    );
    assert_eq!(proposed(&mut world, 1_100, 1_300), [used]);
    assert_eq!(proposed(&mut world, 700, 900), []);
}

#[tokio::test(start_paused = true)]
async fn a_group_has_native_members_or_those_of_kafkas_protocol() {
    let mut world = World::new(FixedCluster::default());
    let native = api::Join {
        group: "billing".parse().unwrap(),
        member: None,
        topics: Vec::new(),
        session_ms: 1_000,
        kind: api::GroupKind::Offset,
        start: None,
    };
    let kafkas = classic::Join {
        group: native.group.clone(),
        member: String::new(),
        fresh: "consumer-1".into(),
        instance: None,
        client: "shop".into(),
        host: "/10.0.0.7".into(),
        session: Duration::from_secs(10),
        rebalance: Duration::from_secs(60),
        kind: "consumer".into(),
        protocols: vec![("range".into(), bytes::Bytes::new())],
        is_asked_twice: false,
        may_skip: false,
    };

    let mut machine = CoordinatorMachine::default();
    let mut lead = |machine: &CoordinatorMachine, request| {
        let World { coordinator, status, term, .. } = &mut world;
        coordinator.lead(term, machine, status, request, &mut Outbox::default());
    };

    let (slot, joined) = AnswerSlot::channel();
    lead(&machine, Request::Classic(classic::Request::Join(kafkas.clone(), slot)));
    let (slot, answer) = AnswerSlot::channel();
    lead(&machine, Request::Join(native.clone(), slot));
    let refused = answer.await.unwrap_err();
    assert_eq!(refused.code, Code::GroupNotEmpty);
    assert!(refused.message.starts_with("consumer group billing has 1 Kafka members"), "{refused:?}");

    let (slot, answer) = AnswerSlot::channel();
    lead(&machine, Request::Delete(native.group.clone(), slot));
    assert_eq!(answer.await.unwrap_err().code, Code::GroupNotEmpty);
    drop(joined);

    let at = highwater_raft::machine::At { index: 1, term: 1, stamp_ms: 0 };
    machine.apply(at, &Command::Join(convert::join(native)).encode(), &mut Vec::new());
    let (slot, answer) = AnswerSlot::channel();
    lead(&machine, Request::Classic(classic::Request::Join(kafkas, slot)));
    assert_eq!(answer.await, Ok(Err(classic::Wrong::InconsistentProtocol)));
}

#[test]
fn offsets_that_are_taken_back_were_never_committed() {
    let topic = TopicId([1; 16]);
    let group = || "billing".parse().unwrap();
    let mut machine = CoordinatorMachine::default();
    let mut apply = |command: Command| {
        let at = highwater_raft::machine::At { index: 1, term: 1, stamp_ms: 0 };
        let reply = machine.apply(at, &command.encode(), &mut Vec::new());
        assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
    };

    let facts = TopicFacts { name: "orders".parse().unwrap(), partitions: 2 };
    apply(Command::TopicsChanged(machine::TopicsChanged { version: 1, set: vec![(topic, facts)], gone: vec![] }));

    let at = |partition| TopicPartition { topic, partition };
    let offset = |partition| machine::CommitOffset {
        partition: at(partition),
        offset: 7,
        leader_epoch: 1,
        metadata: "by hand".into(),
    };
    let offsets = vec![offset(0), offset(1)];
    apply(Command::Commit(machine::Commit { group: group(), member: None, generation: Generation(0), n: 0, offsets }));

    let delete = Command::DeleteOffsets(machine::DeleteOffsets { group: group(), partitions: vec![at(1)] });
    highwater_raft::testing::golden("machines/home-delete-offsets.hex", &delete.encode().body);
    apply(delete);

    let left: Vec<_> = convert::committed_by(&machine, &group()).into_iter().map(|one| one.at.partition).collect();
    assert_eq!((left, machine.metadata_bytes()), (vec![0], 7));
}
