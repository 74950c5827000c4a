//! Request and reply, between RocketMQ's clients and with native ones.

use super::{Cluster, ORDERS, SEND, SendRequest, read, run};
use highwater_client::{Delivery, Record, Reply};
use highwater_gateway::rocketmq::{
    message::{Message, Properties},
    remoting::{Command, Status},
};
use std::time::Duration;

/// Builds the reply to a request from the properties that `MessageUtil.createReplyMessage` copies.
fn reply_to(cluster: &Cluster, request: &Delivery, body: &'static str) -> Command {
    let request = Message::from_delivery(request.clone());
    let properties = ["REPLY_TO_CLIENT", "CORRELATION_ID"].map(|name| (name, request.properties.get(name).unwrap()));
    SendRequest { code: 325, topic: "DefaultCluster_REPLY_TOPIC", properties: &properties, ..SEND }
        .command(cluster, body)
}

#[test]
fn rocketmq_request_gets_replies_through_another_node_until_its_connection_ends() {
    run(3, async |cluster| {
        cluster.create_topic("orders", 1).await;
        let requester = cluster.connect(1);
        let replier = cluster.connect(2);
        let properties = &[("REPLY_TO_CLIENT", "host@1"), ("CORRELATION_ID", "c-1")];
        requester.ok(SendRequest { properties, ..SEND }.command(cluster, "ping")).await;
        let request = read(cluster, 2, 0, 1).await.remove(0);

        replier.ok(reply_to(cluster, &request, "pong")).await;
        cluster.client(3).reply(&request, Reply::new("native")).await.unwrap();
        for body in ["pong", "native"] {
            let pushed = requester.request().await;
            assert_eq!((pushed.code, &pushed.body[..]), (326, body.as_bytes()));
            assert_eq!(Properties::parse(pushed.text("properties").unwrap()).get("CORRELATION_ID"), Some("c-1"));
            requester.respond(&pushed, Status::SUCCESS).await;
        }

        let unaddressed = SendRequest { code: 325, topic: "DefaultCluster_REPLY_TOPIC", properties, ..SEND };
        assert_eq!(replier.call(unaddressed.command(cluster, "")).await.status(), Status::INVALID_PARAMETER);

        drop(requester);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(replier.call(reply_to(cluster, &request, "late")).await.status(), Status::SYSTEM_ERROR);
    });
}

#[test]
fn native_request_gets_the_reply_of_a_rocketmq_client() {
    run(1, async |cluster| {
        cluster.create_topic("orders", 1).await;
        let request = cluster.client(1).request(Record::new(ORDERS, "ping")).into_future();
        let serve = async {
            let request = read(cluster, 1, 0, 1).await.remove(0);
            cluster.connect(1).ok(reply_to(cluster, &request, "pong")).await;
        };
        let (reply, ()) = tokio::join!(request, serve);
        assert_eq!(reply.unwrap().text().unwrap(), "pong");
    });
}
