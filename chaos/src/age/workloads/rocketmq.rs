//! Clients of RocketMQ's Remoting protocol.

use super::{Life, topic};
use anyhow::{Context as _, Result, ensure};
use highwater::{NewTopic, TopicName};
use highwater_gateway::rocketmq::remoting::{
    Command, Status,
    frame::{self, Encoding},
    in_process::read_command,
};
use serde_json::json;
use tokio::io::{AsyncWriteExt as _, DuplexStream};

const TOPIC: TopicName = topic("rocketmq-orders");
const LASTING_GROUP: &str = "rocketmq-billing";
/// The position of the physical offset in a pulled message.
const PHYSICAL_OFFSET: std::ops::Range<usize> = 28..36;

async fn call(stream: &mut DuplexStream, request: Command) -> Result<Command> {
    stream.write_all(&frame::encode(&request, Encoding::Binary)).await?;
    loop {
        // The node also sends requests, about rebalances and undecided transactions.
        let response = read_command(stream).await?;
        if response.is_response() {
            let Command { code, remark, .. } = &response;
            ensure!(response.status() == Status::SUCCESS, "request {} failed with {code}: {remark}", request.code);
            return Ok(response);
        }
    }
}

fn heartbeat(client: &str, group: &str) -> Command {
    let subscription = json!({ "topic": TOPIC.as_str(), "subString": "*", "expressionType": "TAG", "subVersion": 1 });
    let consumer = json!({
        "groupName": group,
        "consumeType": "CONSUME_PASSIVELY",
        "messageModel": "CLUSTERING",
        "consumeFromWhere": "CONSUME_FROM_LAST_OFFSET",
        "subscriptionDataSet": [subscription],
    });
    Command::new(34).body(json!({ "clientID": client, "consumerDataSet": [consumer] }).to_string())
}

/// Plain, delayed and transactional messages; and consumers that lock, pull, commit and send back.
pub(super) async fn messages(mut life: Life) -> Result<()> {
    life.create_topics([NewTopic::new(TOPIC)]).await?.close();
    let lasting = &mut life.cluster.node(1).local_rocketmq();

    while let Some(generation) = life.next().await {
        let send = |system_flags: u32, properties: &str| {
            let request = Command::new(310).field("a", "shop").field("b", TOPIC).field("c", "TBW102").field("d", 1);
            let request = request.field("e", 0).field("f", system_flags).field("g", life.cluster.now_ms());
            request.field("h", 0).field("i", properties).body("order")
        };
        let sent = call(lasting, send(0, "")).await?;
        let offset: u64 = sent.get("queueOffset").context("the response has no offset")?.parse()?;
        call(lasting, send(0, "DELAY\u{1}1\u{2}")).await?;
        for decision in [8, 12] {
            let half = call(lasting, send(4, "UNIQ_KEY\u{1}ID\u{2}TRAN_MSG\u{1}true\u{2}PGROUP\u{1}shop\u{2}")).await?;
            let id = half.get("transactionId").context("the response has no transaction id")?;
            call(lasting, Command::new(37).field("transactionId", id).field("commitOrRollback", decision)).await?;
        }

        let visitor = &mut life.cluster.node(generation.node()).local_rocketmq();
        let client = generation.text("client");
        for group in [LASTING_GROUP, &generation.text("rocketmq-abandoned")] {
            call(visitor, heartbeat(&client, group)).await?;
            let queues = [json!({ "topic": TOPIC.as_str(), "brokerName": "highwater", "queueId": 0 })];
            let lock = json!({ "consumerGroup": group, "clientId": client, "mqSet": queues });
            call(visitor, Command::new(41).body(lock.to_string())).await?;

            let in_queue =
                |code| Command::new(code).field("consumerGroup", group).field("topic", TOPIC).field("queueId", 0);
            let pull = in_queue(11).field("queueOffset", offset).field("maxMsgNums", 1).field("commitOffset", 0);
            let pull = pull.field("sysFlag", 6).field("suspendTimeoutMillis", 10_000).field("subscription", "*");
            let pulled = call(visitor, pull.field("expressionType", "TAG").field("subVersion", 1)).await?;
            call(visitor, in_queue(15).field("commitOffset", offset + 1)).await?;

            // The message is retried, and becomes a dead letter.
            let position = pulled.body.get(PHYSICAL_OFFSET).context("the pulled message is too short")?;
            let position = i64::from_be_bytes(position.try_into()?);
            for delay_level in [1, -1].into_iter().filter(|_| group == LASTING_GROUP) {
                let send_back = Command::new(36).field("group", group).field("originTopic", TOPIC);
                let send_back = send_back.field("offset", position).field("delayLevel", delay_level);
                call(visitor, send_back.field("maxReconsumeTimes", 16)).await?;
            }
        }
    }
    Ok(())
}
