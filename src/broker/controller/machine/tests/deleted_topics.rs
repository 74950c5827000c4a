//! Grace periods: any order of deletions, undeletions, purges and lost disks against a model, and their stored format.

use super::*;
use crate::transaction::machine::Marker;
use highwater_protocol::types::{ProducerId, TopicPartition, TransactionOutcome};
use highwater_raft::testing::golden;
use proptest::prelude::*;

const GRACE_MS: u64 = 10;

fn apply(machine: &mut ControllerMachine, command: &Command) -> bool {
    !matches!(machine.apply(AT, &command.encode(), &mut Vec::new()), Reply::Rejected(_))
}

fn machine_at(level: u32) -> ControllerMachine {
    let mut machine = ControllerMachine { feature_level: level, ..ControllerMachine::default() };
    assert!(apply(&mut machine, &bootstrap(&[1, 2, 3], 1)));
    machine
}

fn create(name: &str, id: u8, settings: &[(&str, &str)]) -> Command {
    Command::CreateTopic(CreateTopic {
        name: name.parse().unwrap(),
        id: TopicId([id; 16]),
        partitions: 2,
        replication_factor: 3,
        settings: settings.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect(),
        avoid: BTreeSet::new(),
        creator: None,
    })
}

fn delete(name: &str, time_ms: Option<u64>) -> Command {
    let topic = DeleteTopic { name: name.parse().unwrap(), id: None };
    Command::GracePeriod(GracePeriod::Delete { topic, default_ms: GRACE_MS, time_ms })
}

fn undelete(id: u8, name: &str, markers: usize) -> Command {
    Command::GracePeriod(GracePeriod::Undelete { id: TopicId([id; 16]), name: name.parse().unwrap(), markers })
}

fn purge(id: u8, cause: PurgeCause) -> Command {
    Command::GracePeriod(GracePeriod::Purge(vec![TopicId([id; 16])], cause))
}

fn defer_marker(id: u8) -> Command {
    let marker = Marker { producer: ProducerId(7), epoch: 1, number: 2, outcome: TransactionOutcome::Commit };
    let partitions = vec![TopicPartition { topic: TopicId([id; 16]), partition: 1 }];
    Command::GracePeriod(GracePeriod::DeferMarker(marker, partitions))
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: 64, ..Default::default() })]

    #[test]
    fn deleted_topic_keeps_its_raft_groups_without_a_name_or_load_until_it_is_purged(
        steps in prop::collection::vec((0..9_u8, prop::sample::select(vec!["a", "b", "c"]), 1..5_u8), 1..80),
    ) {
        let mut machine = machine_at(limits::UNDELETE_SINCE);
        let mut live = BTreeMap::<&str, u8>::new();
        let mut started = BTreeMap::<u8, Option<u64>>::new();
        let mut created = BTreeMap::<u8, Topic>::new();

        for (time_ms, (step, name, id)) in (0_u64..).zip(steps) {
            let command = match step {
                0 | 1 => {
                    if live.values().all(|other| *other != id) && !started.contains_key(&id) {
                        live.entry(name).or_insert(id);
                    }
                    create(name, id, &[("queue.workers", "")])
                }
                2 | 3 => {
                    let time = (step == 2).then_some(time_ms);
                    started.extend(live.remove(name).map(|id| (id, time)));
                    delete(name, time)
                }
                4 => {
                    if !live.contains_key(name) && started.remove(&id).is_some() {
                        live.insert(name, id);
                    }
                    undelete(id, name, 0)
                }
                5 => {
                    started.values_mut().for_each(|time| *time = time.or(Some(time_ms)));
                    Command::GracePeriod(GracePeriod::Start(time_ms))
                }
                6 => {
                    started.retain(|other, time| *other != id || time.is_none_or(|ms| time_ms < ms + GRACE_MS));
                    purge(id, PurgeCause::Expiry(time_ms))
                }
                7 => {
                    started.remove(&id);
                    purge(id, PurgeCause::DiskSpace(NodeId(1)))
                }
                _ => parse_command(&format!("register {} {time_ms}", id % 3 + 1)),
            };
            apply(&mut machine, &command);

            let metadata = machine.metadata();
            let names = metadata.topics.iter().map(|(name, topic)| (name.as_str(), topic.id.0[0]));
            prop_assert_eq!(&names.collect::<BTreeMap<_, _>>(), &live);
            let deleted = metadata.deleted.iter().map(|deletion| (deletion.topic.id.0[0], deletion.started_ms));
            prop_assert_eq!(&deleted.collect::<BTreeMap<_, _>>(), &started);
            prop_assert_eq!(metadata.is_recoverable(TopicId([id; 16])), started.contains_key(&id));
            prop_assert_eq!(metadata.groups.len(), 2 + 2 * (live.len() + started.len()));
            prop_assert!(machine.loads.values().all(|load| load.replicas as usize == 1 + 2 * live.len()));

            created.retain(|id, _| started.contains_key(id) || live.values().any(|other| other == id));
            for topic in metadata.topics.values() {
                prop_assert_eq!(&*created.entry(topic.id.0[0]).or_insert_with(|| topic.clone()), topic);
            }

            let mut repeated = checkpoint::read(&machine.checkpoint()).unwrap();
            apply(&mut repeated, &command);
            prop_assert_eq!(&repeated, &machine);
        }
    }
}

