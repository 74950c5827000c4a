//! Tests of the client's shutdown and of `Admin`'s compound operations, against whole nodes.

use crate::{
    Client, Delivery, Error, ErrorKind, Failure, GroupName, NewQueue, NewTopic, Position, Record, TopicName,
    client::{DeadLetter, RecordProgress},
    testing::TestCluster,
};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const JOBS: TopicName = TopicName::from_static("jobs");
const RESULTS: TopicName = TopicName::from_static("results");
const WORKERS: GroupName = GroupName::from_static("workers");
const SECOND: Duration = Duration::from_secs(1);

async fn client_with_queue(cluster: &TestCluster, jobs: &[&'static str]) -> Client {
    let client = cluster.client().await;
    for topic in [JOBS, RESULTS] {
        client.admin().ensure_topic(NewTopic::new(topic).partitions(1)).await.unwrap();
    }
    client.admin().ensure_queue(NewQueue::new(WORKERS, [JOBS])).await.unwrap();
    for job in jobs {
        client.publish(Record::new(JOBS, *job).key(*job)).await.unwrap();
    }
    client
}

async fn end_of(cluster: &TestCluster, topic: &TopicName) -> u64 {
    cluster.client().await.admin().list_offsets(topic, Position::Latest).await.unwrap()[&0]
}

#[test]
fn ensure_topic_creates_a_topic_once_among_concurrent_callers_and_changes_no_existing_one() {
    TestCluster::builder().run(async |cluster| {
        let [first, second] = [cluster.client().await.admin(), cluster.client().await.admin()];
        let topic = NewTopic::new(JOBS).partitions(3).retention(Duration::from_secs(60));
        let (a, b) = tokio::try_join!(first.ensure_topic(topic.clone()), second.ensure_topic(topic)).unwrap();
        assert!(a.created != b.created && a.topic.id == b.topic.id);

        // Three nodes could not even serve this description.
        let again = first.ensure_topic(NewTopic::new(JOBS).partitions(5).replication_factor(5)).await.unwrap();
        assert_eq!((again.created, again.topic.partitions), (false, 3));
        assert_eq!(again.topic.settings, [("retention.ms".to_owned(), "60000".to_owned())]);

        let invalid = first.ensure_topic(NewTopic::new(RESULTS).setting("retension.ms", "1")).await;
        assert_eq!(invalid.unwrap_err().kind(), ErrorKind::Invalid);
    });
}

#[test]
fn missing_topic_is_not_found_for_every_operation() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = cluster.client().await;
        let admin = client.admin();
        let errors: [Error; 8] = [
            admin.describe_topic(&JOBS).await.unwrap_err().into(),
            admin.alter_topic(&JOBS, Vec::new(), 2).await.unwrap_err().into(),
            admin.delete_topic(&JOBS).await.unwrap_err().into(),
            admin.explain_record(&JOBS, 0, 0).await.unwrap_err(),
            admin.dead_letters(&JOBS, &WORKERS).await.unwrap_err(),
            client.publish(Record::new(JOBS, "x")).await.unwrap_err(),
            client.consumer().follow([JOBS], Position::Earliest).await.unwrap_err().into(),
            client.worker(WORKERS).topics([JOBS]).jobs().await.unwrap_err().into(),
        ];
        assert_eq!(errors.map(|error| error.kind()), [ErrorKind::NotFound; 8]);
    });
}

#[test]
fn shutdown_stores_the_buffered_records_of_live_and_dropped_producers() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = client_with_queue(&cluster, &[]).await;
        let [live, dropped] = [(); 2].map(|()| client.producer().linger(3_600 * SECOND).build());
        drop(live.send(Record::new(RESULTS, "x")).await.unwrap());
        drop(dropped.send(Record::new(RESULTS, "y")).await.unwrap());
        drop(dropped);

        timeout(SECOND, client.shutdown()).await.unwrap().unwrap();
        assert_eq!(end_of(&cluster, &RESULTS).await, 2);
        assert_eq!(live.publish(Record::new(RESULTS, "z")).await.unwrap_err().kind(), ErrorKind::Closed);
        client.shutdown().await.unwrap();
    });
}

#[test]
fn failure_whose_receipt_was_dropped_is_reported_by_close_or_else_by_shutdown() {
    for (ending, wait) in [("close", 5), ("keep", 0), ("keep", 5), ("drop", 0), ("drop", 5)] {
        TestCluster::builder().nodes(1).run(async |cluster| {
            let client = client_with_queue(&cluster, &["looks up the topic"]).await;
            let producer = client.producer().delivery_timeout(SECOND).build();
            cluster.isolate_clients(60 * SECOND);
            drop(producer.send(Record::new(JOBS, "x")).await.unwrap());
            let producer = Some(producer).filter(|_| ending != "drop");
            sleep(wait * SECOND).await;

            let error = match producer.as_ref().filter(|_| ending == "close") {
                Some(producer) => producer.close().await.unwrap_err().into(),
                None => client.shutdown().await.unwrap_err(),
            };
            assert_eq!(error.kind(), ErrorKind::TimedOut, "{ending} after {wait} s: {error}");
            client.shutdown().await.expect("a failure is reported once");
        });
    }
}

