//! `config/highwater.service` and `config/broker-1.toml`, set up as the manual describes.

use super::{
    hosts::{Environment, Host, Network},
    read_shipped,
};
use crate::support::{self, ChildGuard};
use rustix::process::Signal;
use std::fs;

/// The id of the unit's user and group.
const USER: u32 = 900;
const ADMIN_OPTIONS: &str = "--ca highwater-certs/ca.pem --certificate highwater-certs/client-admin.pem \
                             --key highwater-certs/client-admin.key";
const DOCTOR: &str = "highwater doctor --config /etc/highwater/node.toml";

fn unit_setting(key: &str) -> String {
    let unit = read_shipped("config/highwater.service");
    unit.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('=')).unwrap().to_owned()
}

/// Returns the shell blocks of the manual's section "On three machines".
fn documented_scripts() -> Vec<String> {
    let page = read_shipped("docs/operations/deployment.md");
    let section = page.split_once("## On three machines\n").unwrap().1.split("\n## ").next().unwrap();
    section.split("```sh\n").skip(1).map(|block| block.split("```").next().unwrap().to_owned()).collect()
}

/// Adds a machine on which the files of the manual's first step are in `/var/lib/work`.
fn add_machine(network: &Network) -> Host {
    let host = network.add_host();
    host.mount(&network.directory("work"), "/var/lib/work");
    host
}

fn install_node(network: &Network, id: u32, script: &str) -> Host {
    let host = add_machine(network);
    network.set_name(&format!("broker-{id}.example.org"), &host);
    let state = format!("/var/lib/{}", unit_setting("StateDirectory"));
    host.mount(&network.directory(&format!("state-{id}")), &state);

    let name = unit_setting("User");
    let prelude = format!(
        "sudo() {{ \"$@\"; }}
         useradd() {{ echo {name}:x:{USER}:{USER}::/:/bin/false > /etc/passwd; echo {name}:x:{USER}: > /etc/group; }}
         mkdir -p /etc/systemd/system"
    );
    // The binary is already in place.
    let script: Vec<_> = script.lines().filter(|line| !line.contains("/usr/local/bin")).collect();
    let script = script.join("\n").replace("N=1", &format!("N={id}"));
    host.run(&Environment::root("/var/lib/work"), &format!("{prelude}\n{script}"));
    host
}

fn start_unit(network: &Network, host: &Host, environment: &Environment) -> ChildGuard {
    let command = unit_setting("ExecStart");
    network.spawn(host.command(environment, &command.split(' ').collect::<Vec<_>>()))
}

#[test]
fn systemd_unit_and_documented_steps_start_a_cluster_that_commands_reach_despite_a_frozen_node() {
    let Some(network) = Network::create() else { return };
    let scripts = documented_scripts();
    for file in ["broker-1.toml", "highwater.service"] {
        fs::write(network.directory("work/config").join(file), read_shipped(&format!("config/{file}"))).unwrap();
    }
    let workstation = add_machine(&network);
    let admin = Environment::root("/var/lib/work");
    workstation.run(&admin, &scripts[0]);

    let machines = [1, 2, 3].map(|id| install_node(&network, id, &scripts[1]));
    let service = Environment { user: USER, directory: unit_setting("WorkingDirectory"), variables: [].into() };
    let mut nodes: Vec<_> = machines[..2].iter().map(|host| start_unit(&network, host, &service)).collect();
    for host in &machines[..2] {
        support::wait_until("a live node", || host.try_run(&service, "curl -fsS 127.0.0.1:7423/health/live").ok());
    }
    super::assert_doctor_passes(&machines[2], &service, DOCTOR);
    nodes.push(start_unit(&network, &machines[2], &service));

    support::wait_until("the documented status command", || workstation.try_run(&admin, scripts.last().unwrap()).ok());
    let options = format!("--server broker-1.example.org,broker-2.example.org {ADMIN_OPTIONS}");
    super::wait_until_healthy(&workstation, &admin, &options, 3);
    super::produce_and_consume(&workstation, &admin, &options);
    check_doctor_on_a_badly_set_up_machine(&machines[0], &service);

    let other_ca = options.replace("highwater-certs/ca.pem", "other/ca.pem");
    let error = workstation.try_run(&admin, &format!("highwater cert ca --out other; highwater {other_ca} topic list"));
    assert!(error.as_ref().is_err_and(|error| error.contains("failed to connect to any node")), "{error:?}");

    nodes[0].signal(Signal::STOP);
    assert!(workstation.run(&admin, &format!("highwater {options} topic list")).contains("orders"));
    nodes[0].signal(Signal::CONT);

    nodes[2].signal(Signal::TERM);
    assert!(nodes[2].wait_for_exit("systemctl stop").success());
}

fn check_doctor_on_a_badly_set_up_machine(host: &Host, service: &Environment) {
    let can_fake_time = host.try_run(service, "faketime -f +5m true").is_ok();
    let prefix = if can_fake_time { "faketime -f +5m" } else { "" };
    let findings = super::doctor(host, service, &format!("ulimit -n 1024; {prefix} {DOCTOR}"));

    let status = |name: &str| findings.iter().find(|(check, _)| check == name).unwrap().1.as_str();
    assert_eq!([status("open files"), status("cluster nodes")], ["failed", "ok"]);
    assert_eq!(status("clocks") == "failed", can_fake_time);
}
