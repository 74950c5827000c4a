//! Tests of the rules for work queues: feature levels, ids, filters, dead-letter cycles and added partitions.

use super::*;
use highwater_protocol::{
    limits,
    types::{QueueConfig, queue_added_in_version},
};

/// The controller's leader: it checks a command, raises the feature level if needed, and applies the command.
struct Leader {
    machine: ControllerMachine,
    /// The feature level of node 2's release.
    second_node_level: u32,
}

impl Leader {
    fn new(second_node_level: u32) -> Self {
        let mut machine = ControllerMachine::default();
        machine.apply(AT, &bootstrap(&[1, 2, 3], 1).encode(), &mut Vec::new());
        Self { machine, second_node_level }
    }

    /// Returns the command that creates the topic, or alters it if it exists. The value `-` removes a queue.
    fn command(&self, topic: &str, partitions: u32, queues: &[(impl AsRef<str>, &str)]) -> RawCommand {
        let name: TopicName = topic.parse().unwrap();
        let queues = queues.iter().map(|(group, text)| (format!("queue.{}", group.as_ref()), (*text).to_owned()));
        let avoid = BTreeSet::new();
        if self.machine.metadata.topics.contains_key(&name) {
            let settings = queues.map(|(name, text)| (name, Some(text).filter(|text| text != "-"))).collect();
            return Command::AlterTopic(AlterTopic { name, settings, partitions, avoid }).encode();
        }

        let id = TopicId(u128::from(self.machine.metadata.version).to_be_bytes());
        let settings = queues.collect();
        Command::CreateTopic(CreateTopic {
            name,
            id,
            partitions,
            replication_factor: 1,
            settings,
            avoid,
            creator: None,
        })
        .encode()
    }

    fn apply(&mut self, command: &RawCommand) -> Result<(), String> {
        self.machine.apply_command(command).map(drop).map_err(|rejection| rejection.to_string())
    }

    /// Applies a command without the checks, as a leader of an older release does.
    fn set_unchecked(&mut self, topic: &str, queues: &[(impl AsRef<str>, &str)]) -> Result<(), String> {
        self.apply(&Command::RaiseFeatureLevel(RaiseFeatureLevel { level: 2 }).encode())?;
        self.apply(&self.command(topic, 0, queues))
    }

    fn resize(&mut self, topic: &str, partitions: u32, queues: &[(impl AsRef<str>, &str)]) -> Result<(), String> {
        let command = self.command(topic, partitions, queues);
        let second_node_level = self.second_node_level;
        let level_of = |node| if node == NodeId(2) { second_node_level } else { limits::FEATURE_LEVEL };
        if let Some(rejection) = self.machine.precheck(&command, |_| None, level_of) {
            return Err(rejection.to_string());
        }
        if let Some(raise) = self.machine.feature_level_command_for(&command) {
            self.apply(&raise)?;
        }
        self.apply(&command)
    }

    fn set(&mut self, topic: &str, queues: &[(impl AsRef<str>, &str)]) -> Result<(), String> {
        self.resize(topic, 0, queues)
    }

    fn settings(&self, topic: &str) -> Settings {
        self.machine.metadata.topics[&topic.parse::<TopicName>().unwrap()].settings.clone()
    }

    fn ids(&self, topic: &str) -> Vec<u64> {
        self.settings(topic).queues().map(|(_, queue)| queue.id).collect()
    }
}

const NO_QUEUES: &[(&str, &str)] = &[];

fn numbered(numbers: std::ops::Range<usize>, text: &str) -> Vec<(String, &str)> {
    numbers.map(|n| (format!("q{n:04}"), text)).collect()
}

#[test]
fn setting_a_queue_raises_the_feature_level_only_as_far_as_its_options_need() {
    let mut leader = Leader::new(2);
    leader.set("jobs", &[("a", ""), ("b", "")]).unwrap();
    assert_eq!(leader.machine.feature_level(), 2);

    for text in ["timeout=1m", "priorities=off", "filter=a = 1"] {
        let error = leader.set("jobs", &[("a", text)]).unwrap_err();
        assert!(error.starts_with("node 2 has not reported support"), "{error}");
        assert!(leader.set_unchecked("jobs", &[("a", text)]).is_err(), "older replicas reject {text}");
    }

    leader.second_node_level = 3;
    leader.set("jobs", &[("b", "-")]).unwrap();
    assert_eq!(leader.machine.feature_level(), 2, "removing a queue keeps a downgrade possible");
    leader.set("jobs", &[("a", "attempts=2")]).unwrap();
    assert_eq!(leader.machine.feature_level(), 2, "so does an option that the older release knows");
    leader.set("jobs", &[("a", "timeout=1m")]).unwrap();
    assert_eq!(leader.machine.feature_level(), 3);

    leader.second_node_level = 0;
    leader.set("jobs", &[("a", "timeout=1m priorities=on filter=a IN ('x', 'y')")]).unwrap();
    let config = leader.settings("jobs").queue_config(&"a".parse().unwrap()).unwrap();
    assert_eq!((config.timeout_ms, config.has_priorities), (Some(60_000), true));
    assert_eq!(config.filter.as_deref(), Some("a IN ('x', 'y')"));
}

