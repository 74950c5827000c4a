//! The logins of routed connections: replaced at the entry node, or not yet known at the serving node.

use super::*;
use highwater_client::{Dialer as _, Record};
use highwater_protocol::{
    api::ErrorCode,
    types::security::{AccessKey, Verifier},
};
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);

/// Opens a routed connection from node 1, and returns it with the response to its `Hello`, if there is one.
async fn dial(
    dialer: &highwater_gateway::routing::RoutingDialer,
    to: NodeId,
) -> (Arc<dyn Connection>, Option<Message>) {
    let connection = dialer.dial(Some(to), "").await.unwrap();
    let mut stream = connection.open().await.unwrap();
    let hello = Hello { version_min: 2, version_max: 2, client_name: "test".into() };
    stream.sender.send(vec![highwater_protocol::wire::Frame::new(1, hello)]).await.unwrap();
    let response = stream.receiver.receive().await.ok().map(|frame| frame.message);
    (connection, response)
}

#[test]
fn routed_connection_outlives_its_first_token_and_ends_with_its_last() {
    on_cluster(3, async |fixture| {
        let expiring_in = |ms| logged_in_until("alice", Proof::External, Some(fixture.0.now_ms() + ms));
        fixture.create_topic("orders", "jobs").await;

        for node in [NODE_1, NodeId(2)] {
            let (client, dialer) = fixture.gateway(NODE_1).refreshable_client_for(expiring_in(2_000));
            let (connection, _) = dial(&dialer, node).await;
            dialer.refresh(expiring_in(6_000));

            assert!(timeout(4 * SECOND, connection.accept()).await.is_err(), "node {node} ended the connection");
            client.producer().build().publish(Record::new(topic("orders"), "value")).await.unwrap();
            let Ok(Err(closed)) = timeout(3 * SECOND, connection.accept()).await else { panic!("still open") };
            assert!(closed.0.contains("expired"), "{closed}");
        }
    });
}

#[test]
fn serving_node_whose_metadata_lags_rejects_a_login_only_after_it_has_caught_up() {
    on_cluster(3, async |fixture| {
        let key = AccessKey {
            id: "key".parse().unwrap(),
            user: "alice".parse().unwrap(),
            secret: Verifier(vec![1; 8]),
            description: String::new(),
        };
        let caller = logged_in("alice", Proof::AccessKey { id: key.id.clone(), version: 1 });
        let node = NodeId(3);
        let (_client, dialer) = fixture.gateway(node).refreshable_client_for(caller);

        fixture.0.isolate(node);
        sleep(3 * SECOND).await;
        fixture.change([SecurityChange::CreateAccessKey(key.clone())]).await;
        assert_eq!(dial(&dialer, node).await.1, None, "a closed connection makes the client retry");

        fixture.0.heal();
        sleep(5 * SECOND).await;
        assert_eq!(dial(&dialer, node).await.1.map(|response| response.kind()), Some(Kind::Welcome));

        fixture.change([SecurityChange::RevokeAccessKey(key.id)]).await;
        sleep(SECOND).await;
        let (_, Some(Message::Refused(error))) = dial(&dialer, node).await else { panic!("not rejected") };
        assert_eq!(error.error_code(), ErrorCode::LOGIN_FAILED);
    });
}
