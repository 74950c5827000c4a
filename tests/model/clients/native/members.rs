//! Members of consumer groups.

use super::{
    Native,
    convert::{parse, refusal, to_stored},
};
use crate::spec::{groups::Consume, logic::Answer, record::Stored};
use highwater::{Credit, Delivery, Failure, GroupConsumer, Received};
use std::collections::BTreeMap;
use tokio::time::timeout;

impl Native {
    /// Runs a member for each request. Those with a transaction share one.
    pub(super) async fn run_members(&mut self, requests: &[Consume]) -> Answer<Vec<BTreeMap<String, Vec<Stored>>>> {
        let mut transaction = self.client().await.transaction();
        let (mut members, mut results) = (Vec::new(), Vec::new());
        for request in requests {
            let topics = request.topics.iter().map(|topic| parse(topic));
            let builder = self.consumer(request.filter).await;
            let mut member = builder.join(parse(&request.group), topics).await.map_err(refusal)?;

            let (deliveries, unfinished) = if request.skips_every == u64::MAX && request.transaction.is_none() {
                (self.listen(&mut member).await?, Vec::new())
            } else {
                let mut received = Vec::new();
                while let Ok(record) = timeout(self.wait_after(received.len()), member.recv()).await {
                    received.push(record.map_err(refusal)?);
                }
                let deliveries = Vec::from_iter(received.iter().map(|record| Delivery::clone(record)));
                let (finished, unfinished): (Vec<_>, _) =
                    received.into_iter().partition(|it| is_finished(request, it, &deliveries));
                match request.transaction {
                    Some(_) => finished.into_iter().for_each(|record| transaction.finish(record)),
                    None => finished.into_iter().rev().for_each(Received::done),
                }
                (deliveries, unfinished)
            };

            let mut records = BTreeMap::<_, Vec<_>>::new();
            deliveries.iter().for_each(|it| records.entry(it.topic.to_string()).or_default().push(to_stored(it)));
            results.push(records);
            members.push((member, unfinished));
        }

        match requests[0].transaction {
            Some(true) => transaction.commit().await.map_err(refusal)?,
            _ => drop(transaction.abort()),
        }
        for (member, unfinished) in members {
            drop(unfinished);
            member.close().await.map_err(refusal)?;
        }
        Ok(results)
    }

    /// Has a member's records pushed to a handler that finishes all, two at a time.
    async fn listen(&self, member: &mut GroupConsumer) -> Answer<Vec<Delivery>> {
        let (sender, mut pushed) = tokio::sync::mpsc::unbounded_channel();
        let handler = |delivery| std::future::ready(sender.send(delivery).map_err(Failure::again));
        let mut deliveries = Vec::new();
        let collect = async {
            while let Ok(Some(delivery)) = timeout(self.wait_after(deliveries.len()), pushed.recv()).await {
                deliveries.push(delivery);
            }
        };
        tokio::select! {
            result = member.handle(Credit::records(2), handler) => result.map_err(refusal)?,
            () = collect => {}
        }
        Ok(deliveries)
    }
}

/// A transaction can commit only what precedes the first unfinished record of a partition.
fn is_finished(request: &Consume, record: &Delivery, all: &[Delivery]) -> bool {
    let is_awaited = |it: &&Delivery| {
        (&it.topic, it.partition) == (&record.topic, record.partition)
            && (it.offset == record.offset || (request.transaction.is_some() && it.offset < record.offset))
    };
    all.iter().filter(is_awaited).all(|it| request.finishes(&to_stored(it)))
}
