//! Checks, by the paths in the source, the rules of the architecture that crate boundaries cannot express: the purity
//! of state machines, and which code may use certain libraries and modules.

mod source;

use source::{Source, read_sources};

/// Modules of the broker that gateways reach only through `Broker` and sessions.
const BROKER_INTERNALS: &str = "compaction consumer_group controller health partition peer queue replica transaction";
/// Items of highwater-raft that state machines may use.
const RAFT_ITEMS_FOR_MACHINES: &[&str] = &["machine", "NodeId", "GroupId", "ReplicaId", "DirectoryId", "Payload"];
/// Modules whose state machines are replicated: even the identifier `now` is forbidden there.
const REPLICATED_MODULES: &[&str] = &["controller", "partition", "queue", "consumer_group", "transaction"];

/// Identifiers that no state machine may use.
const IMPURE_NAMES: &str = "SystemTime Env rand random random_u64 random_below random_bytes now_ms actix \
                      HashMap HashSet spawn sleep async tracing";

#[test]
fn source_code_avoids_restricted_paths_and_keeps_state_machines_pure() {
    let all = ["src", "raft/src", "chaos/src", "chaos/checker", "chaos/harness"].into_iter().flat_map(read_sources);
    let found: Vec<_> = all.flat_map(|source| violations(&source)).collect();
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

fn violations(Source { file, paths }: &Source) -> Vec<String> {
    let check_path = |(line, path): &(usize, Vec<String>)| {
        let path: Vec<_> = path.iter().map(String::as_str).collect();
        let rule = check_restricted_paths(file, &path).or_else(|| check_purity(file, &path))?;
        Some(format!("{file}:{line}: `{}`: {rule}", path.join("::")))
    };
    paths.iter().filter_map(check_path).collect()
}

fn contains_word(list: &str, name: &str) -> bool {
    list.split_whitespace().any(|listed| listed == name)
}

/// Module of the broker that a file belongs to, and its submodule: `queue` and `leases` for
/// `src/broker/queue/leases.rs`.
fn broker_module_of(file: &str) -> Option<(&str, &str)> {
    let mut names = file.strip_prefix("src/broker/")?.trim_end_matches(".rs").split('/');
    Some((names.next()?, names.next().unwrap_or_default()))
}

fn check_restricted_paths(file: &str, path: &[&str]) -> Option<&'static str> {
    let is_within = |locations: &str| locations.split(' ').any(|location| file.contains(location));
    match *path {
        ["openraft" | "openraft_rt" | "openraft_rt_tokio", ..] if !is_within("raft/src/openraft raft/src/lib.rs") => {
            Some("openraft may only be used in raft/src/openraft")
        }
        ["kafka_wire" | "kafka_wire_core", ..]
            if !is_within("src/gateway/kafka src/mirror/source/kafka chaos/src/scripted_kafka.rs") =>
        {
            Some("the Kafka codec may only be used in src/gateway/kafka, and by mirrors of Kafka")
        }
        ["rustix" | "libc", .., "fsync" | "fdatasync"] => {
            Some("use File::sync_all or File::sync_data, which flush the drive's cache on macOS too (F_FULLFSYNC)")
        }
        [.., "Instant", "now"]
            if !is_within("src/protocol/clock.rs raft/src/clock.rs raft/src/env.rs /testing/ /fuzz/ chaos/") =>
        {
            Some("use clock::now(), which the simulator advances on every call")
        }
        ["highwater_broker", used, ..] if is_within("src/gateway/") && contains_word(BROKER_INTERNALS, used) => {
            Some("a gateway reaches the Raft groups only through `Broker` and sessions")
        }
        _ => None,
    }
}

fn check_purity(file: &str, path: &[&str]) -> Option<&'static str> {
    let (own_module, _) = broker_module_of(file).filter(|(_, submodule)| *submodule == "machine")?;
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
        ["crate", used, ..] if replicated => used == own_module,
        ["highwater_protocol", used, ..] if replicated => contains_word("types limits batch filter advice", used),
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
        ("src/gateway/native.rs", "use highwater_broker::{\n    Broker,\n    partition::{self, Handle},\n};"),
        ("raft/src/group.rs", "use openraft::Raft;"),
        ("raft/src/group.rs", "fn f(_: ::openraft::Raft) {}"),
        ("raft/src/group.rs", "use {bytes::Bytes, openraft::Raft};"),
        ("src/lib.rs", "use openraft as o;"),
        ("raft/src/disk/real.rs", "fn f(file: &File) { rustix::fs::fdatasync(file); }"),
        ("src/client/pool.rs", "fn f() -> Instant { tokio::time::Instant::now() }"),
        ("src/broker/session/x.rs", "use kafka_wire::Frame;"),
        ("src/broker/partition/machine.rs", "fn f(now: u64) {}"),
        ("src/broker/partition/machine/a.rs", "use crate::runtime::Turn;"),
        ("src/broker/partition/machine/a.rs", "use crate::partition::leader::LeaderActor;"),
        ("src/broker/partition/machine/a.rs", "use highwater_protocol::api::Fetch;"),
        ("src/broker/consumer_group/machine.rs", "use highwater_raft::env::Env;"),
        ("src/broker/session/machine.rs", "let t = std::time::Instant::now();"),
        ("src/broker/session/machine.rs", "use tokio::{sync::Notify, time::Instant};"),
        ("src/broker/partition/machine.rs", "use tokio::time::Instant;"),
        ("src/broker/controller/machine.rs", "use std::collections::HashMap;"),
    ];
    for (path, text) in bad {
        assert!(!violations_in(path, text).is_empty(), "{path}: {text}");
    }

    let good = [
        (
            "src/lib.rs",
            "// use openraft::Raft;\nconst X: &str = \"openraft\"; const Y: char = '\"'; const Z: &str = r#\"openraft::\"#;",
        ),
        ("src/lib.rs", "#[cfg(test)]\nmod tests { use openraft::Raft; fn f() { {} } }\nuse crate::limits;"),
        ("src/exports/tests.rs", "use openraft::Raft;"),
        ("src/gateway/native.rs", "use highwater_broker::{Broker, session::Session};"),
        ("raft/src/group.rs", "use crate::openraft::Adapter;"),
        ("raft/src/group.rs", "use crate::{\n    log::{self, Log},\n    openraft::{Adapter, store::Store},\n};"),
        ("raft/src/openraft/store.rs", "use openraft::Raft;"),
        (
            "src/broker/session/machine.rs",
            "use tokio::time::Instant; use highwater_protocol::api::Fetch; fn step(&mut self, now: Instant) {}",
        ),
        (
            "src/broker/partition/machine.rs",
            "use {crate::partition::Spec, highwater_protocol::batch::Batch, highwater_raft::machine::Machine}; // now",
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
