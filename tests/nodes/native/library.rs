//! Tests of the client's shutdown, of group consumers and publishers, and of `Admin`, against whole nodes.

use highwater_client::{
    Client, DeadLetter, Delivery, Failure, NewQueue, NewTopic, Record, RecordProgress, TraceContext, actors::Publisher,
    consumer::Credit,
};
use highwater_node::testing::TestCluster;
use highwater_protocol::{
    Error, ErrorKind,
    types::{GroupName, Position, TopicName},
};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const JOBS: TopicName = TopicName::from_static("jobs");
const RESULTS: TopicName = TopicName::from_static("results");
const WORKERS: GroupName = GroupName::from_static("workers");
const READERS: GroupName = GroupName::from_static("readers");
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
        let errors: [Error; 9] = [
            admin.describe_topic(&JOBS).await.unwrap_err().into(),
            admin.alter_topic(&JOBS, Vec::new(), 2).await.unwrap_err().into(),
            admin.delete_topic(&JOBS).await.unwrap_err().into(),
            admin.explain_record(&JOBS, 0, 0).await.unwrap_err(),
            admin.dead_letters(&JOBS, &WORKERS).await.unwrap_err(),
            client.publish(Record::new(JOBS, "x")).await.unwrap_err(),
            client.consumer().follow([JOBS], Position::Earliest).await.unwrap_err().into(),
            client.consumer().join(READERS, [JOBS]).await.unwrap_err(),
            client.worker(WORKERS).topics([JOBS]).jobs().await.unwrap_err().into(),
        ];
        assert_eq!(errors.map(|error| error.kind()), [ErrorKind::NotFound; 9]);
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
            let producer = (ending != "drop").then_some(producer);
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
fn shutdown_stops_a_listener_before_the_producers_that_it_uses() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = client_with_queue(&cluster, &["a", "b", "c"]).await;
        let consumer = client.consumer().start(Position::Earliest).subscribe(READERS, [JOBS]).await.unwrap();
        let producer = client.producer().build();
        let _listening = consumer.listen(Credit::default(), move |_: Delivery| {
            let producer = producer.clone();
            async move {
                sleep(3 * SECOND).await;
                // A closure cannot fail, so its record is committed in any case.
                let _ = producer.publish(Record::new(RESULTS, "done")).await;
            }
        });
        sleep(2 * SECOND).await;

        client.shutdown().await.unwrap();
        let committed = cluster.client().await.admin().committed(&READERS, &JOBS).await.unwrap();
        assert_eq!((committed[&0], end_of(&cluster, &RESULTS).await), (1, 1));
    });
}

struct Idle;

impl actix::Actor for Idle {
    type Context = actix::Context<Self>;
}

/// Publishes as an actor that does not wait for the result.
fn publish_and_forget(publisher: &Publisher, topic: TopicName) {
    drop(publisher.publish(&mut actix::Context::<Idle>::new(), Record::new(topic, "x")));
}

#[test]
fn shutdown_stores_the_records_that_wait_in_a_publisher_and_reports_those_that_failed_unnoticed() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        client_with_queue(&cluster, &[]).await;
        let client = cluster.client().await;
        let [live, dropped] = [(); 2].map(|()| Publisher::new(client.producer().build()));
        publish_and_forget(&live, RESULTS);
        publish_and_forget(&dropped, RESULTS);
        drop(dropped);
        client.shutdown().await.unwrap();
        assert_eq!(end_of(&cluster, &RESULTS).await, 2);

        let client = cluster.client().await;
        publish_and_forget(&Publisher::new(client.producer().build()), TopicName::from_static("missing"));
        assert_eq!(client.shutdown().await.unwrap_err().kind(), ErrorKind::NotFound);
    });
}

#[test]
fn publisher_adds_the_trace_context_of_its_producers_hook() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = client_with_queue(&cluster, &[]).await;
        let producer = client.producer().trace_source(|| TraceContext::new(1, 2, true)).build();
        publish_and_forget(&Publisher::new(producer), RESULTS);

        let mut results = client.consumer().join(READERS, [RESULTS]).await.unwrap();
        let result = timeout(10 * SECOND, results.recv()).await.unwrap().unwrap();
        assert_eq!(result.trace(), TraceContext::new(1, 2, true));
    });
}

#[test]
fn request_that_timed_out_after_it_was_sent_is_not_to_be_retried() {
    TestCluster::builder().nodes(1).run(async |cluster| {
        let client = client_with_queue(&cluster, &[]).await;
        let error = client.request(Record::new(JOBS, "x")).timeout(SECOND).await.unwrap_err();
        assert_eq!((error.kind(), error.maybe_done(), error.retry_after()), (ErrorKind::TimedOut, true, None));
    });
}

#[test]
fn client_connects_produces_and_consumes_in_a_task_of_tokio_spawn() {
    TestCluster::builder().run(async |cluster| {
        let client = client_with_queue(&cluster, &[]).await;
        cluster.isolate_clients(SECOND);
        let task = tokio::spawn(async move {
            client.publish(Record::new(JOBS, "x")).await?;
            client.consumer().join(READERS, [JOBS]).await?.batch().await?.commit().await
        });
        timeout(60 * SECOND, task).await.unwrap().unwrap().unwrap();
    });
}

#[test]
fn oldest_record_holds_back_the_commit_through_a_leader_change_and_goes_to_the_next_member() {
    const COUNT: u64 = 5_000;
    TestCluster::builder().run(async |cluster| {
        let client = client_with_queue(&cluster, &[]).await;
        let producer = client.producer().build();
        for _ in 0..COUNT {
            drop(producer.send(Record::new(RESULTS, "x")).await.unwrap());
        }
        producer.flush().await.unwrap();

        let mut first = client.consumer().prefetch_bytes(0).join(READERS, [RESULTS]).await.unwrap();
        let oldest = first.recv().await.unwrap();
        cluster.lose_power(cluster.leader(&RESULTS, 0).await);
        client.publish(Record::new(RESULTS, "from the next leader")).await.unwrap();
        for offset in 1..=COUNT {
            let record = timeout(60 * SECOND, first.recv()).await.unwrap().unwrap();
            assert_eq!(record.offset, offset);
            record.done();
        }
        first.commit().await.unwrap();

        let mut second = client.consumer().join(READERS, [RESULTS]).await.unwrap();
        drop(first);
        let again = timeout(60 * SECOND, second.recv()).await.unwrap().unwrap();
        oldest.done();
        second.commit().await.unwrap();
        assert_eq!((again.offset, again.redelivered), (0, true));
        assert_eq!(client.admin().committed(&READERS, &RESULTS).await.unwrap()[&0], 0);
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
