//! Runs the deployment files of `config/` on hosts that are network and mount namespaces. The tests take commands,
//! users, variables, volumes and probes from the files, and play the part of systemd, Docker and Kubernetes.

mod compose;
mod hosts;
mod image;
mod kubernetes;
mod systemd;

use crate::support::{self, ChildGuard};
use hosts::{Environment, Host, Network};
use serde_json::Value;
use std::{fs, path::Path};
use yaml_rust2::{Yaml, YamlLoader};

/// Checks of `doctor` whose results depend on the machine that runs the tests.
const MACHINE_CHECKS: [&str; 7] =
    ["open files", "memory", "UDP buffers", "file system", "free space", "disk sync", "clocks"];

fn read_shipped(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

fn read_yaml(path: &str) -> Vec<Yaml> {
    YamlLoader::load_from_str(&read_shipped(path)).unwrap()
}

fn items(list: &Yaml) -> &[Yaml] {
    list.as_vec().map_or(&[], Vec::as_slice)
}

fn strings(list: &Yaml) -> Option<Vec<String>> {
    Some(list.as_vec()?.iter().map(|item| item.as_str().unwrap().to_owned()).collect())
}

/// Waits until `highwater OPTIONS cluster status` finds a healthy cluster of `nodes` nodes.
fn wait_until_healthy(host: &Host, environment: &Environment, options: &str, nodes: usize) {
    support::wait_until("a healthy cluster", || {
        let status = host.try_run(environment, &format!("highwater {options} cluster status -o json")).ok()?;
        (serde_json::from_str::<Value>(&status).unwrap()["nodes"].as_array()?.len() == nodes).then_some(())
    });
}

/// Writes to a new topic, and reads the records back.
fn produce_and_consume(host: &Host, environment: &Environment, options: &str) {
    let script = format!(
        "highwater {options} topic create orders --partitions 3 >&2
         seq 30 | highwater {options} produce orders >&2
         highwater {options} consume orders --from earliest --count 30"
    );
    assert_eq!(host.run(environment, &script).lines().count(), 30);
}

/// Runs a `doctor` command, and returns the status of each check.
fn doctor(host: &Host, environment: &Environment, command: &str) -> Vec<(String, String)> {
    let output = host.shell(environment, &format!("{command} -o json")).output().unwrap();
    let findings: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    eprintln!("{command}: {}", Value::from(findings.clone()));
    assert_eq!(output.status.success(), findings.iter().all(|finding| finding["status"] != "failed"));

    let text = |value: &Value| value.as_str().unwrap().to_owned();
    findings.iter().map(|finding| (text(&finding["check"]), text(&finding["status"]))).collect()
}

fn assert_doctor_passes(host: &Host, environment: &Environment, command: &str) {
    let mut problems = doctor(host, environment, command);
    problems.retain(|(check, status)| status != "ok" && !MACHINE_CHECKS.contains(&check.as_str()));
    assert_eq!(problems, []);
}

fn spawn_script(network: &Network, host: &Host, script: &str) -> ChildGuard {
    network.spawn(host.shell(&Environment::root("/var/lib"), script))
}

#[test]
fn config_file_of_a_stopped_seed_still_reaches_a_node_that_was_added_from_it() {
    let Some(network) = Network::create() else { return };
    let host = network.add_host();
    host.mount(&network.directory("work"), "/var/lib/work");
    let user = Environment::root("/var/lib/work");
    let serve = |id| spawn_script(&network, &host, &format!("cd work; exec highwater serve --config node-{id}.toml"));

    host.run(&user, "highwater cert ca; highwater cert node --node 1; highwater config template > node-1.toml");
    let first = serve(1);
    host.run(&user, "highwater cert node --node 2; highwater config node --from node-1.toml --node 2 > node-2.toml");
    let _second = serve(2);
    wait_until_healthy(&host, &user, "--cluster node-1.toml", 2);
    host.run(&user, "highwater --cluster node-1.toml topic create orders");
    support::wait_until("node 2 knows the topic", || {
        host.try_run(&user, "highwater --cluster node-2.toml topic list | grep orders").ok()
    });

    drop(first);
    let status = host.shell(&user, "highwater --cluster node-1.toml cluster status").output().unwrap();
    assert!(String::from_utf8_lossy(&status.stdout).contains("127.0.0.1:7430"), "{status:?}");
}

#[test]
fn dev_cluster_serves_another_machine_under_its_advertised_name() {
    let Some(network) = Network::create() else { return };
    let [server, client] = [(); 2].map(|()| network.add_host());
    for host in [&server, &client] {
        host.mount(&network.directory("dev"), "/var/lib/highwater-dev");
    }
    network.set_name("laptop", &server);

    let _dev = spawn_script(&network, &server, "exec highwater dev --nodes 1 --bind 0.0.0.0 --advertise laptop");
    let options = "--server laptop --ca highwater-dev/certs/ca.pem";
    wait_until_healthy(&client, &Environment::root("/var/lib"), options, 1);
    produce_and_consume(&client, &Environment::root("/var/lib"), options);
}
