//! Administration of topics.

use super::{SEND, SendRequest, run};
use highwater_gateway::rocketmq::remoting::{Command, Status};
use serde_json::{Value, json};

fn update(queues: u32, attributes: &str) -> Command {
    let request = Command::new(17).field("topic", "shop%orders").field("attributes", attributes).field("perm", 6);
    request.field("readQueueNums", queues).field("writeQueueNums", queues)
}

#[test]
fn rocketmq_topic_is_created_grown_and_described_and_invalid_changes_are_rejected() {
    run(1, async |cluster| {
        let admin = cluster.connect(1);
        let describe = async || {
            let config: Value = admin.ok(Command::new(351).field("topic", "shop%orders")).await.json().unwrap();
            (config["writeQueueNums"].clone(), config["attributes"].clone())
        };
        for _ in 0..2 {
            admin.ok(update(1, "+message.type=FIFO,+cleanup.policy=DELETE")).await;
        }
        admin.ok(update(2, "")).await;
        assert_eq!(describe().await, (json!(2), json!({ "message.type": "FIFO" })));

        for (request, status) in [
            (update(1, ""), Status::INVALID_PARAMETER),
            (update(0, ""), Status::INVALID_PARAMETER),
            (update(2, "+colour=red"), Status::INVALID_PARAMETER),
            (update(2, "+message.type=FAST"), Status::INVALID_PARAMETER),
            (update(2, "+cleanup.policy=COMPACTION"), Status::NOT_SUPPORTED),
            (Command::new(351).field("topic", "missing"), Status::TOPIC_NOT_EXIST),
        ] {
            assert_eq!(admin.call(request.clone()).await.status(), status, "{request:?}");
        }

        admin.ok(update(2, "-message.type")).await;
        assert_eq!(describe().await, (json!(2), json!({})));
        let all: Value = admin.ok(Command::new(21)).await.json().unwrap();
        assert_eq!(all["topicConfigTable"]["shop%orders"]["readQueueNums"], 2);
    });
}

#[test]
fn rocketmq_topic_is_listed_viewed_and_deleted_with_its_schedule() {
    run(1, async |cluster| {
        let admin = cluster.connect(1);
        let request = |code| Command::new(code).field("topic", "orders");
        let now = admin.ok(SendRequest { queue: 1, ..SEND }.command(cluster, "now")).await;
        let delayed = SendRequest { queue: 1, properties: &[("DELAY", "18")], ..SEND };
        let later = admin.ok(delayed.command(cluster, "later")).await;

        let view = |sent: &Command| {
            let id = sent.text("msgId").unwrap();
            request(33).field("offset", i64::from_str_radix(&id[id.len() - 16..], 16).unwrap())
        };
        assert!(admin.ok(view(&now)).await.body.windows(10).any(|bytes| bytes == b"now\x06orders"));
        assert_eq!(admin.call(view(&later)).await.status(), Status::SYSTEM_ERROR);

        assert_eq!(admin.ok(Command::new(206)).await.json(), Ok(json!({ "topicList": ["orders"] })));
        let stats = admin.ok(request(202)).await;
        let stats = str::from_utf8(&stats.body).unwrap();
        let last = super::read(cluster, 1, 1, 1).await[0].timestamp;
        let entry = json!({ "lastUpdateTimestamp": last, "maxOffset": 1, "minOffset": 0 });
        let entry = format!(r#""queueId":1,"topic":"orders"}}:{entry}}}}}"#);
        assert!(stats.starts_with(r#"{"offsetTable":{{"brokerName":"#) && stats.ends_with(&entry), "{stats}");

        admin.ok(request(215)).await;
        admin.ok(request(216)).await;
        assert!(cluster.client(1).admin().topics().await.unwrap().is_empty());
    });
}
