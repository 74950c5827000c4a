//! Tests that the failure of a gateway task stops the node or closes the connection, so that clients fail over.

use super::*;
use crate::runtime::testing::{kill, task_counts};

#[tokio::test]
async fn a_listener_that_ends_by_itself_is_its_nodes_end() {
    for why in ["the native listener", "the Kafka listener", "the certificate reload task", "socket failed"] {
        local(async {
            let env = Env::real();
            let world = World::new(env.clone(), config::Pools::default()).await;
            let certificates = certificates(&tls::Authority::create("test", 100, env.now_ms()).unwrap());
            let native = world.gateway.listen(&listener(ListenerKind::Native, [127, 0, 0, 1]), &certificates).unwrap();
            world.gateway.listen_kafka(&listener(ListenerKind::Kafka, [127, 0, 0, 1]), 0, &certificates).await.unwrap();
            settle().await;

            match why {
                // An endpoint that is closed accepts no more, like one whose socket has failed.
                "socket failed" => native.close().await,
                part => kill(part),
            }
            let told = timeout(Duration::from_secs(30), env.failed()).await.expect("node should fail");
            assert!(told.contains(why), "{told}");
            world.phases.enter(Phase::Stopped);
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_that_fails_or_loses_a_read_ends_its_connection() {
    local(async {
        let world = world().await;
        for part in ["ConsumerSession", "a read of a session"] {
            let mut client = world.client().await;
            client.ask(world.produce(0), Some(batch(3))).await;
            settle().await;

            // With the response pool full, the read waits, in a task of its own.
            let pool = &world.gateway.pools().response;
            let _all = pool.wait(pool.limit()).await;
            client.send(world.poll(30_000, 0), None).await;
            settle().await;

            kill(task_counts().into_keys().find(|name| name.contains(part)).unwrap());
            let ended = async { while client.link.receiver.receive().await.is_ok() {} };
            timeout(Duration::from_secs(1), ended).await.expect(part);
        }
    })
    .await;
}