#[test]
fn grace_periods_are_unknown_below_their_feature_level() {
    let mut machine = machine_at(4);
    assert!(apply(&mut machine, &create("a", 1, &[])));
    assert!(!apply(&mut machine, &delete("a", None)));
    assert!(!apply(&mut machine, &create("b", 2, &[("delete.grace.ms", "0")])));
}

#[test]
fn undeletion_needs_every_deferred_marker_and_free_names_for_its_schedules() {
    let mut machine = machine_at(5);
    let schedule_of = |name: &'static str| TopicName::from_static(name).scheduled_records_topic().unwrap();
    for (command, is_accepted) in [
        (create("a", 1, &[]), true),
        (create(schedule_of("a").as_str(), 2, &[("queue.due", "mode=schedule dead=a")]), true),
        (create(schedule_of("b").as_str(), 3, &[]), true),
        (delete("a", None), true),
        (defer_marker(2), true),
        (defer_marker(2), true),
        (undelete(1, "c", 0), false),
        (undelete(2, "c", 1), false),
        (undelete(1, "b", 1), false),
        (undelete(1, &"c".repeat(249), 1), false),
        (undelete(1, "c", 1), true),
        (defer_marker(2), false),
    ] {
        assert_eq!(apply(&mut machine, &command), is_accepted, "{command:?}");
    }
    assert_eq!(machine.metadata.name_of(TopicId([2; 16])), Some(&schedule_of("c")));
}

#[test]
fn undeletion_is_checked_like_a_creation() {
    let mut machine = machine_at(5);
    let commands =
        [create("a", 1, &[("queue.q", "dead=b")]), delete("a", None), create("b", 2, &[("queue.q", "dead=a")])];
    assert!(commands.iter().all(|command| apply(&mut machine, command)));

    let check = |name, capacity| machine.precheck(&undelete(1, name, 0).encode(), |_| Some(capacity), |_| 5);
    assert!(matches!(check("a", 5), Some(Rejection::DeadLetterCycle { .. })));
    assert!(matches!(check("c", 4), Some(Rejection::InsufficientMemory { .. })));
    assert_eq!(check("c", 5), None);
}

#[test]
fn thousands_of_purged_topics_leave_a_small_checkpoint() {
    let mut machine = machine_at(5);
    let commands = [create("a", 1, &[]), delete("a", Some(1)), purge(1, PurgeCause::Capacity(NodeId(1)))];
    assert!(commands.iter().cycle().take(6_000).all(|command| apply(&mut machine, command)));
    assert!(machine.checkpoint().len() < 4_096);
}

#[test]
fn grace_period_commands_and_checkpoint_match_golden_files() {
    use PurgeCause::*;
    let mut commands = vec![create("a", 1, &[]), delete("a", Some(3)), undelete(1, "b", 0), delete("b", None)];
    commands.extend([Command::GracePeriod(GracePeriod::Start(5)), defer_marker(1)]);
    for cause in [Request, Expiry(99), DiskSpace(NodeId(1)), Capacity(NodeId(2)), NodeRemoval(NodeId(3))] {
        commands.extend([create("c", 2, &[]), delete("c", Some(7)), purge(2, cause)]);
    }

    let mut machine = machine_at(5);
    assert!(commands.iter().all(|command| apply(&mut machine, command)));
    let encoded = commands.iter().map(Command::encode).filter(|raw| raw.kind == GRACE_PERIOD);
    golden("machines/controller-grace-commands.hex", &encoded.flat_map(|raw| raw.body).collect::<Vec<_>>());
    golden("machines/controller-grace-checkpoint-v2.hex", &machine.checkpoint());
}
