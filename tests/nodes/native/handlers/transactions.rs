//! Work that is completed by a transaction.

use super::*;
use highwater::{ErrorKind, Position};
use tokio::task::spawn_local;

async fn store_invoice(client: &Client, order: &Work) -> highwater::Result<()> {
    let text = order.text()?;
    let mut transaction = client.transaction();
    transaction.send(Record::new(INVOICES, text.to_owned())).await?;
    transaction.complete(order);
    assert!(text != "panic before" || order.attempt > 1, "injected panic");
    transaction.commit().await
}

async fn invoices(client: &Client) -> Vec<String> {
    let mut consumer = client.consumer().follow([INVOICES], Position::Earliest).await.unwrap();
    consumer.poll(SECOND).await.unwrap().iter().map(|invoice| invoice.text().unwrap().into()).collect()
}

#[test]
fn work_of_a_queue_or_a_consumer_group_has_one_result_wherever_its_handler_fails() {
    let orders = ["a", "panic before", "panic after", "fail after", "b"];
    for is_queue in [true, false] {
        with_orders("mode=keyed", &orders, async |_, client| {
            let own = client.clone();
            let actors = pool(2, async move |order| {
                store_invoice(&own, &order).await?;
                assert_ne!(order.text()?, "panic after");
                if order.text()? == "fail after" { Err(Failure::dead("too late")) } else { Ok(()) }
            });

            if is_queue {
                spawn_local(client.worker(QUEUE).deliver_to_pool(actors));
                assert!(dead_letters_when_drained(&client).await.is_empty());
            } else {
                spawn_local(join(&client).await.deliver_to_pool(actors));
                wait_until(async || committed(&client).await == Some(5)).await;
            }
            assert_eq!(invoices(&client).await, orders);
        });
    }
}

#[test]
fn cancelled_work_commits_nothing_even_if_its_handler_ignores_the_error() {
    with_orders("attempts=1 timeout=1s", &["a"], async |_, client| {
        let own = client.clone();
        let actor = ClosureActor(async move |order: Work| {
            sleep(2 * SECOND).await;
            assert_eq!(store_invoice(&own, &order).await.unwrap_err().kind(), ErrorKind::Lost);
            Ok(())
        });
        spawn_local(client.worker(QUEUE).deliver_to(actor.start().recipient()));

        assert_eq!(dead_letters_when_drained(&client).await, ["the job exceeded its time limit of 1s"]);
        assert!(invoices(&client).await.is_empty());
    });
}

#[test]
fn handler_that_outlasts_its_commit_still_counts_towards_the_concurrency() {
    with_orders("", &["a", "b"], async |_, client| {
        let journal = Journal::default();
        let (own, entries) = (client.clone(), journal.clone());
        spawn_local(client.worker(QUEUE).process(async move |order| {
            entries.add("start");
            store_invoice(&own, &order).await?;
            sleep(SECOND).await;
            entries.add("end");
            Ok(())
        }));
        assert_eq!(journal.wait_for(4).await, ["start", "end", "start", "end"]);
    });
}

#[test]
fn work_whose_commit_is_aborted_is_delivered_again_without_using_an_attempt() {
    with_orders("mode=keyed attempts=1", &["a"], async |_, client| {
        let own = client.clone();
        spawn_local(client.worker(QUEUE).process(async move |order| {
            let mut transaction = own.transaction();
            transaction.send(Record::new(INVOICES, order.attempt.to_string())).await?;
            transaction.complete(&order);
            if order.attempt == 1 {
                transaction.complete(&Work(Record::new(ORDERS, "never delivered").into()));
            }
            Ok(transaction.commit().await?)
        }));

        assert!(dead_letters_when_drained(&client).await.is_empty());
        assert_eq!(invoices(&client).await, ["2"]);
    });
}

#[test]
fn handler_that_always_outlasts_the_timeout_of_its_transaction_uses_up_its_attempts() {
    with_orders("attempts=2", &["a"], async |_, client| {
        let own = client.clone();
        spawn_local(client.worker(QUEUE).process(async move |order| {
            let mut transaction = own.transaction().timeout(SECOND);
            transaction.send(Record::new(INVOICES, "")).await?;
            transaction.write_records().await?;
            sleep(2 * SECOND).await;
            transaction.complete(&order);
            Ok(transaction.commit().await?)
        }));
        assert_eq!(dead_letters_when_drained(&client).await, ["transaction aborted: it did not commit within 1s"]);
    });
}
