//! Presence, queue locks, commits and the administration of subscription groups.

use super::fixture::{Cluster, TestClient, run};
use highwater_client::GroupCoordinator;
use highwater_gateway::rocketmq::{
    groups::GroupSettings,
    remoting::{Command, Status},
};
use highwater_protocol::{
    api::{self, Code, Message, Verdict},
    types::{GroupName, NodeId, Position},
};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{sleep, timeout};

fn billing() -> GroupName {
    "billing".parse().unwrap()
}

fn about_billing(code: i32) -> Command {
    Command::new(code).field("consumerGroup", "billing")
}

fn body(response: &Command) -> Value {
    response.json().unwrap()
}

fn heartbeat_with(client: &str, model: &str, tags: &str) -> Command {
    let subscriptions = [("orders", tags), ("%RETRY%billing", "*")]
        .map(|(topic, tags)| json!({ "topic": topic, "subString": tags, "expressionType": "TAG", "subVersion": 1 }));
    let consumer = json!({
        "groupName": "billing",
        "consumeType": "CONSUME_PASSIVELY",
        "messageModel": model,
        "consumeFromWhere": "CONSUME_FROM_LAST_OFFSET",
        "subscriptionDataSet": subscriptions,
    });
    Command::new(34).body(json!({ "clientID": client, "consumerDataSet": [consumer] }).to_string())
}

fn heartbeat(client: &str) -> Command {
    heartbeat_with(client, "CLUSTERING", "*")
}

fn commit(offset: u64) -> Command {
    about_billing(15).field("topic", "orders").field("queueId", 0).field("commitOffset", offset)
}

/// A pull that does not wait, with a commit that nobody waits for.
fn pull_with_commit(offset: u64) -> Command {
    let pull = Command { code: 11, ..commit(offset) }.field("queueOffset", 0).field("maxMsgNums", 1);
    pull.field("sysFlag", 5).field("subscription", "*").field("subVersion", 1).field("suspendTimeoutMillis", 0)
}

fn lock_request(code: i32, client: &str) -> Command {
    let queues = ["orders", "%RETRY%billing"].map(|topic| json!({ "topic": topic, "brokerName": "b", "queueId": 0 }));
    Command::new(code).body(json!({ "consumerGroup": "billing", "clientId": client, "mqSet": queues }).to_string())
}

async fn join(cluster: &Cluster, node: u32, client: &str) -> TestClient {
    let connection = cluster.connect(node);
    connection.ok(heartbeat(client)).await;
    connection
}

async fn consumer_ids(connection: &TestClient) -> Value {
    body(&connection.ok(about_billing(38)).await)["consumerIdList"].take()
}

/// Lists the consumers after each notice, as clients do, until the list is `expected`.
async fn wait_for_notice_of(connection: &TestClient, expected: &[&str]) {
    loop {
        let notice = connection.request().await;
        assert_eq!((notice.code, notice.get("consumerGroup"), notice.is_one_way()), (40, Some("billing"), true));
        if consumer_ids(connection).await == json!(expected) {
            return;
        }
    }
}

async fn drain_notices(connection: &TestClient) {
    while timeout(Duration::from_millis(200), connection.request()).await.is_ok() {}
}

async fn count_locks(connection: &TestClient, client: &str) -> usize {
    body(&connection.ok(lock_request(41, client)).await)["lockOKMQSet"].as_array().unwrap().len()
}

async fn committed(cluster: &Cluster) -> Option<u64> {
    let offsets = cluster.client(1).admin().committed(&billing(), &"orders".parse().unwrap()).await;
    offsets.ok()?.get(&0).copied()
}

/// Returns the node of the group's coordinator, and the other two.
fn nodes_by_role(cluster: &Cluster) -> [u32; 3] {
    let NodeId(coordinator) = cluster.running(1).groups().coordinator_of(&billing()).1.unwrap();
    [coordinator, coordinator % 3 + 1, (coordinator + 1) % 3 + 1]
}

