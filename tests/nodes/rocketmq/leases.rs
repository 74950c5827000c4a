//! Consumption through work queues: attempts, receipts, filters, order and automatic renewal.

use super::fixture::{Cluster, run};
use highwater_broker::security::auth::Caller;
use highwater_client::Record;
use highwater_gateway::rocketmq::{
    Context, ErrorKind, filter,
    groups::{self, GroupSettings},
    leases::{self, Leased, Outcome, Receipt, Receive, Renewer},
};
use highwater_protocol::{
    api::Verdict,
    clock,
    types::{GroupName, TopicName},
};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const TOPIC: TopicName = TopicName::from_static("orders");
const GROUP: GroupName = GroupName::from_static("billing");

/// Creates the context of a connection to a node.
pub(super) fn context_for(cluster: &Cluster, node: u32, caller: Caller) -> Context {
    let gateway = cluster.gateway(node);
    let pools = gateway.pools().clone();
    let broker = gateway.broker_for(caller, &pools);
    Context::new(gateway, broker, pools)
}

pub(super) fn context(cluster: &Cluster, node: u32) -> Context {
    context_for(cluster, node, Caller::in_process())
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Asks for one message.
pub(super) fn request(invisible_s: u64, wait_s: u64) -> Receive {
    let (invisible, wait) = (seconds(invisible_s), seconds(wait_s));
    Receive {
        group: GROUP,
        topic: TOPIC,
        partition: None,
        filter: None,
        count: 1,
        bytes_max: 1 << 20,
        invisible,
        wait,
        worker: "w".into(),
    }
}

async fn receive(context: &Context, request: Receive) -> Vec<Leased> {
    Box::pin(leases::receive(context, &request)).await.unwrap()
}

async fn publish(context: &Context, record: Record) {
    context.client().publish(record).await.unwrap();
}

async fn acknowledge(context: &Context, message: &Leased) -> Outcome {
    let receipt = message.receipt.to_string().parse().unwrap();
    leases::settle(context, &GROUP, &TOPIC, receipt, Verdict::Accept).await.unwrap()
}

async fn change_invisible(context: &Context, message: &Leased, invisible_s: u64) -> Outcome {
    leases::change_invisible(context, &GROUP, &TOPIC, message.receipt, seconds(invisible_s)).await.unwrap()
}

/// Returns the offset and the attempt of each message.
fn attempts(messages: &[Leased]) -> Vec<(u64, u32)> {
    messages.iter().map(|message| (message.delivery.offset, message.delivery.attempt)).collect()
}

#[test]
fn unacknowledged_messages_return_together_until_they_are_dead_letters() {
    run(1, async |cluster: &Cluster| {
        cluster.create_topic("orders", 1).await;
        let context = context(cluster, 1);
        for _ in 0..3 {
            publish(&context, Record::new(TOPIC, "order")).await;
        }

        let batch = || Receive { count: 10, ..request(1, 3) };
        let first = receive(&context, batch()).await;
        assert_eq!(attempts(&first), [(0, 1), (1, 1), (2, 1)]);
        assert_eq!(leases::dead_letter(&context, &GROUP, &TOPIC, first[2].receipt).await, Ok(Outcome::Done));
        for attempt in 2..=17 {
            assert_eq!(attempts(&receive(&context, batch()).await), [(0, attempt), (1, attempt)]);
        }
        assert_eq!(acknowledge(&context, &first[0]).await, Outcome::Expired);
        assert!(receive(&context, batch()).await.is_empty());

        let mut letters = context.client().read_all(&GROUP.dead_letter_topic().unwrap()).await.unwrap();
        let mut count = 0;
        while let Some(records) = letters.next().await.unwrap() {
            count += records.len();
        }
        assert_eq!(count, 3);
    });
}

#[test]
fn receipts_and_invisible_durations_survive_the_death_of_the_leader_that_issued_them() {
    run(3, async |cluster: &Cluster| {
        cluster.create_topic("orders", 1).await;
        let leader = cluster.leader(&TOPIC, 0).await;
        let first = context(cluster, leader.0);
        for _ in 0..3 {
            publish(&first, Record::new(TOPIC, "order")).await;
        }
        let held = receive(&first, Receive { count: 2, ..request(10, 5) }).await;
        assert_eq!(change_invisible(&first, &held[0], 600).await, Outcome::Done);
        assert_eq!(change_invisible(&first, &held[1], 60).await, Outcome::Done);
        let changed_at = clock::now();

        sleep(seconds(40)).await;
        cluster.kill(leader);
        let second = context(cluster, leader.0 % 3 + 1);
        assert_eq!(acknowledge(&second, &held[0]).await, Outcome::Done);
        assert_eq!(acknowledge(&second, &held[0]).await, Outcome::Done);

        assert_eq!(attempts(&receive(&second, request(600, 5)).await), [(2, 1)]);
        assert_eq!(attempts(&receive(&second, request(600, 60)).await), [(1, 2)]);
        assert!((seconds(59)..seconds(80)).contains(&(clock::now() - changed_at)));
    });
}

#[test]
fn waiting_and_cancelled_receives_on_many_partitions_charge_no_attempt() {
    run(3, async |cluster: &Cluster| {
        cluster.create_topic("orders", 3).await;
        let context = context(cluster, 1);
        assert!(receive(&context, request(600, 1)).await.is_empty());

        let produce = async {
            sleep(seconds(1)).await;
            for partition in (0..3).cycle().take(12) {
                publish(&context, Record::new(TOPIC, "order").partition(partition)).await;
            }
        };
        let (mut received, ()) = futures_util::future::join(receive(&context, request(600, 5)), produce).await;
        assert_eq!(received.len(), 1);

        for micros in (0..6_000).step_by(1_000) {
            let receiving = timeout(Duration::from_micros(micros), receive(&context, request(600, 5)));
            received.extend(receiving.await.unwrap_or_default());
        }
        while received.len() < 12 {
            let more = receive(&context, Receive { count: 12, ..request(600, 5) }).await;
            assert!(!more.is_empty(), "a message is leased but was not delivered");
            received.extend(more);
        }
        assert!(received.iter().all(|message| message.delivery.attempt == 1));
    });
}

#[test]
fn messages_that_the_subscription_does_not_match_leave_the_queue() {
    run(1, async |cluster: &Cluster| {
        cluster.create_topic("orders", 1).await;
        let context = context(cluster, 1);
        for tag in ["b", "b", "a", "b"] {
            publish(&context, Record::new(TOPIC, "order").header("TAGS", tag)).await;
        }

        let tagged = || Receive { filter: filter::parse("TAG", "a").unwrap(), ..request(60, 2) };
        let received = receive(&context, tagged()).await;
        assert_eq!(attempts(&received), [(2, 1)]);
        assert_eq!(acknowledge(&context, &received[0]).await, Outcome::Done);
        assert!(receive(&context, tagged()).await.is_empty());

        let states = context.client().admin().describe_queue(&GROUP, &[TOPIC], None).await.unwrap();
        assert_eq!((states[0].state.unsettled, states[0].state.accepted), (0, 1));
    });
}

#[test]
fn fifo_group_gets_the_messages_of_a_key_in_order_although_they_are_acknowledged_out_of_order() {
    run(1, async |cluster: &Cluster| {
        cluster.create_topic("orders", 1).await;
        let context = context(cluster, 1);
        assert!(receive(&context, request(60, 1)).await.is_empty());
        let settings = GroupSettings { fifo: true, ..GroupSettings::default() };
        let unchanged = async { Ok::<_, highwater_protocol::api::Refused>(()) };
        context.broker().change_group_queues(&GROUP, Some(settings.queue()), unchanged).await.unwrap();
        assert!(receive(&context, request(60, 1)).await.is_empty());

        for key in ["a", "a", "b", "a", "a", "a"] {
            publish(&context, Record::new(TOPIC, "order").key(key)).await;
        }
        let batch = |count, invisible_s| Receive { count, ..request(invisible_s, 5) };
        let first = receive(&context, batch(4, 600)).await;
        assert_eq!(attempts(&first), [(0, 1), (1, 1), (2, 1), (3, 1)]);
        for message in &first[1..] {
            assert_eq!(acknowledge(&context, message).await, Outcome::Done);
        }
        assert!(receive(&context, batch(4, 600)).await.is_empty());

        // The messages after a failed one return with it, and are not charged.
        assert_eq!(change_invisible(&context, &first[0], 0).await, Outcome::Done);
        assert_eq!(attempts(&receive(&context, batch(3, 2)).await), [(0, 2), (1, 1), (3, 1)]);
        let third = receive(&context, batch(4, 600)).await;
        assert_eq!(attempts(&third), [(0, 3), (1, 1), (3, 1), (4, 1)]);

        assert_eq!(acknowledge(&context, &third[3]).await, Outcome::Done);
        let outcomes = futures_util::future::join_all(third[..3].iter().map(|it| acknowledge(&context, it))).await;
        assert_eq!(outcomes, [Outcome::Done; 3]);
        assert_eq!(attempts(&receive(&context, batch(4, 600)).await), [(5, 1)]);
    });
}

#[test]
fn group_config_applies_to_a_queue_that_was_created_from_an_older_export() {
    run(3, async |cluster: &Cluster| {
        let queue = format!("dead={}", GROUP.dead_letter_topic().unwrap());
        let topic = highwater::client::NewTopic::new(TOPIC).setting(format!("queue.{GROUP}"), queue);
        cluster.client(1).admin().create_topic(topic).await.unwrap();
        let context = context(cluster, 1);
        let config = serde_json::json!({ "consumeMessageOrderly": true });
        let change = async { groups::set_config(&context, &GROUP, config.as_object().cloned()).await };
        let settings = highwater_broker::operations::on_demand::GroupQueue { is_fifo: true, retries_max: 16 };
        context.broker().change_group_queues(&GROUP, Some(settings), change).await.unwrap();
        for _ in 0..2 {
            publish(&context, Record::new(TOPIC, "order").key("a")).await;
        }

        let one = || Receive { count: 1, ..request(600, 10) };
        assert_eq!(attempts(&receive(&context, one()).await), [(0, 1)]);
        assert!(receive(&context, one()).await.is_empty());
    });
}

#[test]
fn fifo_messages_that_were_received_together_keep_their_order_under_a_new_leader() {
    run(3, async |cluster: &Cluster| {
        cluster.create_topic("orders", 1).await;
        let leader = cluster.leader(&TOPIC, 0).await;
        let context = context(cluster, leader.0 % 3 + 1);
        let config = serde_json::json!({ "consumeMessageOrderly": true });
        groups::set_config(&context, &GROUP, config.as_object().cloned()).await.unwrap();
        for _ in 0..4 {
            publish(&context, Record::new(TOPIC, "order").key("a")).await;
        }

        let batch = || Receive { count: 3, ..request(600, 10) };
        let held = receive(&context, batch()).await;
        assert_eq!(attempts(&held), [(0, 1), (1, 1), (2, 1)]);
        cluster.kill(leader);
        for message in &held {
            assert!(receive(&context, batch()).await.is_empty());
            assert_eq!(acknowledge(&context, message).await, Outcome::Done);
        }
        assert_eq!(attempts(&receive(&context, batch()).await), [(3, 1)]);
    });
}

#[test]
fn push_consumer_keeps_its_messages_until_it_changes_their_duration_or_leaves() {
    run(1, async |cluster: &Cluster| {
        cluster.create_topic("orders", 1).await;
        let (push, other) = (context(cluster, 1), context(cluster, 1));
        for _ in 0..3 {
            publish(&push, Record::new(TOPIC, "order")).await;
        }

        let renewer = Renewer::new(&push);
        let batch = Receive { count: 10, ..request(0, 5) };
        renewer.receive(&push, &batch, Some("attempt")).await.unwrap();
        let held = renewer.receive(&push, &batch, Some("attempt")).await.unwrap();
        assert_eq!(attempts(&held), [(0, 1), (1, 1), (2, 1)]);

        // The renewer is not told of these requests, as if they went through another node.
        assert_eq!(change_invisible(&other, &held[0], 45).await, Outcome::Done);
        assert_eq!(attempts(&receive(&other, request(600, 50)).await), [(0, 2)]);
        assert_eq!(change_invisible(&other, &held[1], 600).await, Outcome::Done);

        drop(renewer);
        assert_eq!(attempts(&receive(&other, Receive { count: 10, ..request(600, 3) }).await), [(2, 2)]);
    });
}

#[test]
fn invalid_receive_or_receipt_is_rejected() {
    run(1, async |cluster: &Cluster| {
        cluster.create_topic("orders", 1).await;
        let context = context(cluster, 1);
        for (request, kind) in [
            (request(13 * 3_600, 1), ErrorKind::InvalidRequest),
            (Receive { count: 0, ..request(10, 1) }, ErrorKind::InvalidRequest),
            (Receive { partition: Some(1), ..request(10, 1) }, ErrorKind::NotFound),
            (Receive { topic: TopicName::from_static("missing"), ..request(10, 1) }, ErrorKind::TopicNotFound),
        ] {
            assert_eq!(leases::receive(&context, &request).await.unwrap_err().kind, kind, "{request:?}");
        }

        for text in ["", "1-0-0", "1-0-0-0", "x-0-0-1", "1-0-18446744073709551615-1"] {
            assert!(text.parse::<Receipt>().is_err(), "{text}");
        }
        let foreign = "1-0-0-1".parse().unwrap();
        assert_eq!(leases::settle(&context, &GROUP, &TOPIC, foreign, Verdict::Return).await, Ok(Outcome::Expired));
    });
}

#[test]
fn timed_leases_are_logged_as_in_the_golden_file() {
    use highwater_broker::queue::machine::{LeaseHolder, LeaseKind, RangeUpdate, RecordChange, UpdateRecords};

    let updates = [(0, LeaseKind::Timed), (1, LeaseKind::Fixed)].map(|(first, kind)| {
        let holder = Some(Box::new(LeaseHolder { lease_ms: 30_000, is_durable: true, kind, ..Default::default() }));
        RangeUpdate { first, end: first + 1, change: RecordChange::Lease { lease: 7, until_ms: 31_000, holder } }
    });
    let command = UpdateRecords { queue: 5, updates: updates.into() }.command();
    highwater_raft::testing::golden("machines/timed-leases.hex", &command.body);
}

#[test]
fn properties_that_native_queues_obey_hide_no_message_and_the_queue_holds_nothing_back() {
    run(1, async |cluster: &Cluster| {
        cluster.create_topic("orders", 1).await;
        let context = context(cluster, 1);
        publish(&context, Record::new(TOPIC, "a").header("target-queue", "other")).await;
        publish(&context, Record::new(TOPIC, "b").header("expires-at-ms", "1")).await;
        assert_eq!(attempts(&receive(&context, Receive { count: 10, ..request(10, 3) }).await), [(0, 1), (1, 1)]);

        let admin = context.client().admin();
        admin.alter_topic(&TOPIC, vec![("retention.ms".into(), Some("1000".into()))], 0).await.unwrap();
        sleep(seconds(70)).await;
        assert_eq!(admin.list_offsets(&TOPIC, highwater_protocol::types::Position::Earliest).await.unwrap()[&0], 2);
    });
}
