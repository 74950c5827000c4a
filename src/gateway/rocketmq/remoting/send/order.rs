//! Keeps the sends of a connection in order while one of them waits, as for its topic to be created.

use crate::rocketmq::{Error, ErrorKind};
use futures_util::future::poll_immediate;
use highwater_protocol::types::TopicName;
use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    pin::pin,
    time::Duration,
};
use tokio::sync::oneshot;

/// The longest time for which a send waits until the producer accepts it.
const ENQUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The sends of a connection that wait. Each waits for the one before it, so other topics are not held up.
#[derive(Default)]
pub(crate) struct State {
    /// The number of each topic's last waiting send, and a channel that closes when it stops waiting.
    last: RefCell<BTreeMap<TopicName, (u64, oneshot::Receiver<()>)>>,
    next_number: Cell<u64>,
}

impl State {
    /// Runs `enqueue` after those of all earlier calls for `topic`. The first poll fixes the order.
    pub(super) async fn in_order<T>(
        &self,
        topic: &TopicName,
        enqueue: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let mut enqueue = pin!(enqueue);
        let is_first = !self.last.borrow().contains_key(topic);
        if is_first && let Some(result) = poll_immediate(enqueue.as_mut()).await {
            return result;
        }

        let number = self.next_number.replace(self.next_number.get() + 1);
        let (_done, finished) = oneshot::channel();
        let previous = self.last.borrow_mut().insert(topic.clone(), (number, finished));
        let in_turn = async {
            if let Some((_, finished)) = previous {
                let _ = finished.await;
            }
            enqueue.await
        };

        // The timeout comes first: a later send may start as soon as it has passed.
        let result = tokio::select! {
            biased;
            () = tokio::time::sleep(ENQUEUE_TIMEOUT) => {
                let message = format!("topic {topic} accepted no message within {ENQUEUE_TIMEOUT:?}; retry later");
                Err(Error::new(ErrorKind::Unavailable, message))
            }
            result = in_turn => result,
        };

        let mut last = self.last.borrow_mut();
        if last.get(topic).is_some_and(|(last_number, _)| *last_number == number) {
            last.remove(topic);
        }
        result
    }
}
