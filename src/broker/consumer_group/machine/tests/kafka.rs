//! Members of Kafka's consumer protocol: the assignors, and random histories with clients that lose responses.

use super::{ENTRY, parse_command, round_trip_checkpoint};
use crate::consumer_group::{
    classic::GroupError,
    machine::{
        Assignor, Command, CoordinatorMachine, Delete, Expire, Group, GroupType, KafkaHeartbeat, OpaqueBytes, Reply,
        to_native_id,
    },
};
use highwater_protocol::types::{GroupName, TopicName, TopicPartition};
use highwater_raft::{machine::Machine, testing::golden};
use std::collections::BTreeSet;

const GROUP: GroupName = GroupName::from_static("g");
const TOPICS: [&str; 3] = ["orders", "refunds", "visits"];

/// A client, which consumes `owned` until it has acted on `assigned`.
#[derive(Clone, Default)]
struct Consumer {
    id: String,
    instance_id: Option<String>,
    assignor: Option<Assignor>,
    topics: BTreeSet<TopicName>,
    epoch: i32,
    assigned: BTreeSet<TopicPartition>,
    owned: BTreeSet<TopicPartition>,
    /// Whether the next heartbeat reports all fields, as after a change or an error.
    must_report: bool,
}

impl Consumer {
    fn new(id: &str, topics: &[&str]) -> Self {
        let mut consumer = Self { id: id.into(), must_report: true, ..Self::default() };
        consumer.topics.extend(topics.iter().map(|name| name.parse().unwrap()));
        consumer
    }

    /// Gives up everything, and becomes a new member.
    fn restart(&mut self, id: String) {
        *self =
            Self { id, epoch: 0, assigned: BTreeSet::new(), owned: BTreeSet::new(), must_report: true, ..self.clone() };
    }

    fn request(&self, epoch: i32) -> KafkaHeartbeat {
        KafkaHeartbeat {
            instance_id: self.instance_id.clone(),
            assignor: self.assignor,
            names: self.must_report.then(|| self.topics.clone()),
            owned: self.must_report.then(|| &self.owned | &self.assigned),
            ..KafkaHeartbeat::new(GROUP, GroupType::Consumer, self.id.clone(), epoch)
        }
    }

    fn heartbeat(&mut self, machine: &mut CoordinatorMachine, is_response_lost: bool) {
        let request = self.request(self.epoch);
        let result = apply(machine, &request);
        match result {
            _ if is_response_lost => self.must_report = true,
            Ok(has_changed) => {
                let group = machine.group(&GROUP).unwrap();
                let (key, member) = group.kafka_member(&self.id, None).unwrap();
                assert!(member.epoch >= self.epoch && member.epoch > 0);
                self.epoch = member.epoch;
                let before = self.assigned.clone();
                if has_changed || self.must_report {
                    self.assigned = machine.kafka_assignment(group, key).into_iter().collect();
                }
                // A client confirms every new assignment, even one that takes back partitions it has not begun to read.
                self.must_report = self.assigned != before;
            }
            // Only a member that has missed several responses, or whose session has expired, loses its place.
            Err(_) => self.restart(self.id.clone()),
        }
    }

    fn reconcile(&mut self) {
        self.must_report |= self.owned != self.assigned;
        self.owned.clone_from(&self.assigned);
    }
}

/// Applies a heartbeat, and checks what the leader would have predicted for it.
fn apply(machine: &mut CoordinatorMachine, heartbeat: &KafkaHeartbeat) -> Result<bool, GroupError> {
    let predicted = machine.check_heartbeat(heartbeat);
    let before = machine.clone();
    let command = Command::KafkaHeartbeat(Box::new(heartbeat.clone())).encode();
    let Reply::KafkaHeartbeat(result) = machine.apply(ENTRY, &command, &mut Vec::new()) else { panic!() };

    assert_eq!(predicted.as_ref().err(), result.as_ref().err());
    assert!(predicted == Ok(true) || *machine == before, "{heartbeat:?} would not have been proposed");
    result
}

fn run(machine: &mut CoordinatorMachine, line: &str) -> Reply {
    machine.apply(ENTRY, &parse_command(line).encode(), &mut Vec::new())
}

fn settle(machine: &mut CoordinatorMachine, consumers: &mut [Consumer]) {
    for _ in 0..6 {
        for consumer in consumers.iter_mut() {
            consumer.heartbeat(machine, false);
            consumer.reconcile();
        }
    }
    assert_eq!(machine.group(&GROUP).map(Group::kafka_state), Some("Stable"));
}

#[test]
fn range_assignor_gives_equal_ranges_of_each_topic_in_the_order_of_instance_ids() {
    let mut machine = CoordinatorMachine::default();
    run(&mut machine, "topics 1 orders:5 refunds:5");
    let mut consumers = [("a", None), ("b", Some("z")), ("c", Some("y"))].map(|(id, instance_id)| Consumer {
        assignor: Some(Assignor::Range),
        instance_id: instance_id.map(Into::into),
        ..Consumer::new(id, &["orders", "refunds"])
    });
    settle(&mut machine, &mut consumers);

    let numbers = consumers.map(|consumer| consumer.owned.iter().map(|it| it.partition).collect::<Vec<_>>());
    assert_eq!(numbers, [vec![4, 4], vec![2, 3, 2, 3], vec![0, 1, 0, 1]]);
}

