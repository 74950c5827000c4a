//! `highwater config`: checks a config file, and reads config files for the other commands.

mod node;

use super::{ClusterNode, UsageError, output::OutputFormat};
use anyhow::{Context as _, bail};
use highwater_broker::config::{Address, Cluster, Config, Listener, Protocol, TlsMode, Variables};
use highwater_protocol::{limits, tls::Certificate, types::NodeId};
use std::{
    collections::BTreeSet,
    net::{Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    process::ExitCode,
};

/// Subcommands of `highwater config`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Validate config files and HIGHWATER__SECTION__KEY variables; exits with 1 if there are problems
    Check {
        /// Config files to check; without any, the variables alone are checked
        files: Vec<PathBuf>,
        /// Print the config that a node would run with: the defaults, overridden by the file and the variables
        #[arg(long)]
        effective: bool,
    },
    /// Print the config file for another node of a cluster, derived from an existing one
    Node(node::Args),
    /// Print a config file that documents every key and its default
    Template,
}

/// Free disk space, in bytes, below which the nodes of `dev` reject produce requests.
const DEV_FREE_BYTES_MIN: u64 = 128 << 20;
/// Requests to a directory cost nothing, and a trial of a restore should not have to wait.
const DEV_RECOVERY_INTERVAL_MS: u64 = 5_000;

/// The result of checking a file.
#[derive(Default, serde::Serialize)]
struct CheckResult {
    file: PathBuf,
    node: Option<u32>,
    cluster: Option<String>,
    /// The errors, each with its line; empty for a valid file.
    problems: Vec<String>,
    /// Warnings about settings that are allowed but seldom intended.
    #[serde(rename = "remarks")]
    warnings: Vec<String>,
    /// The names of the environment variables that override the file.
    variables: Vec<String>,
    /// The valid config, with `--effective`.
    #[serde(skip_serializing_if = "Option::is_none")]
    effective: Option<Config>,
}

/// Returns the warnings for a valid file, given the valid files checked before it.
fn collect_warnings(file: &Path, config: &Config, earlier: &[(PathBuf, Config)]) -> Vec<String> {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let has_id = Config::sets_node_id(&text) || std::env::var_os("HIGHWATER__NODE__ID").is_some();
    let missing_id = (!has_id).then(|| "node id is not set and defaults to 1; set `id` in [node]".to_owned());
    let mismatches = certificate_mismatches(config, TlsMode::Optional);
    let files = mismatches.into_iter().chain(highwater_broker::security::auth::unusable_jwks_files(&config.oauth));
    missing_id.into_iter().chain(config.warnings()).chain(files).chain(find_conflicts(config, earlier)).collect()
}

/// Returns a warning if the config lists a single seed, although the cluster has several nodes.
pub(super) fn sole_seed_warning(config: &Config, has_other_nodes: bool) -> Option<String> {
    let [seed] = &config.cluster.seeds[..] else { return None };
    (has_other_nodes || seed.id != config.node.id).then(|| {
        format!(
            "node {} is the only seed of a cluster of several nodes, and may found a second cluster if it loses its \
             disk; list three nodes in cluster.seeds on every node",
            seed.id
        )
    })
}

/// Finds the listeners in this TLS mode whose certificate is not valid for their advertised host. Certificates that
/// cannot be read are skipped: the file may be meant for another machine.
fn certificate_mismatches(config: &Config, mode: TlsMode) -> Vec<String> {
    let mismatch = |listener: &Listener| {
        let certificate = Certificate::read(listener.certificate.as_ref().unwrap_or(&config.tls.certificate));
        listener.certificate_mismatch(&certificate.ok()?)
    };
    config.listeners.0.iter().filter(|listener| listener.tls_mode() == mode).filter_map(mismatch).collect()
}

/// Returns the names of a node's Kafka listeners, sorted.
fn kafka_listener_names(config: &Config) -> BTreeSet<String> {
    let named = config.listeners.0.iter().zip(config.listeners.names());
    named.filter(|(listener, _)| listener.protocol() == Protocol::Kafka).map(|(_, name)| name).collect()
}

