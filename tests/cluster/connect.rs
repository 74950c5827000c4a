//! Programs and commands find `highwater dev` from any directory, by the same locators.

use crate::{
    environment::isolate,
    support::{self, BINARY, ChildGuard},
};
use highwater::{Client, ErrorKind, NewTopic, Record, TopicName, tls::Authority};
use rustix::process::Signal;
use std::{
    fs,
    process::{Command, Stdio},
};

const ORDERS: TopicName = TopicName::from_static("orders");
/// Makes the test act as a user's program. It needs a process of its own, with its own variables and directory.
const PROGRAM_VARIABLE: &str = "LOCATORS_OF_THE_TEST";

#[test]
fn programs_and_commands_reach_a_dev_cluster_by_the_same_locators_from_another_directory() {
    if let Ok(locators) = std::env::var(PROGRAM_VARIABLE) {
        return program(&locators);
    }

    let _guard = support::run_exclusively();
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let port = support::free_ports(1)[0].to_string();
    let banner = home.join("banner");
    let mut dev = Command::new(BINARY);
    isolate(&mut dev, home).args(["dev", "--nodes", "1", "--port", &port]);
    let mut dev = ChildGuard(dev.stdout(fs::File::create(&banner).unwrap()).stdin(Stdio::null()).spawn().unwrap());
    let advice = format!("highwater::connect(\"localhost:{port}\")");
    support::wait_until("dev is ready", || fs::read_to_string(&banner).unwrap().contains(&advice).then_some(()));

    let elsewhere = home.join("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    fs::write(elsewhere.join("other.pem"), Authority::create("other", 1, 0).unwrap().certificate_pem()).unwrap();
    let run = |command: &mut Command| isolate_in(command, home, &elsewhere).output().unwrap();
    let list_topics = |locator: &str| run(Command::new(BINARY).args(["topic", "list", "--cluster", locator]));

    let locators = [
        format!("localhost:{port}"),
        format!("highwater://127.0.0.1:{port}?ca=../highwater-dev/certs/ca.pem"),
        format!("@dev-{port}"),
        "../highwater-dev/dev.toml".into(),
        "../highwater-dev/node-1.toml".into(),
    ];
    let mut this_test = Command::new(std::env::current_exe().unwrap());
    this_test.arg("connect::programs_and_commands").env(PROGRAM_VARIABLE, locators.join(" "));
    let output = isolate_in(&mut this_test, home, &elsewhere).env("HIGHWATER_CLUSTER", &locators[0]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));

    for locator in &locators {
        let output = list_topics(locator);
        assert!(String::from_utf8_lossy(&output.stdout).contains("orders"), "{locator}: {output:?}");
    }

    dev.signal(Signal::INT);
    assert!(dev.wait_for_exit("dev stops").success());
    let error = String::from_utf8(list_topics(&locators[0]).stderr).unwrap();
    assert!(error.contains("cannot verify") && error.contains("start `highwater dev`"), "{error}");
}

fn isolate_in<'a>(command: &'a mut Command, home: &std::path::Path, directory: &std::path::Path) -> &'a mut Command {
    isolate(command, home).current_dir(directory)
}

fn program(locators: &str) {
    let single_threaded = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let runtime = single_threaded();
    let observer = runtime.block_on(Client::from_env()).unwrap();
    runtime.block_on(observer.admin().ensure_topic(NewTopic::new(ORDERS))).unwrap();

    for locator in locators.split(' ') {
        // The record is sent although the client's runtime never runs again.
        let idle = single_threaded();
        let client = idle.block_on(highwater::connect(locator)).unwrap();
        let receipt = idle.block_on(client.producer().build().send(Record::new(ORDERS, "x"))).unwrap();
        let stored = async { tokio::time::timeout(std::time::Duration::from_secs(30), receipt).await };
        runtime.block_on(stored).expect("the client stalled with its runtime").unwrap();
    }

    let address = locators.split(' ').next().unwrap();
    let untrusted = runtime.block_on(highwater::connect(format!("{address}?ca=other.pem"))).unwrap_err();
    assert_eq!(untrusted.kind(), ErrorKind::Untrusted, "{untrusted}");

    drop(observer);
    support::wait_until("the threads of the dropped clients have ended", || {
        let mut names = fs::read_dir("/proc/self/task").ok()?.flatten().map(|task| fs::read(task.path().join("comm")));
        (!names.any(|name| name.is_ok_and(|name| name.starts_with(b"highwater-cl")))).then_some(())
    });
}