#[test]
fn below_feature_level_3_a_topic_has_the_queue_limit_and_ids_of_older_releases() {
    let mut leader = Leader::new(2);
    leader.set("jobs", &numbered(1..32, "id=7")).unwrap();
    leader.set("jobs", &numbered(0..1, "")).unwrap();
    let expected: Vec<u64> = [3 * 32].into_iter().chain(2 * 32..2 * 32 + 31).collect();
    assert_eq!(leader.ids("jobs"), expected);

    let error = leader.set("jobs", &numbered(32..33, "")).unwrap_err();
    assert!(error.starts_with("node 2 has not reported support"), "{error}");
    assert!(leader.set_unchecked("jobs", &numbered(32..33, "")).is_err());
    assert_eq!(leader.ids("jobs"), expected);
}

#[test]
fn topic_accepts_queues_up_to_the_limit_in_one_command_or_many_and_keeps_their_ids() {
    let mut leader = Leader::new(3);
    for n in (0..200).rev() {
        leader.set("jobs", &numbered(n..n + 1, "")).unwrap();
    }
    let first_ids = leader.ids("jobs");
    leader.set("jobs", &numbered(100..limits::QUEUES_PER_TOPIC_MAX, "attempts=2")).unwrap();

    let ids = leader.ids("jobs");
    assert_eq!(ids[..200], first_ids);
    assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), limits::QUEUES_PER_TOPIC_MAX);
    assert!(ids[200..].iter().all(|id| queue_added_in_version(*id) == leader.machine.metadata.version));
    assert!(leader.set("jobs", &[("one-more", "")]).is_err());

    let mut restored = ControllerMachine::default();
    restored.restore(&leader.machine.checkpoint()).unwrap();
    assert_eq!(restored, leader.machine);
}

#[test]
fn parsed_queues_follow_the_text_of_the_settings() {
    let mut leader = Leader::new(3);
    for (text, has_schedule) in [("mode=schedule", true), ("mode=any", false), ("mode=schedule", true), ("-", false)] {
        leader.set("jobs", &[("a", text)]).unwrap();
        let settings = leader.settings("jobs");
        let parsed = settings.get("queue.a").map(|text| text.parse::<QueueConfig>().unwrap());
        assert_eq!(settings.find_queue(&"a".parse().unwrap()), parsed.as_ref());
        assert_eq!(settings.queue_bytes(), settings.iter().map(|(name, text)| name.len() + text.len()).sum::<usize>());
        assert_eq!(settings.has_schedule(), has_schedule);
    }
}

#[test]
fn queue_with_a_malformed_filter_is_rejected_with_the_parsers_error() {
    let mut leader = Leader::new(3);
    for filter in ["region = ", "a = 1 attempts=3", &"(".repeat(100_000)] {
        let reason = filter.trim().parse::<highwater_protocol::filter::Filter>().unwrap_err();
        let error = leader.set("jobs", &[("ok", "filter=a = 1"), ("bad", &format!("filter={filter}"))]).unwrap_err();
        assert_eq!(error, format!("queue bad: {reason}"));
    }
    assert_eq!(leader.machine.feature_level(), 0);
}

#[test]
fn queue_definitions_that_would_not_fit_a_metadata_response_are_rejected() {
    let mut leader = Leader::new(3);
    let text = format!("filter=a = '{}'", "x".repeat(15_000));
    let error = leader.set("jobs", &numbered(0..60, &text)).unwrap_err();
    assert!(error.starts_with("the queue settings of the topic would take"), "{error}");

    let error = (0..30).find_map(|n| leader.set(&format!("jobs-{n}"), &numbered(0..50, &text)).err()).unwrap();
    assert!(error.starts_with("the queue settings of the cluster would take"), "{error}");
    leader.set("jobs-0", &numbered(0..1, "")).unwrap();
}

