//! A consumer of a shared durable JMS subscription, in a transacted session: only a commit confirms acknowledgements.

use super::{TOPIC, Workload, pause};
use crate::{
    history::{Subscription::Jms, SubscriptionEvent},
    sim::{
        protocols::amqp::{RECEIVE_WAIT, connect},
        world::World,
    },
};
use highwater::testing::{AmqpDelivery, AmqpSession};

const CREDIT: u32 = 10;

/// Makes one attempt to connect a consumer, which creates the subscription if necessary.
pub(super) async fn subscribe(world: &World, process: u32) -> Option<AmqpSession> {
    connect(world, process).await?.subscribe(&TOPIC, "event-listeners").await.ok()
}

pub(super) async fn consume(workload: &Workload, process: u32) {
    loop {
        if let Some(session) = subscribe(&workload.world, process).await {
            work(workload, process, &session).await;
        }
    }
}

/// Consumes until an error, or until the consumer crashes.
async fn work(workload: &Workload, process: u32, session: &AmqpSession) -> Option<()> {
    let position = |message: &AmqpDelivery| message.position().expect("the id of a message should name its position");
    loop {
        let requested_at = workload.world.now_us();
        let messages = session.receive(CREDIT, RECEIVE_WAIT).await.ok()?;
        if messages.is_empty() {
            continue;
        }
        for message in &messages {
            let (record, is_first) = (position(message), message.delivery_count() == 0);
            workload.record(process, SubscriptionEvent::Received { by: Jms, record, requested_at, is_first });
        }

        pause(&workload.world).await;
        if workload.has_misfortune() {
            return None;
        }
        if session.transact(&messages, Vec::new(), !workload.has_misfortune()).await.ok()? {
            messages.iter().for_each(|it| workload.record(process, SubscriptionEvent::Settled(Jms, position(it))));
        }
    }
}
