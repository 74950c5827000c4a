//! Closures and streams as programs write them. That these tests compile is part of what they show.

use super::*;
use anyhow::Context as _;
use futures_util::{StreamExt as _, TryStreamExt as _};
use highwater::{Credit, ErrorKind, NodeId};
use std::num::ParseIntError;

async fn bill(order: Work) -> anyhow::Result<()> {
    match order.text()? {
        "reject" => Err(anyhow::Error::from(Failure::dead("no such customer")).context("billing")),
        text => text.parse::<u32>().map(drop).with_context(|| format!("attempt {}", order.attempt)),
    }
}

#[test]
fn function_that_returns_an_anyhow_result_fails_with_its_chain_of_causes() {
    with_orders("mode=keyed attempts=2", &["1", "x", "reject"], async |_, client| {
        tokio::spawn(client.worker(QUEUE).process(bill));
        let reasons = dead_letters_when_drained(&client).await;
        assert_eq!(reasons, ["attempt 2: invalid digit found in string", "billing: no such customer"]);
    });
}

#[test]
fn closures_own_an_arc_or_a_counter_also_in_spawned_tasks() {
    with_orders("mode=keyed", &["1", "2"], async |_, client| {
        let journal = Journal::default();
        let entries = journal.clone();
        let add: Arc<dyn Fn(u32) + Send + Sync> = Arc::new(move |number| entries.add(number.to_string()));

        let (worker, own) = (client.worker(QUEUE), add.clone());
        tokio::spawn(async move {
            worker
                .process(async move |order| {
                    own(order.text()?.parse()?);
                    Ok(())
                })
                .await
        });
        assert_eq!(journal.wait_for(2).await, ["1", "2"]);

        tokio::spawn(async move {
            let mut total = 10;
            join(&client)
                .await
                .process(Credit::default(), async move |order| {
                    total += order.text()?.parse::<u32>()?;
                    sleep(SECOND).await;
                    add(total);
                    Ok(())
                })
                .await
        });
        assert_eq!(journal.wait_for(4).await, ["1", "2", "11", "13"]);
    });
}

#[test]
fn permanent_failure_ends_a_consumer_before_its_record() {
    with_orders("", &["1", "reject", "2"], async |_, client| {
        let error = join(&client).await.process(Credit::default(), bill).await.unwrap_err();
        assert_eq!((error.kind(), committed(&client).await), (ErrorKind::Handler, Some(1)));
    });
}

#[test]
fn error_of_handle_keeps_the_type_of_the_handlers_error() {
    with_orders("", &["x"], async |_, client| {
        let mut orders = join(&client).await;
        let handled = orders.handle(Credit::default(), async |order| Ok(order.text()?.parse::<u32>().map(drop)?)).await;
        assert!(handled.unwrap_err().downcast_ref::<ParseIntError>().is_some());
    });
}

#[test]
fn stream_of_a_group_consumer_commits_only_what_is_done_and_ends_with_its_client() {
    with_orders("", &["a", "b", "c"], async |_, client| {
        let mut orders = join(&client).await;
        let mut received: Vec<_> = orders.by_ref().take(3).try_collect().await.unwrap();
        received.remove(0).done();
        received.remove(1).done();
        orders.commit().await.unwrap();
        assert_eq!(committed(&client).await, Some(1));

        client.close();
        assert!(orders.next().await.is_none());
    });
}

#[test]
fn guard_keeps_the_key_until_spawned_work_has_stopped() {
    with_orders("mode=keyed attempts=1 timeout=1s lease=2s", &["slow", "next"], async |_, client| {
        let journal = Journal::default();
        let entries = journal.clone();
        tokio::spawn(client.worker(QUEUE).concurrency(2).process(async move |order| {
            let (guard, entries) = (order.guard(), entries.clone());
            let task = tokio::spawn(async move {
                sleep(if order.offset == 0 { 20 * SECOND } else { Duration::ZERO }).await;
                entries.add(format!("{} cancelled: {}", order.offset, order.is_cancelled()));
                drop(guard);
            });
            Ok(task.await?)
        }));

        assert_eq!(dead_letters_when_drained(&client).await, ["the job exceeded its time limit of 1s"]);
        assert_eq!(journal.entries(), ["0 cancelled: true", "1 cancelled: false"]);
    });
}

#[test]
fn handler_that_awaits_its_cancellation_gets_a_second_to_clean_up() {
    with_orders("attempts=1 timeout=1s", &["a"], async |_, client| {
        let journal = Journal::default();
        let entries = journal.clone();
        tokio::spawn(client.worker(QUEUE).process(async move |order| {
            order.cancelled().await;
            loop {
                sleep(Duration::from_millis(400)).await;
                entries.add("step");
            }
        }));

        assert_eq!(dead_letters_when_drained(&client).await, ["the job exceeded its time limit of 1s"]);
        assert_eq!(journal.entries().len(), 2);
    });
}

#[test]
fn failure_that_no_leader_has_confirmed_is_reported_as_lost() {
    with_orders("", &["a"], async |cluster, client| {
        let job = client.worker(QUEUE).jobs().await.unwrap().next().await.unwrap().unwrap();
        cluster.kill(NodeId(1));
        let error = highwater::Error::from(job.fail(Failure::again("out of stock")).await.unwrap_err());
        assert_eq!(error.kind(), ErrorKind::Lost);
    });
}