#[test]
fn group_with_kafka_members_rejects_native_ones_until_it_is_empty() {
    let mut machine = CoordinatorMachine::default();
    let consumer = Consumer::new("a", &["orders"]);
    apply(&mut machine, &consumer.request(0)).unwrap();
    assert!(matches!(run(&mut machine, "join g n orders"), Reply::Rejected(_)));
    assert!(matches!(run(&mut machine, "report g a 1"), Reply::Rejected(_)));

    apply(&mut machine, &consumer.request(KafkaHeartbeat::LEAVE)).unwrap();
    assert!(matches!(run(&mut machine, "join g n orders"), Reply::Joined { .. }));
    assert_eq!(apply(&mut machine, &consumer.request(0)), Err(GroupError::GroupNotFound));
}

#[test]
fn no_two_kafka_consumers_hold_one_partition_and_every_history_converges() {
    for seed in 1..=40_u64 {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut below = |limit: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            usize::try_from(state >> 33).unwrap() % limit
        };
        let mut machine = CoordinatorMachine::default();
        run(&mut machine, "topics 1 orders:3 refunds:2");
        let mut consumers = ["a", "b", "c+/", "d"].map(|id| Consumer::new(id, &TOPICS));
        consumers[0].instance_id = Some("static".into());

        for step in 2..150 {
            let consumer = &mut consumers[below(4)];
            match below(20) {
                0..=8 => consumer.heartbeat(&mut machine, below(5) == 0),
                9..=13 => consumer.reconcile(),
                14 => {
                    consumer.topics = Consumer::new("", &TOPICS[below(3)..]).topics;
                    consumer.assignor = Some(Assignor::ALL[below(2)]);
                    consumer.must_report = true;
                }
                15 => {
                    let is_static = consumer.instance_id.is_some();
                    let epoch = if is_static { KafkaHeartbeat::LEAVE_FOR_A_WHILE } else { KafkaHeartbeat::LEAVE };
                    let _ = apply(&mut machine, &consumer.request(epoch));
                    consumer.restart(format!("member-{step}"));
                }
                16 => {
                    let member = to_native_id(&consumer.id).unwrap();
                    let found = machine.group(&GROUP).and_then(|group| group.members().get(&member));
                    let session_id = found.map_or(0, |member| member.session_id);
                    let expire = Command::Expire(Expire { group: GROUP, member, session_id });
                    machine.apply(ENTRY, &expire.encode(), &mut Vec::new());
                    consumer.restart(consumer.id.clone());
                }
                17 => drop(run(&mut machine, &format!("topics {step} {}:{}", TOPICS[below(3)], 1 + below(6)))),
                18 if below(4) == 0 => drop(run(&mut machine, &format!("topics {step} -visits"))),
                _ => machine = round_trip_checkpoint(&machine),
            }

            let mut held = BTreeSet::new();
            for consumer in &consumers {
                for partition in consumer.owned.union(&consumer.assigned) {
                    assert!(held.insert(*partition), "seed {seed}, step {step}: two members hold {partition}");
                }
            }
        }

        settle(&mut machine, &mut consumers);
        for (topic, info) in machine.topics() {
            let is_subscribed = consumers.iter().any(|consumer| consumer.topics.contains(&info.name));
            let owned = consumers.iter().flat_map(|consumer| &consumer.owned).filter(|it| it.topic == *topic).count();
            assert_eq!(owned, if is_subscribed { info.partitions as usize } else { 0 }, "seed {seed}");
        }
    }
}

#[test]
fn encoding_of_kafka_members_matches_golden_files() {
    let mut machine = CoordinatorMachine::default();
    run(&mut machine, "topics 1 orders:2");
    let consumer =
        Consumer { instance_id: Some("i".into()), assignor: Some(Assignor::Range), ..Consumer::new("a+", &TOPICS) };
    let join = KafkaHeartbeat {
        rack: Some("r1".into()),
        client_id: "app".into(),
        client_host: "/10.0.0.7".into(),
        session_timeout_ms: 45_000,
        rebalance_timeout_ms: Some(300_000),
        pattern: Some("ord.*".into()),
        matched: Some(["orders".parse().unwrap()].into()),
        ..consumer.request(KafkaHeartbeat::JOIN)
    };
    let classic_protocols = vec![("range".into(), OpaqueBytes("metadata".into()))];
    let classic_join =
        KafkaHeartbeat { classic_protocols, ..Consumer::new("b", &TOPICS).request(KafkaHeartbeat::JOIN) };
    let commands = [
        Command::KafkaHeartbeat(Box::new(join)),
        Command::KafkaHeartbeat(Box::new(classic_join)),
        Command::EnsureEmptyShareGroup(Delete { group: "jobs".parse().unwrap() }),
    ];

    let mut encoded = Vec::new();
    for raw in commands.iter().map(Command::encode) {
        let reply = machine.apply(ENTRY, &raw, &mut Vec::new());
        assert!(matches!(reply, Reply::KafkaHeartbeat(Ok(_)) | Reply::Done), "{reply:?}");
        encoded.push(raw.kind);
        encoded.extend_from_slice(&raw.body);
    }
    golden("machines/home-kafka-commands.hex", &encoded);
    golden("machines/home-checkpoint-v2-kafka.hex", &round_trip_checkpoint(&machine).checkpoint());
}
