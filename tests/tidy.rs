//! Checks the module layers (`docs/internals/architecture.md`) and the purity of state machines, by the paths in the
//! source.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

#[path = "tidy/source.rs"]
mod source;

use source::{Source, read_sources};

/// Modules of the root crate, lowest first, and which of the others each may use.
const LAYERS: &[(&str, &str)] = &[
    ("types clock", ""),
    ("advice", "types"),
    ("limits", "types"),
    ("batch metrics tls", "types clock advice limits"),
    ("sasl", "types"),
    ("filter", "types clock advice limits batch"),
    // A cluster's name must fit into certificates.
    ("config", "types clock advice limits tls"),
    ("runtime", "types clock advice limits batch filter config metrics tls"),
    ("api", "types clock advice limits batch filter"),
    ("wire", "types clock advice limits batch filter tls api"),
    // Other modules name its types by their paths at the root: `crate::Error`.
    ("error", "types advice batch filter tls api"),
    ("transaction", "types limits"),
    ("replica", "types clock advice limits batch filter config metrics runtime"),
    (
        "controller consumer_group",
        "types clock advice limits batch filter config metrics runtime api replica transaction",
    ),
    ("health", "types clock limits runtime api controller"),
    // A queue is part of its partition's state machine and actor, and forwards records to other partitions.
    ("partition", "types clock advice limits batch filter config metrics runtime api replica queue transaction"),
    ("queue", "types clock advice limits batch filter config metrics runtime api replica controller partition"),
    (
        "peer",
        "types clock advice limits batch filter config metrics runtime api replica controller partition \
         consumer_group queue",
    ),
    (
        "auth quota",
        "types clock advice limits batch filter config metrics runtime api replica controller partition \
         consumer_group queue peer sasl",
    ),
    (
        "broker",
        "types clock advice limits batch filter config metrics runtime api replica controller partition \
         consumer_group queue health peer auth quota transaction",
    ),
    (
        "session",
        "types clock advice limits batch filter config metrics runtime api replica controller partition \
         consumer_group queue peer auth quota broker",
    ),
    ("client", "error sasl types clock advice limits batch filter tls api wire"),
    ("routing", "types limits runtime api wire auth client"),
    // A gateway reaches partitions, consumer groups and the controller only through broker and session.
    (
        "gateway",
        "error types sasl clock advice limits batch filter config metrics tls runtime api wire auth quota broker \
         session client routing",
    ),
    (
        "node",
        "types clock advice limits batch filter config metrics tls runtime api wire replica controller partition \
         consumer_group queue health peer auth quota broker session gateway client routing",
    ),
    // In-process clients connect to the nodes that are embedded in the program.
    ("embed", "error types clock advice limits batch filter api wire client node config tls"),
    // The command line loads its trusted CA from a file.
    ("cli", "types clock advice limits batch filter tls client chaos"),
    // Chaos tests find and start clusters as the command line does.
    ("chaos", "types clock advice limits batch filter config tls api wire client cli"),
];
/// Subcommands that start nodes or create their files.
const CLI_MODULES_USING_NODE: &[&str] = &["serve", "dev", "cert", "config", "doctor"];
/// Modules that may use highwater-raft.
const MODULES_USING_RAFT: &[&str] =
    &["advice", "replica", "controller", "partition", "queue", "consumer_group", "peer", "routing", "node", "testing"];
/// Items of highwater-raft that every layer may use: the clock and environment abstractions, and the ids.
const RAFT_ITEMS_FOR_ALL_LAYERS: &[&str] =
    &["clock", "env", "observe", "signatures_by_inner", "NodeId", "GroupId", "ReplicaId", "BootId", "DirectoryId"];
/// Items of highwater-raft that state machines may use.
const RAFT_ITEMS_FOR_MACHINES: &[&str] = &["machine", "NodeId", "GroupId", "ReplicaId", "DirectoryId", "Payload"];
/// Modules whose state machines are replicated: even the identifier `now` is forbidden there.
const REPLICATED_MODULES: &[&str] = &["controller", "partition", "queue", "consumer_group", "transaction"];

/// Identifiers that no state machine may use.
const IMPURE_NAMES: &str = "SystemTime Env rand random random_u64 random_below random_bytes now_ms actix \
                      HashMap HashSet spawn sleep async tracing";