#[test]
fn closing_the_client_first_fails_everything_that_waits_at_once() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = client_with_queue(&cluster, &[]).await;
        let producer = client.producer().linger(3_600 * SECOND).build();
        let receipt = producer.send(Record::new(RESULTS, "x")).await.unwrap();
        let mut consumer = client.consumer().follow([JOBS], Position::Earliest).await.unwrap();
        let mut jobs = client.worker(WORKERS).jobs().await.unwrap();
        sleep(SECOND).await;

        client.close();
        let errors = async {
            let flushed = producer.flush().await.unwrap_err().into();
            let polled = consumer.poll(60 * SECOND).await.unwrap_err().into();
            [flushed, polled, receipt.await.unwrap_err().into(), jobs.next().await.unwrap().unwrap_err().into()]
        };
        let errors: [Error; 4] = timeout(SECOND, errors).await.unwrap();
        assert_eq!(errors.map(|error| error.kind()), [ErrorKind::Closed; 4]);
    });
}

#[test]
fn shutdown_lets_a_running_job_produce_and_finish_and_takes_no_further_one() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = client_with_queue(&cluster, &["a", "b"]).await;
        let publisher = client.clone();
        let worker = tokio::task::spawn_local(client.worker(WORKERS).run(move |_: Delivery| {
            let publisher = publisher.clone();
            async move {
                sleep(3 * SECOND).await;
                publisher.publish(Record::new(RESULTS, "done")).await?;
                Ok(())
            }
        }));
        sleep(SECOND).await;

        client.shutdown().await.unwrap();
        assert_eq!(worker.await.unwrap(), Ok(()));
        assert_eq!(end_of(&cluster, &RESULTS).await, 1);
        let queue =
            cluster.client().await.admin().describe_queue(&WORKERS, &[JOBS], None).await.unwrap().remove(0).state;
        assert_eq!((queue.accepted, queue.unsettled, queue.leased, queue.failed), (1, 1, 0, 0));
    });
}

#[test]
fn shutdown_returns_jobs_that_were_not_taken_and_gives_up_on_one_that_never_ends() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = client_with_queue(&cluster, &["a", "b"]).await;
        let mut jobs = client.worker(WORKERS).concurrency(2).jobs().await.unwrap();
        sleep(SECOND).await;
        timeout(SECOND, client.shutdown()).await.unwrap().unwrap();
        assert!(jobs.next().await.is_none());

        let client = cluster.client().await;
        let mut jobs = client.worker(WORKERS).jobs().await.unwrap();
        let _held = timeout(SECOND, jobs.next()).await.unwrap().unwrap().unwrap();
        assert_eq!(client.shutdown().await.unwrap_err().kind(), ErrorKind::TimedOut);
    });
}

#[test]
fn admin_lists_explains_replays_and_purges_dead_letters() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = client_with_queue(&cluster, &["a", "b", "c"]).await;
        let admin = client.admin();
        let select = async || admin.dead_letters(&JOBS, &WORKERS).await.unwrap();
        let list = async || select().await.next().await.unwrap().unwrap_or_default();
        let explain = async |offset| admin.explain_record(&JOBS, 0, offset).await.map(|mut it| it.histories.remove(0));
        assert_eq!((list().await, explain(0).await.unwrap().progress), (Vec::new(), RecordProgress::Waiting));
        assert_eq!(explain(3).await.unwrap_err().kind(), ErrorKind::OutOfRange);

        let mut jobs = client.worker(WORKERS).jobs().await.unwrap();
        for reason in ["timed out", "invalid", "invalid"] {
            jobs.next().await.unwrap().unwrap().fail(Failure::dead(reason)).await.unwrap();
        }
        jobs.close().await;
        sleep(5 * SECOND).await;

        let letter = list().await.remove(1);
        assert_eq!((letter.origin(), letter.queue()), (Some((JOBS, 0, 1)), Some(WORKERS)));
        assert_eq!(
            (letter.attempts(), letter.reason(), letter.record.text().ok()),
            (Some(1), Some("invalid"), Some("b"))
        );
        assert!(letter.failed_at().unwrap() >= letter.record.time());
        assert_eq!(explain(1).await.unwrap().progress, RecordProgress::DeadLettered);

        assert_eq!(select().await.numbers([]).purge().await.unwrap(), 0);
        assert_eq!(select().await.reason("timed").replay().await.unwrap(), 1);
        assert_eq!(end_of(&cluster, &JOBS).await, 4);
        assert!(explain(0).await.unwrap().details.ends_with("already replayed or purged"));

        let mut letters = select().await.numbers([0, 1, 2]).key("c");
        assert_eq!(letters.purge().await.unwrap(), 1);
        assert_eq!(letters.not_found().collect::<Vec<_>>(), [0]);
        assert_eq!(list().await.iter().map(DeadLetter::number).collect::<Vec<_>>(), [1]);
    });
}
