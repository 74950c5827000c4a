//! The life of connections: client ids, timeouts, bad input and the loss of nodes.

use super::fixture::{Cluster, SECOND, condition_of, run};
use futures_util::future::join_all;
use highwater_gateway::amqp::{
    message::TestMessage,
    protocol::{AMQP_HEADER, Frame, Open, Performative, Value, condition},
    test_client::read_frame,
};
use highwater_protocol::types::NodeId;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::sleep,
};

#[test]
fn client_id_is_unique_in_the_cluster_and_free_once_its_connection_or_node_is_gone() {
    run(3, async |cluster: &Cluster| {
        let first = cluster.connect_as(1, "billing").await.unwrap();
        for node in [1, 2] {
            let error = cluster.connect_as(node, "billing").await.err().unwrap();
            assert_eq!(error.condition, condition::INVALID_FIELD);
            assert!(matches!(error.info.get("invalid-field"), Some(Value::Symbol("container-id"))));
        }

        first.close().await.unwrap();
        drop(cluster.connect_as(2, "billing").await.unwrap());
        sleep(SECOND).await;

        let _third = cluster.connect_as(3, "billing").await.unwrap();
        cluster.kill(NodeId(3));
        cluster.connect_as(1, "billing").await.unwrap();
    });
}

#[test]
fn exactly_one_of_concurrent_connections_gets_a_client_id() {
    run(3, async |cluster: &Cluster| {
        let attempts = join_all([1, 2, 3, 1].map(|node| cluster.connect_as(node, "billing"))).await;
        assert_eq!(attempts.iter().filter(|attempt| attempt.is_ok()).count(), 1);
    });
}

#[test]
fn isolated_node_sends_its_clients_away() {
    run(3, async |cluster: &Cluster| {
        let client = cluster.connect(1).await;
        cluster.isolate(NodeId(1));

        assert_eq!(condition_of(client.closed().await), condition::CONNECTION_FORCED);
        assert_eq!(condition_of(cluster.connect_as(1, "other").await), condition::CONNECTION_FORCED);
    });
}

#[test]
fn silent_client_is_closed_and_one_with_heartbeats_is_not() {
    run(1, async |cluster: &Cluster| {
        let beating = cluster.connect(1).await;
        let mut silent = cluster.running(1).local_amqp();
        let open = Frame::new(0, Performative::Open(Box::new(Open { container_id: "a".into(), ..Open::default() })));
        silent.write_all(&[&AMQP_HEADER[..], &open.to_bytes()[..]].concat()).await.unwrap();
        silent.read_u64().await.unwrap();

        read_frame(&mut silent).await.unwrap();
        let close = Frame::decode(read_frame(&mut silent).await.unwrap()).unwrap();
        assert!(matches!(close.performative, Some(Performative::Close(Some(_)))), "{close:?}");

        drop(silent);
        sleep(SECOND).await;
        let logged = cluster.gateway(1).clients().bad_input().logged();
        assert_eq!(logged.iter().map(|(_, client, ..)| client.as_str()).collect::<Vec<_>>(), ["a"]);
        beating.close().await.unwrap();
    });
}

#[test]
fn bad_input_closes_its_connection_with_an_error_and_frees_its_memory() {
    run(1, async |cluster: &Cluster| {
        let mut other_version = cluster.running(1).local_amqp();
        other_version.write_all(b"AMQP\x00\x00\x09\x01").await.unwrap();
        let mut response = Vec::new();
        other_version.read_to_end(&mut response).await.unwrap();
        assert_eq!(response, AMQP_HEADER);

        let frames: [&[u8]; 4] = [
            &[0xff, 0xff, 0xff, 0xff],
            &[0, 0, 0, 3],
            &[0, 0, 0, 12, 2, 0, 0, 0, 0x00, 0x53, 0x14, 0xd0],
            // The rest of this frame never arrives.
            &[0, 1, 0, 0, 2, 0, 0, 0, 0x00, 0x53, 0x14],
        ];
        for frame in frames {
            let client = cluster.connect(1).await;
            client.write(frame).await;
            assert_ne!(condition_of(client.closed().await), condition::CONNECTION_FORCED, "{frame:?}");
        }

        let gateway = cluster.gateway(1);
        assert!(gateway.named_pools().all(|(name, pool)| !name.starts_with("amqp") || pool.used() == 0));
        cluster.send_texts(1, "orders", "queue", &["a"]).await;
    });
}

