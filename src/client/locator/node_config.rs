//! What a client needs from a node's config: the listeners, the seeds and the CA.
//!
//! Only these keys are read, so the `client` feature suffices, and the config of a later release remains usable. Tests
//! compare the defaults and the treatment of variables with those of `config`.

use super::{ClusterFile, ClusterNode, Environment, file};
use highwater_protocol::{Error, ErrorKind, Result, limits, types::Address};
use serde::Deserialize;
use std::path::{Path, PathBuf};
use toml::{Table, Value};

const VARIABLE_PREFIX: &str = "HIGHWATER__";

#[derive(Deserialize)]
struct NodeConfig {
    cluster: Cluster,
    node: Node,
    listener: Vec<Listener>,
    tls: Tls,
}

#[derive(Deserialize)]
struct Cluster {
    name: String,
    seeds: Vec<Seed>,
}

#[derive(Deserialize)]
struct Seed {
    id: u32,
    peer: Address,
    control: Address,
}

#[derive(Deserialize)]
struct Node {
    id: u32,
    peer_bind: String,
    control_bind: String,
    peer_advertised: Option<Address>,
    control_advertised: Option<Address>,
}

#[derive(Deserialize)]
struct Listener {
    kind: String,
    bind: String,
    advertised: Option<Address>,
}

#[derive(Deserialize)]
struct Tls {
    ca: PathBuf,
}

fn defaults() -> Table {
    let [native, peer, control, http] =
        [limits::PORT_NATIVE, limits::PORT_PEER, limits::PORT_CONTROL, limits::PORT_HTTP]
            .map(|port| format!("'127.0.0.1:{port}'"));
    let text = format!(
        "cluster = {{ name = 'highwater', seeds = [{{ id = 1, peer = {peer}, control = {control} }}] }}
         node = {{ id = 1, peer_bind = {peer}, control_bind = {control} }}
         listener = [{{ kind = 'native', bind = {native} }}, {{ kind = 'http', bind = {http} }}]
         tls = {{ ca = 'highwater-certs/ca.pem' }}"
    );
    text.parse().expect("the defaults are valid TOML")
}

/// Describes the cluster of the node whose config, read from `path`, is `table`.
pub(super) fn describe(table: Table, path: &Path, environment: &Environment) -> Result<ClusterFile> {
    let mut merged = defaults();
    for (name, value) in table {
        match (merged.get_mut(&name), value) {
            (Some(Value::Table(section)), Value::Table(keys)) => section.extend(keys),
            (_, value) => drop(merged.insert(name, value)),
        }
    }

    let mut merged = Value::Table(merged);
    apply_variables(&mut merged, environment);
    let config: NodeConfig = merged.try_into().map_err(|error| {
        file::invalid_file("invalid config", path, &error).with_advice("find the problem with `highwater config check`")
    })?;

    let address = |kind: &str| {
        let listener = config.listener.iter().find(|listener| listener.kind == kind)?;
        listener.advertised.clone().or_else(|| listener.bind.parse().ok())
    };
    let Some(native) = address("native") else {
        let error = Error::new(ErrorKind::Invalid, format!("{} has no native listener", path.display()));
        return Err(error.with_advice("use the config file of a node that has one"));
    };

    let [http, kafka, rocketmq, rocketmq_grpc, amqp] = ["http", "kafka", "rocketmq", "rocketmq_grpc", "amqp"]
        .map(|kind| address(kind).map(String::from).unwrap_or_default());
    let node = ClusterNode {
        id: config.node.id,
        native: native.to_string(),
        http,
        kafka,
        rocketmq,
        rocketmq_grpc,
        amqp,
        config: path.into(),
        pid: None,
    };
    Ok(ClusterFile {
        nodes: vec![node],
        fallback_addresses: native_addresses_of_other_seeds(&config, native.port()).unwrap_or_default(),
        name: config.cluster.name,
        ca: config.tls.ca,
        from_dev: false,
        debug_build: false,
    })
}

