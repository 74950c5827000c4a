//! The command line and the health routes, with a frozen node and with a lost majority.

use crate::support::{self, Cluster};
use rustix::process::Signal;
use serde_json::Value;

/// Runs a command, and returns whether it succeeded and its JSON output.
fn run_json(cluster: &Cluster, command: &str) -> (bool, Value) {
    let args: Vec<_> = ["-o", "json"].into_iter().chain(command.split(' ')).collect();
    let output = cluster.try_run(&args);
    (output.status.success(), serde_json::from_slice(&output.stdout).unwrap_or_default())
}

fn http_status(cluster: &Cluster, node: u32, path: &str) -> Option<u16> {
    support::http_get(cluster.node(node).http, path).map(|(status, _)| status)
}

fn wait_for_partition_state(cluster: &Cluster, state: &str) {
    support::wait_until(&format!("the partition is {state}"), || {
        (run_json(cluster, "topic describe orders").1["partitions"][0]["state"] == state).then_some(())
    });
}

fn wait_for_versions(cluster: &Cluster, expected: [Option<&str>; 3]) {
    support::wait_until(&format!("the status shows the versions {expected:?}"), || {
        let (_, status) = run_json(cluster, "cluster status");
        let versions = [0_usize, 1, 2].map(|index| status["nodes"][index]["version"].as_str());
        (versions == expected).then_some(())
    });
}

#[test]
fn commands_and_health_routes_agree_while_nodes_freeze_one_after_the_other() {
    let _guard = support::run_exclusively();
    let cluster = Cluster::start_three_nodes("");
    cluster.run(&["topic", "create", "orders", "--partitions", "1"]);
    support::wait_until("node 2 is safe to stop", || run_json(&cluster, "cluster safe-to-stop 2").0.then_some(()));
    support::wait_until("node 2 agrees", || http_status(&cluster, 2, "/health/safe-to-stop").filter(|it| *it == 200));

    let version = env!("CARGO_PKG_VERSION");
    assert_eq!(cluster.run(&["--version"]), format!("highwater {version}\n"));
    wait_for_versions(&cluster, [Some(version); 3]);

    cluster.node(3).signal(Signal::STOP);
    for node in [1, 2] {
        support::wait_until("the node reports that node 3 is unreachable", || {
            support::http_get(cluster.node(node).http, "/health")
                .filter(|(_, body)| body.contains("node 3: unreachable"))
        });
        assert_eq!(http_status(&cluster, node, "/health/safe-to-stop"), Some(503));
    }
    wait_for_partition_state(&cluster, "under-replicated");
    wait_for_versions(&cluster, [Some(version), Some(version), None]);
    support::wait_until("the status counts the partition", || {
        let (is_healthy, status) = run_json(&cluster, "cluster status");
        (!is_healthy && status["under_replicated"] == 1).then_some(())
    });
    support::wait_until("node 3's replica keeps node 2 from stopping", || {
        let (is_safe, verdict) = run_json(&cluster, "cluster safe-to-stop 2");
        let blocker = verdict["blockers"].as_array()?.iter().find(|it| it["of"] == "orders/0")?;
        (!is_safe && blocker["out_of_sync"][0]["reason"] == "unreachable").then_some(())
    });

    cluster.node(2).signal(Signal::STOP);
    support::wait_until("node 1 is not ready", || http_status(&cluster, 1, "/health/ready").filter(|it| *it == 503));
    wait_for_partition_state(&cluster, "no quorum");
    assert_eq!(run_json(&cluster, "topic list").1[0]["leaderless"], 1);
    support::wait_until("node 1 reports that it is isolated", || {
        let (_, status) = run_json(&cluster, "cluster status");
        (status["nodes"][0]["state"] == "isolated" && status["may_be_stale"] == true).then_some(())
    });

    cluster.node(2).signal(Signal::CONT);
    cluster.node(3).signal(Signal::CONT);
    support::wait_until("the cluster is healthy", || run_json(&cluster, "cluster status").0.then_some(()));
}
