//! Tests that the failure of a gateway task stops the node or closes the connection, so that clients fail over.

use super::*;
use highwater_broker::runtime::testing::{kill, task_counts};

#[tokio::test]
async fn node_stops_when_one_of_its_listener_tasks_fails() {
    for failure in ["the native listener", "the Kafka listener", "the certificate reload task", "socket failed"] {
        run_local(async {
            let env = Env::real();
            let node = TestNode::new(env.clone(), config::Pools::default()).await;
            let certificates = certificates(&tls::Authority::create("test", 100, env.now_ms()).unwrap());
            let native =
                node.gateway.listen_native(&listener(ListenerKind::Native, [127, 0, 0, 1]), &certificates).unwrap();
            node.gateway.listen_kafka(&listener(ListenerKind::Kafka, [127, 0, 0, 1]), 0, &certificates).await.unwrap();
            run_pending_tasks().await;

            match failure {
                // An endpoint that is closed accepts no more, like one whose socket has failed.
                "socket failed" => native.close().await,
                task => kill(task),
            }
            let reason = timeout(Duration::from_secs(30), env.failed()).await.expect("node should fail");
            assert!(reason.contains(failure), "{reason}");
            node.phases.advance_to(Phase::Stopped);
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn client_connection_is_closed_when_a_task_serving_its_fetch_fails() {
    run_local(async {
        let node = test_node().await;
        for task in ["ConsumerSession", "consumer session read"] {
            let mut client = node.client().await;
            client.request(node.produce_request(0), Some(batch(3))).await;
            run_pending_tasks().await;

            // With the response pool full, the read waits, in a task of its own.
            let pool = &node.gateway.pools().response;
            let _all = pool.acquire(pool.limit()).await;
            client.send(node.fetch_request(30_000, 0), None).await;
            run_pending_tasks().await;

            kill(task_counts().into_keys().find(|name| name.contains(task)).unwrap());
            let closed = async { while client.stream.receiver.receive().await.is_ok() {} };
            timeout(Duration::from_secs(1), closed).await.expect(task);
        }
    })
    .await;
}