/// Overrides keys with the variables `HIGHWATER__SECTION__KEY`, as the node does.
fn apply_variables(config: &mut Value, environment: &Environment) {
    let mut variables = Vec::new();
    for (name, value) in &environment.variables {
        if let Some((name, text)) = name.strip_prefix(VARIABLE_PREFIX).zip(value.to_str()) {
            // This order sets a whole list before its entries, and entry 9 before entry 10.
            let path: Vec<_> = name.split("__").map(|part| (part.len(), part.to_ascii_lowercase())).collect();
            variables.push((path, text));
        }
    }
    variables.sort();

    for (path, text) in variables {
        set(config, &path, text);
    }
}

/// Sets one key. Returns `None` if the config has no such section or list entry.
fn set(config: &mut Value, path: &[(usize, String)], text: &str) -> Option<()> {
    let ((_, key), parents) = path.split_last()?;
    let parent = parents.iter().try_fold(config, |parent, (_, part)| match parent {
        Value::Array(entries) => {
            let index = part.parse().ok()?;
            if index == entries.len() {
                entries.push(Table::new().into());
            }
            entries.get_mut::<usize>(index)
        }
        section => section.get_mut(part.as_str()),
    })?;

    let table = parent.as_table_mut()?;
    match key.as_str() {
        "id" | "seeds" | "listener" => table.insert(key.clone(), text.trim().parse().unwrap_or_else(|_| text.into())),
        _ if text.is_empty() && key.ends_with("advertised") => table.remove(key),
        _ => table.insert(key.clone(), text.into()),
    };
    Some(())
}

/// Infers where the other seeds listen for native clients, which a node's config does not say: on their own hosts, with
/// their ports laid out like this node's.
fn native_addresses_of_other_seeds(config: &NodeConfig, native_port: u16) -> Option<Vec<String>> {
    let node = &config.node;
    let own_seed = config.cluster.seeds.iter().find(|seed| seed.id == node.id);
    let port = |advertised: Option<&Address>, bind: &str| {
        advertised.map(Address::port).or_else(|| bind.rsplit(':').next()?.parse().ok())
    };
    let peer_port = port(node.peer_advertised.as_ref().or(own_seed.map(|seed| &seed.peer)), &node.peer_bind)?;
    let control_port =
        port(node.control_advertised.as_ref().or(own_seed.map(|seed| &seed.control)), &node.control_bind)?;

    let infer = |seed: &Seed| {
        let shift = seed.peer.port().wrapping_sub(peer_port);
        let has_same_layout = seed.control.port().wrapping_sub(control_port) == shift;
        let seed_peer = seed.peer.to_string();
        let (host, _) = seed_peer.rsplit_once(':')?;
        (has_same_layout && seed.id != node.id).then(|| format!("{host}:{}", native_port.wrapping_add(shift)))
    };
    Some(config.cluster.seeds.iter().filter_map(infer).collect())
}

/// Locates the CA certificate that a node's config names: relative to the working directory, else to the config file.
/// The node resolves the path from its own working directory, which may be neither of these.
pub(super) fn locate_ca(ca: &Path, config: &Path, environment: &Environment) -> Result<PathBuf> {
    let here = environment.working_directory.join(ca);
    let next_to_config = file::directory_of(config).join(ca);
    if let Some(found) = [&here, &next_to_config].into_iter().find(|path| path.exists()) {
        return Ok(found.clone());
    }

    let searched = match here == next_to_config {
        true => here.display().to_string(),
        false => format!("{} or {}", here.display(), next_to_config.display()),
    };
    let message = format!("CA certificate not found at {searched} (set in {})", config.display());
    Err(Error::new(ErrorKind::Untrusted, message).with_advice(
        "run this command in the node's working directory, or copy that file here (a newly created CA would not match \
         the cluster)",
    ))
}
