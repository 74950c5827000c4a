//! Harness for scripted tests of the controller's state machine: a script of commands yields a transcript of replies
//! and metadata. After each command the state is written to a checkpoint and restored from it.

use super::*;
use highwater_protocol::types::{NodeId, TopicId, TopicName};
use highwater_raft::DirectoryId;
use std::{collections::BTreeSet, fmt::Write};

macro_rules! check {
    ($script:literal, @$out:literal) => {
        insta::assert_snapshot!(run_script($script), @$out)
    };
}

mod deleted_topics;
mod group_settings;
mod moves;
mod properties;
mod queues;
mod scenarios;
mod security;

pub(super) const AT: EntryContext = EntryContext { index: 1, term: 1, stamp_ms: 0 };

fn numeric_option<T: std::str::FromStr + Default>(words: &[&str], name: &str) -> T {
    words.iter().find_map(|word| word.strip_prefix(name)?.parse().ok()).unwrap_or_default()
}

/// Returns the topic settings among `words`: the `NAME=VALUE` pairs whose name is longer than those of the options,
/// such as `avoid`.
fn settings<'a>(words: &'a [&'a str]) -> impl Iterator<Item = (String, &'a str)> {
    let pairs = words.iter().filter_map(|word| word.split_once('='));
    pairs.filter(|(name, _)| name.len() > 5).map(|(name, value)| (name.to_owned(), value))
}

pub(super) fn bootstrap(nodes: &[u32], coordinators: u64) -> Command {
    let seed = |node: &u32| Seed { node: NodeId(*node), directory: None, addresses: Addresses::default() };
    Command::Bootstrap(Bootstrap {
        cluster_id: 0x1234_5678_9abc,
        seeds: nodes.iter().map(seed).collect(),
        coordinators,
    })
}

/// Parses a script line: `bootstrap NODE,NODE… COORDINATORS`, `register NODE DIRECTORY`,
/// `create NAME id=N p=N r=N avoid=N SETTING=VALUE…`, `alter NAME p=N SETTING=VALUE|SETTING=default…`, `delete NAME`,
/// `faulty GROUP REPLICA`, `caught-up GROUP REPLICA`, `swapped GROUP REPLICA,REPLICA…`, `block NODE`.
fn parse_command(line: &str) -> Command {
    let words: Vec<_> = line.split_whitespace().collect();
    let list = |word: &str| word.split(',').map(|n| n.parse().unwrap()).collect::<Vec<u64>>();
    let id = |i: usize| words[i].parse::<u64>().unwrap();
    let node = |i: usize| NodeId(words[i].parse().unwrap());
    let name = || words[1].parse().unwrap();
    let avoid = || match numeric_option(&words, "avoid=") {
        0 => BTreeSet::new(),
        node => BTreeSet::from([NodeId(node)]),
    };

    match words[0] {
        "bootstrap" => {
            let nodes: Vec<_> = words[1].split(',').map(|n| n.parse().unwrap()).collect();
            bootstrap(&nodes, id(2))
        }
        "register" => {
            let addresses = Addresses { native: format!("n{}:7420", words[1]), ..Addresses::default() };
            Command::RegisterNode(RegisterNode { node: node(1), directory: DirectoryId(id(2)), addresses })
        }
        "create" => Command::CreateTopic(CreateTopic {
            name: name(),
            id: TopicId([numeric_option(&words, "id="); 16]),
            partitions: numeric_option(&words, "p="),
            replication_factor: numeric_option(&words, "r="),
            settings: settings(&words).map(|(name, value)| (name, value.to_owned())).collect(),
            avoid: avoid(),
            creator: None,
        }),
        "alter" => Command::AlterTopic(AlterTopic {
            name: name(),
            settings: settings(&words).map(|(n, v)| (n, (v != "default").then(|| v.to_owned()))).collect(),
            partitions: numeric_option(&words, "p="),
            avoid: avoid(),
        }),
        "delete" => Command::DeleteTopic(DeleteTopic {
            name: name(),
            id: Some(TopicId([numeric_option(&words, "id="); 16])).filter(|id| *id != TopicId::default()),
        }),
        "faulty" => Command::ReplicaFaulty(ReplicaFaulty { group: GroupId(id(1)), replica: ReplicaId(id(2)) }),
        "caught-up" => Command::ReplicaCaughtUp(ReplicaCaughtUp { group: GroupId(id(1)), replica: ReplicaId(id(2)) }),
        "swapped" => {
            let voters = list(words[2]).into_iter().map(ReplicaId).collect();
            Command::VotersChanged(VotersChanged { group: GroupId(id(1)), voters })
        }
        "block" => Command::AllocateProducerIds(AllocateProducerIds { node: node(1) }),
        other => panic!("unknown command: {other}"),
    }
}