#[test]
fn cycle_of_dead_letter_topics_is_rejected_and_named() {
    let mut leader = Leader::new(2);
    let cycle = |result: Result<(), String>| result.unwrap_err().split_once("cycle: ").unwrap().1.to_owned();
    assert_eq!(cycle(leader.set("a", &[("w", "dead=a")])), "a (queue w) -> a");

    leader.set("a", &[("v", ""), ("w", "dead=b")]).unwrap();
    assert_eq!(cycle(leader.set("b", &[("x", "dead=a")])), "b (queue x) -> a (queue w) -> b");
    leader.set("b", &[("x", "dead=c"), ("y", "dead=c")]).unwrap();
    leader.set("c", &[("z", "")]).unwrap();
    assert_eq!(cycle(leader.set("c", &[("z", "dead=a")])), "c (queue z) -> a (queue w) -> b (queue x) -> c");
    assert_eq!(cycle(leader.set("a.v.dead", &[("dlq", "dead=a")])), "a.v.dead (queue dlq) -> a (queue v) -> a.v.dead");

    leader.set("a.later", &[("later", "mode=schedule dead=a")]).unwrap();
    assert_eq!(cycle(leader.set("a", &[("v", "dead=a.later")])), "a (queue v) -> a.later (queue later) -> a");

    // Two ways to the same topic are no cycle.
    leader.set("a", &[("v", "dead=c")]).unwrap();
}

#[test]
fn existing_dead_letter_cycle_blocks_neither_other_changes_nor_its_removal() {
    let mut leader = Leader::new(3);
    leader.set_unchecked("a", &[("w", "dead=b"), ("self", "dead=a")]).unwrap();
    leader.set_unchecked("b", &[("x", "dead=a")]).unwrap();

    leader.resize("a", 5, &[("w", "dead=b attempts=2"), ("other", "")]).unwrap();
    leader.set("c", &[("w", "dead=a")]).unwrap();
    assert!(leader.set("a", &[("second", "dead=b")]).is_err());
    leader.set("a", &[("w", "-")]).unwrap();
    leader.set("a", &[("self", "")]).unwrap();
}

#[test]
fn partitions_cannot_be_added_while_a_queue_keeps_an_order() {
    for mode in ["mode=keyed", "mode=exclusive", "mode=failover"] {
        let mut leader = Leader::new(2);
        leader.resize("jobs", 2, &[("a", ""), ("w", mode)]).unwrap();
        leader.resize("jobs.later", 1, &[("later", "mode=schedule dead=jobs")]).unwrap();
        let error = leader.resize("jobs", 3, NO_QUEUES).unwrap_err();
        assert!(error.starts_with("cannot add partitions to topic jobs:") && error.contains("queue w"), "{error}");
        leader.resize("jobs", 2, NO_QUEUES).unwrap();

        leader.resize("jobs.later", 2, NO_QUEUES).unwrap();
        assert!(leader.resize("jobs.later", 3, NO_QUEUES).is_err());

        leader.set("jobs", &[("w", "mode=any")]).unwrap();
        assert!(leader.resize("jobs", 3, &[("w", mode)]).is_err());
        assert!(leader.resize("jobs", 3, &[("new", mode)]).is_err());
        leader.resize("jobs", 3, NO_QUEUES).unwrap();
        leader.set("jobs", &[("w", mode)]).unwrap();
    }
}

#[test]
fn schedule_rejects_new_options_that_would_lose_its_records() {
    let mut leader = Leader::new(3);
    leader.set("t.later", &[("schedule", "mode=schedule dead=t")]).unwrap();
    for (text, option) in [
        ("mode=schedule dead=t ttl=2s", "ttl"),
        ("mode=schedule dead=t filter=a = 1", "filter"),
        ("mode=any dead=t", "mode"),
        ("", "mode"),
    ] {
        let error = leader.set("t.later", &[("schedule", text)]).unwrap_err();
        assert!(error.starts_with(&format!("cannot set {option} on queue schedule,")), "{error}");
    }
    assert!(leader.set("u.later", &[("schedule", "mode=schedule dead=u ttl=2s")]).is_err());

    leader.set_unchecked("t.later", &[("schedule", "mode=schedule dead=t ttl=2s")]).unwrap();
    leader.set("t.later", &[("schedule", "mode=schedule dead=t ttl=2s attempts=2"), ("audit", "ttl=1h")]).unwrap();
    assert!(leader.set("t.later", &[("schedule", "mode=schedule dead=t ttl=3s")]).is_err());
    leader.set("t.later", &[("schedule", "mode=schedule dead=t")]).unwrap();
}
