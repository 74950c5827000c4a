//! The versions that nodes report of themselves and of each other.

use super::*;
use highwater_client::{HealthReport, NodeVersions};
use highwater_protocol::types::VERSION;
use tokio::time::sleep;

/// The time within which all nodes have reported to each other, or have noticed that one is down.
const REPORT_DELAY: Duration = Duration::from_secs(15);

fn labels(versions: &NodeVersions) -> [&str; 3] {
    [1, 2, 3].map(|node| versions.label(NodeId(node)))
}

#[test]
fn version_of_a_node_is_unknown_while_it_is_down() {
    TestCluster::builder().run(async |cluster| {
        let client = cluster.client().await;
        let admin = client.admin();
        let versions = async || {
            sleep(REPORT_DELAY).await;
            let status = admin.cluster_status().await.unwrap();
            let report = admin.cluster_health().await.unwrap();
            admin.node_versions(&status, Some(&report)).await
        };
        assert_eq!(labels(&versions().await), [VERSION; 3]);

        cluster.kill(NodeId(3));
        let without_third = versions().await;
        assert_eq!(labels(&without_third), [VERSION, VERSION, "-"]);
        assert_eq!((without_third.get(NodeId(1)), without_third.get(NodeId(3))), (Some(VERSION), None));

        cluster.start(NodeId(3)).await;
        assert_eq!(labels(&versions().await), [VERSION; 3]);
    });
}

#[test]
fn client_asks_the_nodes_for_their_versions_if_the_report_is_from_an_older_release() {
    TestCluster::builder().run(async |cluster| {
        let client = cluster.client().await;
        let admin = client.admin();
        sleep(REPORT_DELAY).await;

        let status = admin.cluster_status().await.unwrap();
        assert_eq!(labels(&admin.node_versions(&status, Some(&HealthReport::default())).await), [VERSION; 3]);
        assert_eq!(labels(&admin.node_versions(&status, None).await), [VERSION; 3]);
    });
}
