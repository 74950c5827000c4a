//! Tests of which record a queue delivers next: filters, priorities and expiry.

use super::*;
use highwater_client::QueueQuery;

async fn produce_records(client: &Client, count: u32, customize: impl Fn(u32, Record) -> Record) {
    let producer = client.producer().build();
    for n in 0..count {
        drop(producer.send(customize(n, Record::new(jobs_topic(), n.to_string()))).await.unwrap());
    }
    producer.close().await.unwrap();
}

fn with_colour(n: u32, record: Record) -> Record {
    record.header("colour", if n.is_multiple_of(2) { "red" } else { "blue" })
}

async fn start_filtered_worker(client: &Client, filter: &str) -> Jobs {
    client.worker(workers_group()).filter(filter.parse().unwrap()).jobs().await.unwrap()
}

#[test]
fn workers_with_different_filters_each_receive_only_their_records() {
    in_both_modes("", 0, async |cluster, client| {
        let mut red = start_filtered_worker(client, "colour = 'red'").await;
        produce_records(client, 8, |n, record| with_colour(n, record).key(n.to_string())).await;
        assert_eq!(process_in_turn(&mut red).await, [0, 2, 4, 6]);
        assert_eq!(queue_state(client).await.unsettled, 4);

        replace_leader(cluster).await;
        let mut blue = start_filtered_worker(client, "colour <> 'red'").await;
        next_job(&mut blue).await.fail(Failure::again("retry").after(Duration::from_secs(2))).await.unwrap();
        assert_eq!(process_in_turn(&mut blue).await, [3, 5, 7]);
        assert!(timeout(Duration::from_secs(3), red.next()).await.is_err(), "a retry should be filtered too");
        assert_eq!(process_in_turn(&mut blue).await, [1]);
    });
}

#[test]
fn filtered_workers_of_a_keyed_queue_take_turns_in_the_order_of_the_key() {
    TestCluster::builder().nodes(1).seed(90).run(async |cluster| {
        let client = setup(&cluster, 1, "mode=keyed", 0).await;
        produce_records(&client, 6, |n, record| with_colour(n, record).key("k")).await;
        let mut blue = start_filtered_worker(&client, "colour = 'blue'").await;
        assert!(drain_jobs(&mut blue).await.is_empty(), "the key's oldest record is red");

        let mut red = start_filtered_worker(&client, "colour = 'red'").await;
        for n in 0..6_u32 {
            let job = next_job(if n.is_multiple_of(2) { &mut red } else { &mut blue }).await;
            assert_eq!((record_number(&job.record), job.record.attempt), (n, 1));
            job.done().await.unwrap();
        }
    });
}

#[test]
fn idle_filtered_worker_is_woken_for_its_record_although_another_has_waited_longer() {
    TestCluster::builder().nodes(1).seed(91).run(async |cluster| {
        let client = setup(&cluster, 1, "", 0).await;
        let mut blue = start_filtered_worker(&client, "colour = 'blue'").await;
        assert!(drain_jobs(&mut blue).await.is_empty());
        let mut red = start_filtered_worker(&client, "colour = 'red'").await;
        assert!(drain_jobs(&mut red).await.is_empty());

        produce_records(&client, 1, with_colour).await;
        assert_eq!(process_in_turn(&mut red).await, [0]);
    });
}

#[test]
fn queue_with_a_filter_removes_the_records_that_do_not_match() {
    in_both_modes("filter=colour = 'blue'", 0, async |cluster, client| {
        produce_records(client, 7, |n, record| with_colour(n, record).key("k")).await;
        assert_eq!(process_in_turn(&mut start_worker(client, 1).await).await, [1, 3, 5]);

        replace_leader(cluster).await;
        let states = client.admin().inspect_queue(&workers_group(), &[jobs_topic()], QueueQuery::default()).await;
        let (queue, details) = states.unwrap().remove(0);
        assert_eq!((queue.state.unsettled, queue.state.accepted, details.filtered), (0, 3, 4));
    });
}

#[test]
fn queue_with_priorities_delivers_the_highest_first_and_equal_ones_in_offset_order() {
    in_both_modes("priorities=on", 0, async |cluster, client| {
        let priorities = [Some(0), None, Some(9), Some(5), Some(9), Some(3), Some(4)];
        produce_records(client, 7, |n, record| {
            let record = record.key(n.to_string());
            priorities[n as usize].into_iter().fold(record, Record::priority)
        })
        .await;

        replace_leader(cluster).await;
        let mut jobs = start_worker(client, 1).await;
        let first = next_job(&mut jobs).await;
        assert_eq!(record_number(&first.record), 2);
        first.done().await.unwrap();
        assert_eq!(process_in_turn(&mut jobs).await, [4, 3, 1, 6, 5, 0]);
    });
}

#[test]
fn priority_neither_reorders_a_key_nor_applies_in_a_queue_without_priorities() {
    for queue in ["mode=keyed priorities=on", "mode=any"] {
        TestCluster::builder().nodes(1).seed(93).run(async |cluster| {
            let client = setup(&cluster, 1, queue, 0).await;
            produce_records(&client, 3, |n, record| record.key("k").priority(u8::try_from(3 * n).unwrap())).await;
            assert_eq!(process_in_turn(&mut start_worker(&client, 1).await).await, [0, 1, 2], "{queue}");
        });
    }
}

#[test]
fn urgent_record_overtakes_a_long_backlog() {
    TestCluster::builder().nodes(1).seed(94).run(async |cluster| {
        let client = setup(&cluster, 1, "priorities=on", 0).await;
        produce_records(&client, 20_000, |n, record| if n == 19_999 { record.priority(9) } else { record }).await;
        assert_eq!(record_number(&next_job(&mut start_worker(&client, 1).await).await.record), 19_999);
    });
}

#[test]
fn live_record_after_many_expired_ones_is_delivered_without_a_round_for_each() {
    in_both_modes("", 0, async |cluster, client| {
        let expiry_ms = cluster.now_ms();
        produce_records(
            client,
            5_001,
            |n, record| {
                if n < 5_000 { record.key("k").expires_at(expiry_ms) } else { record.key("k") }
            },
        )
        .await;

        let started_ms = cluster.now_ms();
        let job = next_job(&mut start_worker(client, 1).await).await;
        assert_eq!(record_number(&job.record), 5_000);
        assert!(cluster.now_ms() - started_ms < 500, "{} ms", cluster.now_ms() - started_ms);
        wait_for_state(client, |state| state.expired == 5_000).await;
    });
}