#[test]
fn operator_sees_a_client_by_its_id_and_its_sends_and_errors_in_the_metrics() {
    run(1, async |cluster: &Cluster| {
        let client = cluster.connect_as(1, "billing").await.unwrap();
        let [orders, anonymous] = [client.sender("orders", "queue").await, client.sender("", "").await];
        client.send(orders.unwrap(), &TestMessage::text("a"), None).await.unwrap();
        client.send(anonymous.unwrap(), &TestMessage::text("no address"), None).await.unwrap_err();

        let listed = cluster.native(1).admin().clients(None, Some("billing")).await.unwrap().clients;
        assert_eq!(listed.iter().map(|it| it.protocol.as_str()).collect::<Vec<_>>(), ["amqp"]);

        let page = cluster.running(1).metrics();
        let sum = |family: &str| -> u64 {
            let lines = page.lines().filter(|line| line.starts_with(family) && line.contains("protocol=\"amqp\""));
            lines.filter_map(|line| line.rsplit_once(' ')?.1.parse::<u64>().ok()).sum()
        };
        assert_eq!([sum("highwater_request_seconds_count"), sum("highwater_request_errors_total")], [2, 1]);
    });
}

#[test]
fn connection_that_ends_in_any_way_leaves_nothing_behind() {
    run(1, async |cluster: &Cluster| {
        let count_tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
        let mut tasks_after_first = None;

        for is_orderly in [true, false, true, false] {
            let client = cluster.connect_as(1, "brief").await.unwrap();
            let (temporary, address) = client.create_temporary("temporary-topic").await.unwrap();
            let subscriber = client.receiver(&address, "temporary-topic").await.unwrap();
            let sender = client.sender("orders", "queue").await.unwrap();
            let receiver = client.receiver("orders", "queue").await.unwrap();

            let transaction = client.declare().await.unwrap();
            for (sender, receiver) in [(temporary, subscriber), (sender, receiver)] {
                client.send(sender, &TestMessage::text("a"), None).await.unwrap();
                client.send(sender, &TestMessage::text("b"), Some(&transaction)).await.unwrap();
                client.grant(receiver, 10).await;
                client.receive(receiver).await.unwrap();
            }
            if is_orderly {
                client.close().await.unwrap();
            }
            drop(client);
            sleep(30 * SECOND).await;

            assert!(cluster.native(1).admin().clients(None, Some("brief")).await.unwrap().clients.is_empty());
            assert!(cluster.gateway(1).named_pools().all(|(name, pool)| !name.starts_with("amqp") || pool.used() == 0));
            let tasks = count_tasks();
            assert!(tasks <= *tasks_after_first.get_or_insert(tasks), "{tasks} tasks, after {tasks_after_first:?}");
        }
    });
}

#[test]
fn node_that_shuts_down_confirms_the_sends_in_flight_and_tells_its_clients_to_fail_over() {
    run(3, async |cluster: &Cluster| {
        let client = cluster.connect(1).await;
        let link = client.sender("orders", "queue").await.unwrap();
        let delivery = client.start_send(link, TestMessage::text("a").to_bytes(), None).await;
        cluster.running(1).shutdown().await.unwrap();

        client.outcome(delivery).await.unwrap();
        let error = client.closed().await.unwrap_err();
        assert_eq!(error.condition, condition::CONNECTION_FORCED);
        assert!(error.description.contains("shutting down"), "{error}");

        // The simulated network still sends the node's heartbeats, but nothing responds to a claim.
        cluster.send_texts(2, "orders", "queue", &["b"]).await;
    });
}