/// Finds conflicts with the configs of other nodes of the same cluster.
fn find_conflicts(config: &Config, earlier: &[(PathBuf, Config)]) -> Vec<String> {
    let mut conflicts = Vec::new();
    for (file, other) in earlier.iter().filter(|(_, other)| other.cluster.name == config.cluster.name) {
        let file = file.display();
        if other.node.id == config.node.id {
            conflicts.push(format!("node id {} is also used by {file}; give each node a unique id", config.node.id));
        }

        // A node that joins later may list other seeds.
        let is_seed = |config: &Config| config.cluster.seeds.iter().any(|seed| seed.id == config.node.id);
        let seeds = if is_seed(config) && is_seed(other) { &other.cluster.seeds } else { &config.cluster.seeds };
        let other_cluster = Cluster { seeds: seeds.clone(), ..other.cluster.clone() };
        if other_cluster != config.cluster {
            conflicts.push(format!("[cluster] differs from {file}; it must be the same on all nodes"));
        }

        for name in kafka_listener_names(config).symmetric_difference(&kafka_listener_names(other)) {
            conflicts.push(format!(
                "Kafka listener {name:?} is not in both this file and {file}; its clients cannot reach a node without it"
            ));
        }
    }
    conflicts
}

pub(super) fn run(output: OutputFormat, command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Check { files, effective } => check(output, &files, effective),
        Command::Node(args) => {
            let config = node::derive(&Config::load(&args.from)?, &args)?;
            output.print_value(&config, || config.to_toml().trim_end().to_owned()).map(|()| ExitCode::SUCCESS)
        }
        Command::Template => {
            super::output::print_line(include_str!("template.toml").trim_end()).map(|()| ExitCode::SUCCESS)
        }
    }
}