#[test]
fn source_code_obeys_the_module_layering_rules_and_keeps_state_machines_pure() {
    let all = ["src", "raft/src", "chaos/src"].into_iter().flat_map(read_sources);
    let found: Vec<_> = all.flat_map(|source| violations(&source)).collect();
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

fn violations(Source { file, paths }: &Source) -> Vec<String> {
    let check_path = |(line, path): &(usize, Vec<String>)| {
        let path: Vec<_> = path.iter().map(String::as_str).collect();
        let rule = check_layering(file, &path)
            .or_else(|| check_restricted_paths(file, &path))
            .or_else(|| check_purity(file, &path))?;
        Some(format!("{file}:{line}: `{}`: {rule}", path.join("::")))
    };
    paths.iter().filter_map(check_path).collect()
}

fn contains_word(list: &str, name: &str) -> bool {
    list.split_whitespace().any(|listed| listed == name)
}

/// Module of the root crate that a file belongs to, and its submodule: `cli` and `dev` for `src/cli/dev.rs`.
fn module_of(file: &str) -> Option<(&str, &str)> {
    let mut names = file.strip_prefix("src/")?.trim_end_matches(".rs").split('/');
    Some((names.next()?, names.next().unwrap_or_default()))
}

fn check_layering(file: &str, path: &[&str]) -> Option<&'static str> {
    let (own_module, submodule) =
        module_of(file).filter(|(own_module, _)| !contains_word("lib main released testing", own_module))?;
    let layer = |module: &str| LAYERS.iter().find(|(modules, _)| contains_word(modules, module));
    let Some((_, allowed)) = layer(own_module) else { return Some("module is missing from LAYERS") };

    let starts_nodes = own_module == "cli" && CLI_MODULES_USING_NODE.contains(&submodule);
    let is_allowed = match *path {
        ["crate", "node" | "config", ..] if starts_nodes => true,
        // `dev` serves the console itself, so that it outlives every node.
        ["crate", "gateway", "console", ..] if starts_nodes && submodule == "dev" => true,
        ["crate", "auth", "AUDIT_TARGET"] => true,
        // `doctor` compares a machine with what a node requests of it.
        ["crate", "quota" | "wire", ..] if starts_nodes && submodule == "doctor" => true,
        ["crate", "embed", ..] if ["src/cli/bench/routing.rs", "src/cli/bench/acls.rs"].contains(&file) => true,
        ["crate", used, ..] => {
            used == own_module || contains_word(allowed, used) || (layer(used).is_none() && used != "testing")
        }
        ["highwater_raft", used, ..] => {
            starts_nodes || MODULES_USING_RAFT.contains(&own_module) || RAFT_ITEMS_FOR_ALL_LAYERS.contains(&used)
        }
        _ => true,
    };
    (!is_allowed).then_some("a module may only depend on lower layers")
}

fn check_restricted_paths(file: &str, path: &[&str]) -> Option<&'static str> {
    let is_within = |locations: &str| locations.split(' ').any(|location| file.contains(location));
    match *path {
        ["openraft" | "openraft_rt" | "openraft_rt_tokio", ..] if !is_within("raft/src/openraft raft/src/lib.rs") => {
            Some("openraft may only be used in raft/src/openraft")
        }
        ["kafka_wire" | "kafka_wire_core", ..] if !is_within("src/gateway/kafka") => {
            Some("the Kafka codec may only be used in src/gateway/kafka")
        }
        [.., "Instant", "now"] if !is_within("src/clock.rs raft/src/env.rs /testing/ /fuzz/ chaos/") => {
            Some("use clock::now(), which the simulator advances on every call")
        }
        ["crate", "chaos", "checker" | "history", ..] => None,
        ["crate" | "highwater" | "highwater_raft", _, ..] if is_within("src/chaos/checker src/chaos/history") => {
            Some("the checker may depend only on histories, not on the broker or injected bugs")
        }
        _ => None,
    }
}

fn check_purity(file: &str, path: &[&str]) -> Option<&'static str> {
    let (own_module, _) = module_of(file).filter(|(_, submodule)| *submodule == "machine")?;
    let replicated = REPLICATED_MODULES.contains(&own_module);
    let is_pure = match *path {
        _ if path
            .iter()
            .any(|name| contains_word(IMPURE_NAMES, name) || (replicated && contains_word("now Instant", name))) =>
        {
            false
        }
        ["crate", used, submodule, ..] if replicated && used == own_module => {
            !contains_word("actor leader follower observe", submodule)
        }
        ["crate", "partition" | "queue", "machine", ..] if contains_word("partition queue", own_module) => true,
        ["crate", "transaction", "machine", ..] => true,
        ["crate", used, ..] if replicated => {
            used == own_module || contains_word("types limits batch filter advice", used)
        }
        ["highwater_raft", used, ..] => RAFT_ITEMS_FOR_MACHINES.contains(&used),
        ["tokio", "time", "Instant" | "Duration", ..] => !replicated,
        ["tokio", ..] | ["std", "fs" | "net" | "thread", ..] => false,
        _ => true,
    };
    (!is_pure).then_some("a state machine must be a pure function of its inputs; pass time and randomness as arguments")
}