#[test]
fn consumer_is_listed_once_at_every_node_until_its_last_connection_has_left() {
    run(3, async |cluster| {
        cluster.create_topic("orders", 1).await;
        let a = [join(cluster, 1, "a@1").await, join(cluster, 2, "a@1").await];
        let b = join(cluster, 3, "b@1").await;
        for connection in [&a[0], &a[1], &b] {
            wait_for_notice_of(connection, &["a@1", "b@1"]).await;
        }
        assert_eq!(cluster.client(1).admin().groups().await.unwrap().groups[0].members, 2);

        // A new subscription replaces the member without a gap, so the other clients have nothing to do.
        drain_notices(&a[0]).await;
        b.ok(heartbeat_with("b@1", "CLUSTERING", "paid")).await;
        assert!(timeout(Duration::from_millis(200), a[0].request()).await.is_err());

        a[0].ok(about_billing(35).field("clientID", "a@1")).await;
        assert_eq!(consumer_ids(&b).await, json!(["a@1", "b@1"]));
        drain_notices(&b).await;
        drop(a);
        timeout(Duration::from_secs(1), wait_for_notice_of(&b, &["b@1"])).await.unwrap();
    });
}

#[test]
fn death_of_the_coordinators_node_keeps_locks_and_the_clients_of_other_nodes() {
    run(3, async |cluster| {
        cluster.create_topic("orders", 1).await;
        assert_eq!(count_locks(&cluster.connect(1), "a@1").await, 2);
        let [coordinator, second, third] = nodes_by_role(cluster);
        let _a = [join(cluster, coordinator, "a@1").await, join(cluster, second, "a@1").await];
        let b = join(cluster, third, "b@1").await;
        let _c = join(cluster, coordinator, "c@1").await;

        sleep(Duration::from_secs(10)).await;
        cluster.kill(NodeId(coordinator));
        assert_eq!(consumer_ids(&b).await, json!(["a@1", "b@1", "c@1"]));
        let elected = tokio::time::Instant::now();
        wait_for_notice_of(&b, &["a@1", "b@1"]).await;

        tokio::time::sleep_until(elected + Duration::from_secs(55)).await;
        assert_eq!(count_locks(&b, "b@1").await, 0, "the time of a lock restarts at an election");
        sleep(Duration::from_secs(6)).await;
        assert_eq!(count_locks(&b, "b@1").await, 2);
        assert_eq!(consumer_ids(&b).await, json!(["a@1", "b@1"]));
    });
}

#[test]
fn silent_consumer_leaves_after_two_minutes_and_returns_with_its_next_heartbeat() {
    run(1, async |cluster| {
        let silent = join(cluster, 1, "a@1").await;
        let other = join(cluster, 1, "b@1").await;
        sleep(Duration::from_secs(115)).await;
        other.ok(heartbeat("b@1")).await;
        assert_eq!(consumer_ids(&other).await, json!(["a@1", "b@1"]));

        sleep(Duration::from_secs(10)).await;
        assert_eq!(consumer_ids(&other).await, json!(["b@1"]));
        silent.ok(heartbeat("a@1")).await;
        assert_eq!(consumer_ids(&other).await, json!(["a@1", "b@1"]));
    });
}

