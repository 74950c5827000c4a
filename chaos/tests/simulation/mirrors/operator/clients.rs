//! The applications of one cluster. Each order is worked on by a queue and by a consumer group, whose results go to other
//! topics. Some orders are scheduled, some are retried, and some become dead letters.

use super::{AUDITS, BILLING, History, ORDERS, RESULTS, SCHEDULE, Site, TOPICS};
use crate::mirrors::pair::AUDIT;
use anyhow::Result;
use futures_util::future::join3;
use highwater::{NewTopic, Producer, Record, TopicName};
use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    rc::Rc,
    time::Duration,
};
use tokio::{task::JoinHandle, time::sleep};

const RETRY_DELAY: Duration = Duration::from_millis(700);

/// The running applications, which stop when this is dropped.
pub(super) struct Clients {
    state: Rc<State>,
    task: JoinHandle<()>,
}

struct State {
    site: Rc<Site>,
    producer: Producer,
    history: Rc<RefCell<History>>,
    /// Whether the cluster has shown that it knows of its successor.
    is_demoted: Cell<bool>,
    is_ordering: Cell<bool>,
}

impl Clients {
    pub(super) fn start(site: Rc<Site>, history: Rc<RefCell<History>>) -> Self {
        let producer = site.client.producer().delivery_timeout(Duration::from_secs(3)).build();
        let state = Rc::new(State { site, producer, history, is_demoted: false.into(), is_ordering: true.into() });
        let running = state.clone();
        let task = tokio::task::spawn_local(async move {
            join3(
                running.order(),
                keep_trying(async || running.bill().await),
                keep_trying(async || running.audit().await),
            )
            .await;
        });
        Self { state, task }
    }

    pub(super) fn set_demoted(&self, is_demoted: bool) {
        self.state.is_demoted.set(is_demoted);
    }

    pub(super) fn set_ordering(&self, is_ordering: bool) {
        self.state.is_ordering.set(is_ordering);
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn keep_trying(mut attempt: impl AsyncFnMut() -> Result<()>) {
    loop {
        drop(attempt().await);
        sleep(RETRY_DELAY).await;
    }
}

impl State {
    async fn write(&self, record: Record, value: String) -> Result<()> {
        let was_demoted = self.is_demoted.get();
        self.producer.publish(record).await?;

        let mut history = self.history.borrow_mut();
        history.late.extend((was_demoted && self.is_demoted.get()).then(|| value.clone()));
        history.acknowledged.insert(value);
        Ok(())
    }

    async fn order(&self) {
        for kind in ["plain", "scheduled", "flaky", "scheduled", "poison"].into_iter().cycle() {
            sleep(RETRY_DELAY).await;
            if !self.is_ordering.get() {
                continue;
            }

            let now_ms = self.site.cluster.now_ms();
            let value = format!("{kind} {now_ms} {}", self.site.cluster.url());
            let record = Record::new(ORDERS, value.clone());
            let record = if kind == "scheduled" { record.deliver_at(&SCHEDULE, now_ms + 4_000) } else { record };
            if self.write(record, value).await.is_err() {
                // Kafka's producers create the topics that they miss.
                for topic in TOPICS {
                    drop(self.site.admin.create_topic(NewTopic::new(topic).partitions(super::PARTITIONS)).await);
                }
            }
        }
    }

    /// Writes the result of some work on an order. The records that make partitions lag have none.
    async fn write_result(&self, topic: TopicName, order: &str) -> Result<()> {
        let value = format!("{topic} of {order}");
        if order.contains(' ') { self.write(Record::new(topic, value.clone()), value).await } else { Ok(()) }
    }

    async fn bill(&self) -> Result<()> {
        let mut failed = BTreeSet::new();
        let mut jobs = self.site.client.worker(BILLING).topics([ORDERS]).jobs().await?;
        while let Some(job) = jobs.next().await {
            let job = job?;
            let order = job.record.text()?.to_owned();
            if order.starts_with("poison") || (order.starts_with("flaky") && failed.insert(order.clone())) {
                job.fail("the order cannot be billed").await?;
            } else {
                self.write_result(RESULTS, &order).await?;
                job.done().await?;
            }
        }
        Ok(())
    }

    async fn audit(&self) -> Result<()> {
        let mut orders = self.site.client.consumer().join(AUDIT, [ORDERS]).await?;
        loop {
            let order = orders.recv().await?;
            self.write_result(AUDITS, order.text()?).await?;
            order.done();
            orders.commit().await?;
        }
    }
}
