//! The deadline of a shutdown, and its report of what was left.

use super::*;
use highwater::{
    ErrorKind, NodeId,
    client::Unfinished,
    embed::{Publish, Publisher},
    node::Node,
};
use std::future::pending;
use tokio::{task::spawn_local, time::Instant};

#[test]
fn job_may_use_the_drain_time_of_its_node_and_produce_through_another_client() {
    TestCluster::builder().nodes(1).configure(|config| config.node.drain_ms = 60_000).run(async |cluster| {
        let node = cluster.node(NodeId(1)).unwrap();
        let (client, other) = (node.client(), node.client());
        client.admin().create_topic(NewTopic::new(ORDERS).setting("queue.billing", "")).await.unwrap();
        client.publish(Record::new(ORDERS, "a")).await.unwrap();

        let journal = Journal::default();
        let entries = journal.clone();
        spawn_local(client.worker(QUEUE).process(async move |_| {
            entries.add("start");
            sleep(50 * SECOND).await;
            other.publish(Record::new(ORDERS, "b")).await?;
            entries.add("end");
            Ok(())
        }));
        journal.wait_for(1).await;

        node.shutdown().await.unwrap();
        assert_eq!(journal.entries(), ["start", "end"]);
    });
}

#[test]
fn node_without_a_majority_shuts_down_by_its_deadline_and_lists_what_was_left() {
    TestCluster::builder().nodes(3).run(async |cluster| {
        let node = cluster.node(NodeId(1)).unwrap();
        let client = node.client();
        client.admin().create_topic(NewTopic::new(ORDERS).partitions(1).setting("queue.billing", "")).await.unwrap();
        client.publish(Record::new(ORDERS, "a")).await.unwrap();
        spawn_local(client.worker(QUEUE).process(async |_| pending().await));
        let mut consumer = join(&client).await;
        let received = consumer.recv().await.unwrap();
        sleep(SECOND).await;

        cluster.kill(NodeId(2));
        cluster.kill(NodeId(3));
        received.done();
        // Some records wait in the producer, and the others in the publisher.
        let publisher = Publisher::new(client.producer().buffer_bytes(1_000).build()).start();
        (0..7).for_each(|_| publisher.do_send(Publish(Record::new(ORDERS, vec![0; 400]))));
        let mut transaction = client.transaction();
        transaction.send(Record::new(ORDERS, "b")).await.unwrap();
        spawn_local(transaction.commit());
        sleep(SECOND).await;

        let started = Instant::now();
        let error = node.shutdown_within(4 * SECOND).await.unwrap_err();
        assert!(started.elapsed() <= 4 * SECOND, "{:?}", started.elapsed());
        assert_eq!((error.kind(), error.maybe_done()), (ErrorKind::TimedOut, true));
        assert_eq!(
            error.downcast_ref::<Unfinished>().unwrap().to_string(),
            "the shutdown reached its deadline; handlers cancelled: 1 (orders/0:0); jobs not settled: 1; records not \
             acknowledged: 7; transactions with an unknown outcome: 1; consumer groups without a final commit: 1 (audit)"
        );
    });
}

#[test]
fn job_that_never_stops_after_its_time_limit_holds_its_key_and_is_dead_lettered_by_the_shutdown() {
    with_orders("mode=keyed timeout=1s lease=2s", &["a", "b"], async |cluster, client| {
        let actor = ClosureActor(async |_: Work| pending().await).start();
        spawn_local(client.worker(QUEUE).concurrency(2).deliver_to(actor.recipient()));
        sleep(20 * SECOND).await;

        let error = client.shutdown_within(4 * SECOND).await.unwrap_err();
        assert!(error.to_string().contains("handlers still running: 1 (orders/0:0)"), "{error}");

        let client = cluster.client().await;
        spawn_local(client.worker(QUEUE).process(async |_| Ok(())));
        assert_eq!(
            dead_letters_when_drained(&client).await,
            ["the job exceeded its time limit of 1s, and its handler did not stop"]
        );
    });
}

#[tokio::test]
async fn directory_of_a_dropped_node_or_a_cancelled_open_can_be_opened_at_once() {
    let directory = tempfile::tempdir().unwrap();
    for (offset, cancel_after_ms) in (0..).zip([0, 2, 10, 40]) {
        drop(timeout(Duration::from_millis(cancel_after_ms), Node::open(directory.path())).await);
        let client = Node::open(directory.path()).await.unwrap().client();
        client.admin().ensure_topic(NewTopic::new(ORDERS).partitions(1)).await.unwrap();
        assert_eq!(client.publish(Record::new(ORDERS, "a")).await.unwrap().offset, Some(offset));
        drop(join(&client).await);
    }

    let producer = Node::open(directory.path()).await.unwrap().client().producer().build();
    let error = Node::open(directory.path()).await.unwrap_err();
    assert!(error.to_string().contains("in use by another node of this process"), "{error}");
    producer.publish(Record::new(ORDERS, "b")).await.unwrap();
}

#[test]
fn call_that_runs_handlers_ends_only_when_the_shutdown_has_stored_their_results() {
    for way in ["worker", "worker pool", "consumer", "consumer pool"] {
        with_orders("", &["a"], async |cluster, client| {
            let producer = client.producer().linger(60 * SECOND).build();
            let bill = async move |_: Work| Ok::<_, Failure>(producer.send(Record::new(INVOICES, "")).await.map(drop)?);
            let actors = pool(1, bill.clone());
            let closure = async move |order: Work| Ok(bill(order).await?);

            // This record keeps the shutdown in its first step for a while.
            let mut other = client.consumer().join("other".parse().unwrap(), [ORDERS]).await.unwrap();
            let _held = other.recv().await.unwrap();
            let own = client.clone();
            spawn_local(async move {
                sleep(SECOND).await;
                own.shutdown_within(4 * SECOND).await
            });

            let ended = match way {
                "worker" => client.worker(QUEUE).process(closure).await,
                "worker pool" => client.worker(QUEUE).deliver_to_pool(actors).await,
                "consumer" => join(&client).await.process(Default::default(), closure).await,
                _ => join(&client).await.deliver_to_pool(actors).await,
            };
            ended.unwrap();
            client.close();
            assert_eq!(
                cluster.client().await.publish(Record::new(INVOICES, "")).await.unwrap().offset,
                Some(1),
                "{way}"
            );
        });
    }
}

#[tokio::test]
async fn dropped_node_with_ports_and_a_hanging_handler_can_be_opened_at_once() {
    let directory = tempfile::tempdir().unwrap();
    highwater::embed::LocalCluster::open(directory.path(), 2).await.unwrap().shutdown().await.unwrap();
    let open = async |id: u32| Node::open(directory.path().join(format!("node-{id}.toml"))).await.unwrap();
    let (first, second) = tokio::join!(open(1), open(2));
    drop(first);

    let client = open(1).await.client();
    client.admin().create_topic(NewTopic::new(ORDERS).setting("queue.billing", "")).await.unwrap();
    client.publish(Record::new(ORDERS, "a")).await.unwrap();
    let journal = Journal::default();
    let entries = journal.clone();
    let hang = async move |_: Work| {
        entries.add("start");
        pending().await
    };
    tokio::select! {
        result = client.worker(QUEUE).process(hang.clone()) => panic!("{result:?}"),
        result = join(&client).await.process(Default::default(), hang) => panic!("{result:?}"),
        _ = journal.wait_for(2) => drop(client),
    }

    open(1).await.stop().await.and(second.stop().await).unwrap();
}