#[test]
fn commits_of_pulls_are_merged_and_stored_before_an_unlock_a_read_and_a_departure() {
    run(1, async |cluster| {
        cluster.create_topic("orders", 1).await;
        let a = join(cluster, 1, "a@1").await;
        let b = join(cluster, 1, "b@1").await;
        assert_eq!((count_locks(&a, "a@1").await, count_locks(&b, "b@1").await), (2, 0));
        let described = cluster.client(1).admin().describe_group(&billing()).await.unwrap();
        assert_eq!(described.partitions[0].member, Some("a_1".parse().unwrap()));

        a.ok(commit(9)).await;
        a.call(pull_with_commit(7)).await;
        assert_eq!(committed(cluster).await, Some(9));
        b.ok(lock_request(42, "b@1")).await;
        assert_eq!(count_locks(&b, "b@1").await, 0, "only the owner releases a lock");
        a.ok(lock_request(42, "a@1")).await;
        assert_eq!((committed(cluster).await, count_locks(&b, "b@1").await), (Some(7), 2));

        a.call(pull_with_commit(5)).await;
        let read = a.ok(about_billing(14).field("topic", "orders").field("queueId", 0)).await;
        assert_eq!(read.get("offset"), Some("5"));

        a.call(pull_with_commit(4)).await;
        a.ok(about_billing(35).field("clientID", "a@1")).await;
        assert_eq!(committed(cluster).await, Some(4));

        b.call(pull_with_commit(3)).await;
        sleep(Duration::from_millis(1_500)).await;
        assert_eq!(committed(cluster).await, Some(3));

        b.call(pull_with_commit(2)).await;
        drop(b);
        sleep(Duration::from_millis(500)).await;
        assert_eq!(committed(cluster).await, Some(2));
    });
}

#[test]
fn rocketmq_and_native_members_exclude_each_other_and_share_their_offsets() {
    run(1, async |cluster| {
        cluster.create_topic("orders", 1).await;
        let admin = cluster.client(1).admin();
        let native = GroupCoordinator::new(admin.clone(), billing());
        let native_join = Message::from(api::Join {
            group: billing(),
            member: None,
            topics: vec!["orders".parse().unwrap()],
            session_timeout_ms: 0,
            kind: api::GroupKind::Offset,
            start: None,
        });

        let a = join(cluster, 1, "a@1").await;
        a.ok(commit(3)).await;
        let error = native.request(native_join.clone()).await.unwrap_err();
        assert!(error.to_string().contains("consumer group billing has RocketMQ members"), "{error}");
        let error = admin.reset_group(&billing(), &[], Position::Earliest).await.unwrap_err();
        assert_eq!(error.code(), Some(Code::GroupNotEmpty));

        a.ok(about_billing(35).field("clientID", "a@1")).await;
        native.request(native_join).await.unwrap();
        for request in [heartbeat("a@1"), about_billing(38), commit(1), lock_request(41, "a@1")] {
            let response = a.call(request).await;
            assert!(response.remark.contains("consumer group billing has native members"), "{response:?}");
        }
        assert_eq!(committed(cluster).await, Some(3));
    });
}

