//! The steps of `docs/operations/security.md`, run with the command line while a client keeps producing.

use crate::support::{self, Cluster};
use highwater::client::{Client, Record};
use serde_json::Value;
use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{runtime::Runtime, task::JoinHandle};

const AS_ADMIN: &str = "--user admin --password-file admin.password";

fn run(cluster: &Cluster, command: &str) -> String {
    cluster.run(&command.split(' ').collect::<Vec<_>>())
}

fn run_json(cluster: &Cluster, command: &str) -> Value {
    serde_json::from_str(&run(cluster, &format!("-o json {command}"))).unwrap()
}

/// Runs a command that must fail, and returns its output.
fn fail(cluster: &Cluster, command: &str) -> String {
    let output = cluster.try_run(&command.split(' ').collect::<Vec<_>>());
    assert_eq!(output.status.code(), Some(1), "{command}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// An application that produces until one of its records fails.
struct Application {
    client: Client,
    acknowledged: Arc<AtomicU64>,
    task: JoinHandle<highwater::Error>,
}

impl Application {
    fn start(runtime: &Runtime, cluster: &Cluster, builder: highwater::client::Builder) -> Self {
        let builder = builder.bootstrap(cluster.node(1).native.to_string()).tls(cluster.tls());
        let client = runtime.block_on(builder.connect()).unwrap();
        let acknowledged = Arc::new(AtomicU64::new(0));

        let (producing, count) = (client.clone(), acknowledged.clone());
        let task = runtime.spawn(async move {
            let producer = producing.producer().build();
            loop {
                if let Err(error) = producer.publish(Record::new("shop.orders".parse().unwrap(), vec![7; 1_000])).await
                {
                    return error;
                }
                count.fetch_add(1, Relaxed);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        Self { client, acknowledged, task }
    }

    fn assert_undisturbed(&self) {
        let before = self.acknowledged.load(Relaxed);
        support::wait_until("more records are acknowledged", || {
            assert!(!self.task.is_finished(), "a record has failed");
            (self.acknowledged.load(Relaxed) > before + 1).then_some(())
        });
        assert_eq!(self.client.stats().connections_lost, 0);
    }
}

#[test]
fn security_is_turned_on_step_by_step_while_a_client_keeps_producing() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    let runtime = support::runtime();
    run(&cluster, "topic create shop.orders --partitions 1");
    run(&cluster, "topic create billing.invoices --partitions 1");
    let legacy = Application::start(&runtime, &cluster, Client::builder().name("legacy\x1b[2J"));

    for user in ["admin", "shop"] {
        fs::write(cluster.dir.path().join(format!("{user}.password")), format!("secret of {user}\n")).unwrap();
        run(&cluster, &format!("user create {user} --new-password-file {user}.password"));
    }
    run(&cluster, "acl add admin --role admin");
    run(&cluster, "acl add shop --role producer,consumer,worker --prefix shop.");

    run(&cluster, "security audit");
    support::wait_until("the audit log names the client", || {
        cluster
            .read_log(1)
            .lines()
            .any(|line| line.contains("would_deny") && line.contains("shop.orders"))
            .then_some(())
    });
    assert!(run(&cluster, "client list ANONYMOUS").contains("legacy\\x1b[2J"));
    run(&cluster, "acl add ANONYMOUS --role producer --topic shop.orders");

    fail(&cluster, "security enforce");
    run(&cluster, &format!("{AS_ADMIN} security enforce"));
    legacy.assert_undisturbed();

    let shop = Application::start(&runtime, &cluster, Client::builder().name("web").login("shop", "secret of shop"));
    shop.assert_undisturbed();
    runtime.block_on(legacy.client.disconnect());
    assert_eq!(run_json(&cluster, &format!("{AS_ADMIN} acl remove ANONYMOUS --all"))[0]["operation"], "write");
    shop.assert_undisturbed();

    let topics = run(&cluster, "--user shop --password-file shop.password topic list");
    assert!(topics.contains("shop.orders") && !topics.contains("billing"), "{topics}");
    assert!(!run(&cluster, "topic list").contains("shop.orders"));
    assert!(fail(&cluster, "cluster export").contains("only what ANONYMOUS may describe"));
    fail(&cluster, "acl add ANONYMOUS --role admin");

    assert!(
        run(&cluster, &format!("{AS_ADMIN} acl explain shop write topic shop.orders")).contains("prefix \"shop.\"")
    );
    assert!(fail(&cluster, &format!("{AS_ADMIN} acl explain shop read topic billing.invoices")).contains("no ACL"));
    assert_eq!(run_json(&cluster, &format!("{AS_ADMIN} acl list shop --topic shop.x")).as_array().unwrap().len(), 2);

    run(&cluster, &format!("{AS_ADMIN} quota set user=shop --produce 2kB"));
    assert_eq!(run_json(&cluster, &format!("{AS_ADMIN} quota list"))[0]["produce_bytes_per_s"], 2_000);
    support::wait_until("the throttled client is listed first", || {
        let first = &run_json(&cluster, &format!("{AS_ADMIN} client list --sort throttled"))[0];
        (first["client_id"] == "web" && first["throttled_percent"] != 0).then_some(())
    });
    run(&cluster, &format!("{AS_ADMIN} quota remove user=shop"));
    shop.assert_undisturbed();
    assert!(!shop.client.throttled_time().is_zero());
}

#[test]
fn restore_of_users_brings_back_all_passwords_but_that_of_the_caller() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    let write = |file: &str, text: &str| fs::write(cluster.dir.path().join(file), text).unwrap();
    write("backup.key", &"a".repeat(64));
    write("old.password", "the old secret");
    write("admin.password", "the new secret");
    for user in ["admin", "shop"] {
        run(&cluster, &format!("user create {user} --new-password-file old.password"));
    }
    run(&cluster, "security backup users.json --key-file backup.key");
    for user in ["admin", "shop"] {
        run(&cluster, &format!("user password {user} --new-password-file admin.password"));
    }

    let restored = run_json(&cluster, &format!("{AS_ADMIN} security restore users.json --key-file backup.key"));
    assert_eq!(restored["skipped"][0], "the password of admin, who runs the restore");
    run(&cluster, &format!("{AS_ADMIN} security status"));
    run(&cluster, "--user shop --password-file old.password security status");
}

#[test]
fn restore_of_users_brings_back_the_password_of_a_caller_that_has_none() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_one_node("");
    let write = |file: &str, text: &str| fs::write(cluster.dir.path().join(file), text).unwrap();
    write("backup.key", &"a".repeat(64));
    write("admin.password", "the secret");
    run(&cluster, "user create admin --new-password-file admin.password");
    run(&cluster, "security backup users.json --key-file backup.key");
    run(&cluster, "user delete admin");
    write("admin.token", &run(&cluster, "user token create admin"));

    run(&cluster, "--token-file admin.token security restore users.json --key-file backup.key");
    run(&cluster, &format!("{AS_ADMIN} security status"));
}