/// Runs a script and returns its transcript. A line is a command in the syntax of `parse_command`; `quiet COMMAND`
/// prints nothing; `version`, `nodes`, `topics`, `group N` and `hosted NODE` show state.
fn run_script(script: &str) -> String {
    let mut machine = ControllerMachine::default();
    let mut out = String::new();
    for line in script.lines().map(str::trim).filter(|line| !line.is_empty()) {
        if let Some(shown) = format_state(&machine, line) {
            out.push_str(&shown);
            continue;
        }

        let quiet = line.strip_prefix("quiet ");
        let reply = machine.apply(AT, &parse_command(quiet.unwrap_or(line)).encode(), &mut Vec::new());
        if quiet.is_none() {
            writeln!(out, "{line}: {}", format_reply(reply)).unwrap();
        }
        machine = round_trip_checkpoint(&machine);
    }
    out
}

fn format_reply(reply: Reply) -> String {
    match reply {
        Reply::Rejected(refusal) => format!("rejected: {refusal}"),
        Reply::TopicCreated { partitions, replication_factor, .. } => {
            format!("{partitions} partitions of {replication_factor}")
        }
        other => format!("{other:?}"),
    }
}

fn format_state(machine: &ControllerMachine, line: &str) -> Option<String> {
    let metadata = machine.metadata();
    let (query, argument) = line.split_once(' ').unwrap_or((line, ""));
    let mut out = String::new();

    match query {
        "version" => writeln!(out, "  version {}", metadata.version).unwrap(),
        "nodes" => {
            for (id, node) in &metadata.nodes {
                let directory = node.directory.map_or("unknown".into(), |d| d.to_string());
                writeln!(out, "  node {id} directory {directory} native {:?}", node.addresses.native).unwrap();
            }
        }
        "topics" => {
            for (name, topic) in &metadata.topics {
                let groups: Vec<_> = topic.partitions.iter().map(|g| g.to_string()).collect();
                let settings: Vec<_> = topic.settings.iter().map(|(n, v)| format!("{n}={v}")).collect();
                let line = format!("  {name} groups {} {}", groups.join(" "), settings.join(" "));
                writeln!(out, "{}", line.trim_end()).unwrap();
            }
        }
        "group" => match metadata.groups.get(&GroupId(argument.parse().unwrap())) {
            Some(group) => {
                let replica = |r: &Replica| format!("{} {:?} on {}", r.id, r.state, r.node);
                let replicas: Vec<_> = group.replicas.iter().map(replica).collect();
                let offline = if group.is_offline() { " OFFLINE" } else { "" };
                writeln!(out, "  {argument}: {}{offline}", replicas.join(", ")).unwrap();
            }
            None => writeln!(out, "  {argument}: not found").unwrap(),
        },
        "hosted" => {
            let hosted: Vec<_> = metadata
                .hosted_by(NodeId(argument.parse().unwrap()))
                .map(|(g, _, r)| format!("{g}/{}", r.id))
                .collect();
            writeln!(out, "  {argument} hosts {}", hosted.join(" ")).unwrap();
        }
        _ => return None,
    }
    Some(out)
}

pub(super) fn round_trip_checkpoint(machine: &ControllerMachine) -> ControllerMachine {
    let mut other = ControllerMachine::default();
    other.restore(&machine.checkpoint()).unwrap();
    assert_eq!(&other, machine);
    assert_eq!(other.checkpoint(), machine.checkpoint());
    other
}

/// A checkpoint that decodes is still rejected if one of its counters is so high that it would overflow later.
#[test]
fn controller_rejects_the_later_of_two_changes_that_cross_the_compaction_lags() {
    let is_rejected = |level, prefix: &str| {
        let mut machine = ControllerMachine::default();
        let mut apply = |command: Command| machine.apply(AT, &command.encode(), &mut Vec::new());
        apply(bootstrap(&[1], 1));
        apply(Command::RaiseFeatureLevel(super::RaiseFeatureLevel { level }));
        apply(parse_command("create orders id=1 p=1 r=1"));

        let mut alter = |setting: &str| apply(parse_command(&format!("alter orders {prefix}{setting}")));
        assert_eq!(alter("max.compaction.lag.ms=10"), Reply::TopicAltered);
        matches!(alter("min.compaction.lag.ms=11"), Reply::Rejected(_))
    };

    assert!(is_rejected(3, ""));
    assert!(is_rejected(3, "kafka."));
    assert!(!is_rejected(2, "kafka."), "replicas of the previous release accept it");
}

#[test]
fn controller_rejects_checkpoint_with_out_of_range_counter() {
    let counters: [fn(&mut ControllerMachine); 4] = [
        |machine| machine.next_group = u64::MAX,
        |machine| machine.next_replica = u64::MAX,
        |machine| machine.next_producer_block = u64::MAX,
        |machine| Arc::make_mut(&mut machine.metadata).version = u64::MAX,
    ];

    for change in counters {
        let mut machine = ControllerMachine::default();
        change(&mut machine);
        let error = ControllerMachine::default().restore(&machine.checkpoint()).unwrap_err().to_string();
        assert!(error.contains("a counter is out of range"), "{error}");
    }
}