#[test]
fn architecture_lint_detects_forbidden_imports_and_impure_state_machines() {
    let violations_in = |file: &str, text: &str| violations(&Source::new(file, text));
    let bad = [
        ("src/batch/mod.rs", "use crate::wire;"),
        ("src/batch/mod.rs", "fn f() { crate::node::x() }"),
        ("src/client/a.rs", "use crate::{\n    types::X,\n    session::{self, Y},\n};"),
        ("src/gateway/native.rs", "use crate::partition::Handle;"),
        ("src/cli/topic.rs", "use crate::node::Node;"),
        ("src/newcomer.rs", "fn f() {}"),
        ("src/session/x.rs", "use highwater_raft::{env::Env, group::Group};"),
        ("raft/src/group.rs", "use openraft::Raft;"),
        ("raft/src/group.rs", "fn f(_: ::openraft::Raft) {}"),
        ("raft/src/group.rs", "use {bytes::Bytes, openraft::Raft};"),
        ("src/lib.rs", "use openraft as o;"),
        ("src/client/pool.rs", "fn f() -> Instant { tokio::time::Instant::now() }"),
        ("src/session/x.rs", "use kafka_wire::Frame;"),
        ("src/partition/machine.rs", "fn f(now: u64) {}"),
        ("src/partition/machine/a.rs", "use crate::runtime::Turn;"),
        ("src/partition/machine/a.rs", "use crate::partition::leader::LeaderActor;"),
        ("src/consumer_group/machine.rs", "use highwater_raft::env::Env;"),
        ("src/session/machine.rs", "let t = std::time::Instant::now();"),
        ("src/session/machine.rs", "use tokio::{sync::Notify, time::Instant};"),
        ("src/partition/machine.rs", "use tokio::time::Instant;"),
        ("src/controller/machine.rs", "use std::collections::HashMap;"),
        ("src/chaos/checker/order.rs", "use highwater::types::Position;"),
        ("src/chaos/history/fact.rs", "fn f(_: highwater_raft::GroupId) {}"),
        ("src/chaos/checker/mod.rs", "use crate::chaos::{history::Event, real::Report};"),
    ];
    for (path, text) in bad {
        assert!(!violations_in(path, text).is_empty(), "{path}: {text}");
    }

    let good = [
        (
            "src/batch/mod.rs",
            "// use crate::wire;\nconst X: &str = \"crate::wire\"; const Y: char = '\"'; const Z: &str = r#\"crate::node::\"#;",
        ),
        ("src/batch/mod.rs", "#[cfg(test)]\nmod tests { use crate::wire; fn f() { {} } }\nuse crate::limits;"),
        ("src/batch/tests.rs", "use crate::wire;"),
        ("src/batch/mod.rs", "fn f<'a>(x: &'a str) -> crate::types::X<'a> {}"),
        ("src/cli/dev/mod.rs", "use crate::node::Node;"),
        ("src/runtime/mod.rs", "pub use highwater_raft::env::Env;"),
        ("raft/src/group.rs", "use crate::openraft::Adapter;"),
        ("raft/src/group.rs", "use crate::{\n    log::{self, Log},\n    openraft::{Adapter, store::Store},\n};"),
        ("raft/src/openraft/store.rs", "use openraft::Raft;"),
        (
            "src/session/machine.rs",
            "use tokio::time::Instant; use crate::api::Fetch; fn step(&mut self, now: Instant) {}",
        ),
        (
            "src/partition/machine.rs",
            "use crate::{batch::Batch, partition::spec::Spec}; use highwater_raft::machine::Machine; // now",
        ),
        ("src/advice/raft.rs", "use highwater_raft::{log, transport::quic};"),
        (
            "src/chaos/checker/order.rs",
            "use crate::chaos::history::{Event, Value}; // highwater::types\nuse super::Rising;",
        ),
    ];
    for (path, text) in good {
        assert_eq!(violations_in(path, text), [""; 0], "{path}: {text}");
    }
}

#[test]
fn files_of_the_raft_log_module_have_no_import_cycles() {
    let name = |source: &Source| source.file.strip_prefix("raft/src/log/").unwrap().trim_end_matches(".rs").to_owned();
    let (index, mut remaining): (Vec<_>, Vec<_>) =
        read_sources("raft/src/log").into_iter().partition(|it| name(it) == "mod");
    // `super::Group` means the file that `mod.rs` exports it from.
    let exports = || index[0].paths.iter().map(|(_, path)| path).filter(|path| path.len() == 2);
    let imports = |source: &Source, file: &str| {
        let mut used = source.paths.iter().filter(|(_, path)| path[0] == "super").filter_map(|(_, path)| path.get(1));
        used.any(|used| used == file || exports().any(|path| path[0] == file && path[1] == *used))
    };

    while let Some(leaf) =
        remaining.iter().position(|source| !remaining.iter().any(|other| imports(source, &name(other))))
    {
        remaining.remove(leaf);
    }
    assert_eq!(
        remaining.iter().map(name).collect::<Vec<_>>(),
        [""; 0],
        "these files are in an import cycle, or import from one"
    );
}