#[test]
fn subscription_group_is_configured_described_reset_and_deleted() {
    run(1, async |cluster| {
        cluster.create_topic("orders", 1).await;
        let admin = cluster.connect(1);
        let list = async || body(&admin.ok(Command::new(201)).await)["subscriptionGroupTable"].take();
        let progress = async || String::from_utf8(admin.ok(about_billing(208)).await.body.to_vec()).unwrap();

        let config = json!({
            "groupName": "billing", "consumeEnable": true, "consumeMessageOrderly": true, "retryMaxTimes": 3,
            "retryQueueNums": 1,
        });
        admin.ok(Command::new(200).body(config.to_string())).await;
        assert_eq!(body(&admin.ok(Command::new(352).field("group", "billing")).await), config);
        assert_eq!(list().await, json!({ "billing": config }));
        assert_eq!(admin.call(about_billing(203)).await.status(), Status::CONSUMER_NOT_ONLINE);

        let a = cluster.connect(1);
        a.ok(heartbeat_with("a@1", "BroadCasting", "paid")).await;
        let clients = body(&admin.ok(about_billing(203)).await);
        assert_eq!(clients["connectionSet"][0]["clientId"], "a@1");
        assert_eq!(clients["messageModel"], "BROADCASTING");
        assert_eq!(clients["subscriptionTable"]["orders"]["subString"], "paid");

        a.ok(commit(3)).await;
        assert!(progress().await.contains(r#""consumerOffset":3"#));
        let reset = Command::new(222).field("group", "billing").field("topic", "orders").field("timestamp", -1);
        let delete = Command::new(207).field("groupName", "billing");
        assert!(admin.call(delete.clone().field("cleanOffset", true)).await.remark.contains("is not empty"));

        a.ok(about_billing(35).field("clientID", "a@1")).await;
        admin.ok(reset).await;
        admin.ok(delete.clone()).await;
        assert_eq!((list().await["billing"]["retryMaxTimes"].take(), committed(cluster).await), (json!(16), Some(0)));
        admin.ok(delete.field("removeOffset", true)).await;
        assert_eq!(list().await, json!({}));
        assert_eq!(progress().await, r#"{"consumeTps":0.0,"offsetTable":{}}"#);
    });
}

#[test]
fn reset_at_every_broker_reaches_each_running_push_consumer_once() {
    run(3, async |cluster| {
        cluster.create_topic("orders", 1).await;
        let a = [join(cluster, 1, "a@1").await, join(cluster, 2, "a@1").await];
        let b = join(cluster, 3, "b@1").await;
        b.ok(commit(3)).await;
        let reset = Command::new(222).field("group", "billing").field("topic", "orders").field("timestamp", 0);
        for node in 1..=3 {
            cluster.connect(node).ok(reset.clone()).await;
        }
        assert_eq!(committed(cluster).await, Some(0));

        // A client that joins later reads the committed offsets, and the others do not move again.
        sleep(Duration::from_secs(2)).await;
        let c = [join(cluster, 1, "c@1").await];
        let table = r#"{"offsetTable":{{"brokerName":"highwater","queueId":0,"topic":"orders"}:0}}"#;
        for (connections, count) in [(&a[..], 1), (std::slice::from_ref(&b), 1), (&c[..], 0)] {
            let mut tables = Vec::new();
            for connection in connections {
                while let Ok(request) = timeout(Duration::from_secs(2), connection.request()).await {
                    tables.extend((request.code == 220).then_some(request.body));
                }
            }
            assert_eq!(tables, vec![table; count]);
        }

        let pulling = json!({ "groupName": "billing", "consumeType": "CONSUME_ACTIVELY" });
        c[0].ok(Command::new(34).body(json!({ "clientID": "d@1", "consumerDataSet": [pulling] }).to_string())).await;
        assert!(b.call(reset).await.remark.contains("client d@1 of billing is not a Java or Go push consumer"));
    });
}

#[test]
fn malformed_and_oversized_group_requests_are_rejected_with_their_reason() {
    run(1, async |cluster| {
        let config = |config: Value| Command::new(200).body(config.to_string());
        let connection = cluster.connect(1);
        for (request, reason) in [
            (Command::new(34).body("{"), "invalid body"),
            (heartbeat(""), "client id is empty"),
            (lock_request(41, &"a".repeat(600)), "limit for the client id"),
            (about_billing(38), "client id is empty"),
            (Command::new(38).field("consumerGroup", "other"), "has no RocketMQ consumers"),
            (config(json!({ "groupName": "billing", "retryMaxTimes": -1 })), "invalid config"),
            (config(json!({ "groupName": "billing", "note": "a".repeat(5_000) })), "limit for the consumer group's"),
            (config(json!({ "groupName": "__highwater-x" })), "reserved"),
        ] {
            let response = connection.call(request).await;
            assert!(response.status() != Status::SUCCESS && response.remark.contains(reason), "{response:?}");
        }
    });
}

#[test]
fn retry_policy_of_a_group_becomes_a_list_of_delays() {
    let delays_ms = |policy: Value| {
        let settings = GroupSettings::parse(json!({ "groupRetryPolicy": policy }).as_object().unwrap()).unwrap();
        settings.retry_delays.map(|delays| delays.iter().map(Duration::as_millis).collect::<Vec<_>>())
    };

    assert_eq!(delays_ms(json!({ "type": "CUSTOMIZED" })), None);
    assert_eq!(delays_ms(json!({ "customizedRetryPolicy": { "next": [5, 7] } })), Some(vec![5, 7]));
    let policy = json!({ "initial": 5, "max": 50, "multiplier": 3 });
    assert_eq!(
        delays_ms(json!({ "type": "EXPONENTIAL", "exponentialRetryPolicy": policy })),
        Some(vec![5, 15, 45, 50])
    );
}

#[test]
fn group_keeps_its_position_when_it_changes_between_the_two_protocols() {
    use super::leases::{context, request};
    use highwater_gateway::rocketmq::leases;

    run(3, async |cluster: &Cluster| {
        cluster.create_topic("orders", 1).await;
        let orders = "orders".parse::<highwater_protocol::types::TopicName>().unwrap();
        for _ in 0..6 {
            cluster.client(1).publish(highwater_client::Record::new(orders.clone(), "order")).await.unwrap();
        }
        cluster.connect(1).ok(commit(2)).await;

        let grpc = context(cluster, 2);
        for expected in [2, 4] {
            let message = Box::pin(leases::receive(&grpc, &request(10, 3))).await.unwrap().remove(0);
            assert_eq!(message.delivery.offset, expected);
            leases::settle(&grpc, &billing(), &orders, message.receipt, Verdict::Accept).await.unwrap();

            let remoting = cluster.connect(3);
            remoting.ok(heartbeat("a")).await;
            let committed = remoting.ok(about_billing(14).field("topic", "orders").field("queueId", 0)).await;
            assert_eq!(committed.parse::<u64>("offset").unwrap(), expected + 1);
            remoting.ok(commit(expected + 2)).await;
            sleep(Duration::from_secs(1)).await;
        }

        assert_eq!(Box::pin(leases::receive(&grpc, &request(10, 3))).await.unwrap().len(), 0);
        let admin = cluster.client(1).admin();
        let reset = admin
            .reset_group(&billing(), std::slice::from_ref(&orders), highwater_protocol::types::Position::Earliest)
            .await;
        assert!(reset.unwrap_err().to_string().contains("ignores offsets"));
        cluster.connect(1).ok(commit(1)).await;
        sleep(Duration::from_secs(1)).await;
        assert_eq!(Box::pin(leases::receive(&grpc, &request(10, 3))).await.unwrap()[0].delivery.offset, 1);
    });
}

#[test]
fn broker_assigns_each_queue_to_one_client_that_asks() {
    run(1, async |cluster: &Cluster| {
        cluster.create_topic("orders", 3).await;
        let clients = [("a", cluster.connect(1)), ("b", cluster.connect(1))];
        for (id, client) in &clients {
            client.ok(heartbeat(id)).await;
        }

        let query = json!({ "topic": "orders", "consumerGroup": "billing", "clientId": "a", "strategyName": "CONSISTENT_HASH" });
        assert_ne!(clients[0].1.call(Command::new(400).body(query.to_string())).await.code, 0);
        for ((id, client), expected) in clients.iter().zip([vec![0, 1], vec![2]]) {
            let query = json!({ "topic": "orders", "consumerGroup": "billing", "clientId": id, "strategyName": "AVG" });
            let response = body(&client.ok(Command::new(400).body(query.to_string())).await);
            let assignments = response["messageQueueAssignments"].as_array().unwrap();
            assert!(assignments.iter().all(|it| it["mode"] == "PULL"));
            assert_eq!(Vec::from_iter(assignments.iter().map(|it| it["messageQueue"]["queueId"].clone())), expected);
        }
    });
}

#[test]
fn lock_is_renewed_within_the_clients_timeout_although_syncs_take_longer() {
    run(3, async |cluster| {
        cluster.create_topic("orders", 1).await;
        let (a, b) = (join(cluster, 1, "a@1").await, join(cluster, 2, "b@1").await);
        cluster.nodes().for_each(|node| cluster.disk(node).delay_syncs(Duration::from_secs(2)));
        assert_eq!(count_locks(&a, "a@1").await, 2);

        for _ in 0..4 {
            sleep(Duration::from_secs(15)).await;
            assert_eq!(timeout(Duration::from_secs(1), count_locks(&a, "a@1")).await, Ok(2));
            assert_eq!(count_locks(&b, "b@1").await, 0);
        }
    });
}