fn check(output: OutputFormat, files: &[PathBuf], shows_effective: bool) -> anyhow::Result<ExitCode> {
    let variables = Variables::from_environment();
    if files.is_empty() && variables.is_empty() {
        bail!(UsageError("nothing to check; specify a config file, or set HIGHWATER__SECTION__KEY variables"));
    }

    let mut valid = Vec::new();
    let mut results = Vec::new();
    for path in files.iter().map(|file| Some(file.as_path())).chain(files.is_empty().then_some(None)) {
        let file = path.unwrap_or(Path::new("environment"));
        let mut result = CheckResult { file: file.to_owned(), ..CheckResult::default() };
        result.variables.extend(variables.names().map(str::to_owned));
        match Config::load_with_variables(path, &variables) {
            Ok(config) => {
                let problems =
                    [crate::doctor::unusable_files(&config), certificate_mismatches(&config, TlsMode::Required)]
                        .concat();
                result.problems = problems.iter().map(|problem| format!("{}: {problem}", file.display())).collect();
                result.warnings = collect_warnings(file, &config, &valid);
                result.node = Some(config.node.id.0);
                result.cluster = Some(config.cluster.name.clone());
                result.effective = shows_effective.then(|| config.clone());
                valid.push((file.to_owned(), config));
            }
            Err(problems) => result.problems = problems.to_string().lines().map(str::to_owned).collect(),
        }
        results.push(result);
    }

    for (result, (_, config)) in results.iter_mut().filter(|result| result.node.is_some()).zip(&valid) {
        let is_other_node =
            |other: &Config| other.cluster.name == config.cluster.name && other.node.id != config.node.id;
        result.warnings.extend(sole_seed_warning(config, valid.iter().any(|(_, other)| is_other_node(other))));
    }

    match output {
        OutputFormat::Json => output.print_value(&results, String::new)?,
        OutputFormat::Table => results.iter().try_for_each(print_check)?,
    }
    Ok(if results.iter().all(|result| result.problems.is_empty()) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn print_check(result: &CheckResult) -> anyhow::Result<()> {
    let CheckResult { file, node, cluster, problems, warnings, variables, effective } = result;
    let file = file.display();
    if let (Some(node), Some(cluster), true) = (node, cluster, problems.is_empty()) {
        let verdict = match warnings.len() {
            0 => "no problems".into(),
            count => super::output::pluralize(count as u64, "warning"),
        };
        let summary = format!("{file}: node {node} of cluster {cluster:?}, {verdict}");
        let mut lines = std::iter::once(summary).chain(variables.iter().map(|name| format!("  with {name}")));

        // With the summary as a comment, the output is itself a config file.
        let prefix = if effective.is_some() { "# " } else { "" };
        lines.try_for_each(|line| super::output::print_result(format!("{prefix}{line}")))?;
        effective.iter().try_for_each(|config| super::output::print_result(config.to_toml().trim_end()))?;
    }

    problems.iter().for_each(super::output::eprint_line);
    warnings.iter().for_each(|warning| super::output::eprint_line(format!("{file}: {warning}")));
    Ok(())
}

/// Reads and checks the config of a node in this environment: the file, overridden by the variables.
pub(super) fn load_with_environment(path: Option<&Path>) -> anyhow::Result<Config> {
    let variables = Variables::from_environment();
    if path.is_none() && variables.is_empty() {
        bail!(UsageError("no config; specify --config FILE, or set HIGHWATER__SECTION__KEY variables"));
    }
    Ok(Config::load_with_variables(path, &variables)?)
}

/// Builds an address from a host name or an IP address. An IPv6 address needs no brackets.
pub(super) fn join_host_and_port(host: &str, port: u16) -> Result<Address, String> {
    match host.parse::<Ipv6Addr>() {
        Ok(ip) => Ok(SocketAddr::from((ip, port)).into()),
        Err(_) => format!("{host}:{port}").parse(),
    }
}

/// Returns the entry of a `highwater dev` node in the cluster file: its id, listener addresses and config path.
pub(super) fn dev_node(config: &Config) -> ClusterNode {
    let advertised = |protocol| {
        let listener = config.listeners.0.iter().find(|listener| listener.protocol() == protocol);
        listener.map(|listener| listener.advertised().to_string()).unwrap_or_default()
    };
    ClusterNode {
        id: config.node.id.0,
        native: advertised(Protocol::Native),
        http: advertised(Protocol::Http),
        kafka: advertised(Protocol::Kafka),
        rocketmq: advertised(Protocol::Rocketmq),
        rocketmq_grpc: advertised(Protocol::RocketmqGrpc),
        amqp: advertised(Protocol::Amqp),
        config: format!("node-{}.toml", config.node.id).into(),
        pid: None,
    }
}

/// Renders the config file of a `dev` node; paths are relative to the data directory of `dev`.
pub(super) fn render_dev_config(config: &Config) -> String {
    format!("# Written by `highwater dev`. Every key is explained in config/highwater.toml.\n{}", config.to_toml())
}

/// Builds the config of node `id` in a `dev` cluster whose first port is `port`.
pub(super) fn build_dev_config(port: u16, nodes: u16, id: u16) -> anyhow::Result<Config> {
    let last_port = port.checked_add(nodes * limits::PORT_STEP);
    last_port.with_context(|| format!("not enough ports above {port} for {nodes} nodes"))?;

    let mut config = Config::local(id, nodes);
    let shift = |p: u16| p - limits::PORT_NATIVE + port;
    config.cluster.name = "dev".into();
    for seed in &mut config.cluster.seeds {
        seed.peer = loopback(shift(seed.peer.port()));
        seed.control = loopback(shift(seed.control.port()));
    }

    config.node.id = NodeId(id.into());
    config.node.peer_bind.set_port(shift(config.node.peer_bind.port()));
    config.node.control_bind.set_port(shift(config.node.control_bind.port()));
    for listener in &mut config.listeners.0 {
        listener.bind.set_port(shift(listener.bind.port()));
    }

    config.node.data_dir = format!("node-{id}").into();
    config.tls.ca = "certs/ca.pem".into();
    config.tls.certificate = format!("certs/node-{id}.pem").into();
    config.tls.key = format!("certs/node-{id}.key").into();

    config.log.wal_file_bytes = limits::WAL_FILE_BYTES_DEV;
    config.log.free_bytes_min = DEV_FREE_BYTES_MIN;
    config.archive.url = Some("archive".into());
    config.archive.recovery_interval_ms = DEV_RECOVERY_INTERVAL_MS;
    Ok(config)
}

fn loopback(port: u16) -> Address {
    SocketAddr::from(([127, 0, 0, 1], port)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_config_reports_conflicts_between_node_configs_of_the_same_cluster() {
        let [one, two] = [1, 2].map(|id| build_dev_config(17420, 2, id).unwrap());
        let earlier = [(PathBuf::from("one.toml"), one)];
        assert_eq!(find_conflicts(&two, &earlier), Vec::<String>::new());
        let mut duplicate = build_dev_config(17420, 3, 1).unwrap();
        duplicate.raft.heartbeat_ms += 1;
        insta::assert_snapshot!(find_conflicts(&duplicate, &earlier).join("\n"), @r"
        node id 1 is also used by one.toml; give each node a unique id
        [cluster] differs from one.toml; it must be the same on all nodes
        ");
        duplicate.cluster.name = "another".into();
        assert_eq!(find_conflicts(&duplicate, &earlier), Vec::<String>::new());
    }

    #[test]
    fn cli_config_reports_kafka_listeners_that_another_node_lacks_whatever_their_order() {
        let with_listeners = |id, names: &[&str]| {
            let mut config = build_dev_config(17420, 2, id).unwrap();
            let kafka = Listener::with_protocol(Protocol::Kafka, ([127, 0, 0, 1], 1).into());
            config
                .listeners
                .0
                .extend(names.iter().map(|name| Listener { name: Some((*name).into()), ..kafka.clone() }));
            config
        };
        let earlier = [(PathBuf::from("one.toml"), with_listeners(1, &["inside", "outside"]))];
        assert_eq!(find_conflicts(&with_listeners(2, &["outside", "inside"]), &earlier), Vec::<String>::new());
        assert!(find_conflicts(&with_listeners(2, &["inside"]), &earlier)[0].contains("\"outside\" is not in both"));
    }

    #[test]
    fn cli_config_check_fails_if_a_required_certificate_is_not_valid_for_the_advertised_host() {
        let dir = tempfile::tempdir().unwrap();
        super::super::cert::create_certificates(dir.path(), "dev", 2, |id| Some(format!("broker-{id}"))).unwrap();
        let file = dir.path().join("node.toml");
        let pem = |node: u32| dir.path().join(format!("node-{node}.pem"));
        let own = format!("certificate = {:?}\nkey = \"unread.key\"", pem(2));

        // Kind, advertised host and further keys; then whether the file passes, and its number of warnings.
        for (kind, host, keys, expected) in [
            ("native", "broker-1", "", (true, 0)),
            ("native", "broker-2", "", (false, 0)),
            ("native", "10.0.0.1", "", (false, 0)),
            ("native", "broker-2", &own, (true, 0)),
            ("native", "broker-1", &own, (false, 0)),
            ("kafka", "broker-2", "tls = \"required\"", (false, 0)),
            ("kafka", "broker-2", "", (true, 1)),
            ("kafka", "broker-2", "tls = \"off\"", (true, 0)),
        ] {
            let text = format!(
                "node.id = 1\ntls.certificate = {:?}\n[[listener]]\nkind = {kind:?}\nbind = \"0.0.0.0:1\"\n\
                 advertised = \"{host}:1\"\nanonymous = true\n{keys}",
                pem(1)
            );
            std::fs::write(&file, text).unwrap();
            let passes = check(OutputFormat::Json, std::slice::from_ref(&file), false).unwrap() == ExitCode::SUCCESS;
            let warnings = collect_warnings(&file, &Config::load(&file).unwrap(), &[]);
            assert_eq!((passes, warnings.len()), expected, "{kind} {host} {keys}");
        }
    }

    #[test]
    fn generated_configs_for_dev_cluster_are_valid_and_give_each_node_its_own_ports() {
        for id in 1..=3 {
            let generated = build_dev_config(17420, 3, id).unwrap();
            let config = Config::parse(&render_dev_config(&generated), "dev").unwrap();
            assert_eq!(config.cluster, build_dev_config(17420, 3, 1).unwrap().cluster);
            assert_eq!(dev_node(&generated).native, format!("127.0.0.1:{}", 17420 + 10 * (id - 1)));
        }
        assert!(build_dev_config(65530, 3, 1).is_err());
    }
}
