//! Dispatch of native requests to their handlers.
//!
//! The control pool bounds the memory of all requests but produce; the response pool bounds that of responses.

use super::link::{PendingAnswer, Reply, later};
use crate::{
    advice::Advice,
    api::{Code, Message, Refused},
    batch::{self, Batch, BatchError},
    broker::{Broker, Leaseholder},
    quota,
    runtime::{BytePermit, BytePool, ReplySlot},
    session::{Push, Session},
    wire::{Connection, Frame},
};
use bytes::{Bytes, BytesMut};
use std::{sync::Arc, time::Duration};
use tokio::{sync::mpsc, time::timeout};

/// Timeout for a response about metadata, offsets, consumer groups or leases. The wait that a heartbeat asks for is
/// added to it.
const CONTROL_WAIT_MAX: Duration = Duration::from_secs(30);
/// Longest time that a heartbeat may wait for its member's assignment to change.
const HEARTBEAT_WAIT_MAX: Duration = Duration::from_secs(300);

/// Dispatcher of one stream's requests.
pub(super) struct Requests {
    pub(super) broker: Broker,
    pub(super) session: Session,
    /// Owner of the work-queue records that are leased to this connection.
    pub(super) holder: Leaseholder,
    /// Size limit of a response's encoded message that the client accepts, in bytes.
    pub(super) head_bytes_max: u32,
    pub(super) responses: BytePool,
    pub(super) link: u64,
    pub(super) pushes: mpsc::UnboundedSender<Push>,
    pub(super) to_close: Arc<dyn Connection>,
    /// Whether a subscription was started on this stream, with no `Unsubscribe` since.
    pub(super) is_subscribed: bool,
}

impl Requests {
    /// Starts to handle the request in `frame`; returns `None` for requests that get no response.
    pub(super) fn take(&mut self, frame: Frame, permit: BytePermit) -> Option<PendingAnswer> {
        let correlation = frame.correlation;
        let body = frame.body();
        if let Err(refused) = self.broker.allow(&frame.message) {
            return Some(Reply::from(refused).into());
        }

        Some(match frame.message {
            Message::Produce(produce) => match batches(body) {
                Ok(batches) => {
                    let produced = self.broker.produce(&produce, batches, permit);
                    later(async move { produced.await.map_or_else(Reply::from, Reply::new) })
                }
                Err(refused) => {
                    self.broker.produce_refused(&refused);
                    Reply::from(refused).into()
                }
            },
            Message::Fetch(fetch) => {
                let (slot, polled) = ReplySlot::channel();
                self.session.fetch(self.link, fetch, slot);
                later(async move {
                    match polled.await {
                        Ok(polled) => {
                            Reply { message: polled.fetched.into(), body: polled.body, permit: polled.permit }
                        }
                        Err(refused) => refused.into(),
                    }
                })
            }
            Message::Subscribe(subscribe) => {
                // `Subscribe` has no response, so the limit on in-flight requests would not bound how many of them
                // queue up.
                if std::mem::replace(&mut self.is_subscribed, true) {
                    self.to_close.close("stream already has a subscription; unsubscribe first, or open another stream");
                    return None;
                }
                self.session.subscribe(self.link, correlation, subscribe, self.pushes.clone());
                return None;
            }
            Message::Grant(grant) => {
                self.session.grant(self.link, grant);
                return None;
            }
            Message::Unsubscribe(unsubscribe) => {
                self.is_subscribed = false;
                let (slot, done) = ReplySlot::channel();
                self.session.unsubscribe(self.link, unsubscribe, slot);
                later(async move { done.await.map_or_else(Reply::from, Reply::new) })
            }
            Message::ListOffsets(list) => {
                let listed = self.broker.list_offsets(list);
                within(CONTROL_WAIT_MAX, Some(permit), async move { Ok(Reply::new(listed.await)) })
            }
            Message::Acquire(acquire) => {
                let acquired = self.broker.clone().acquire(self.holder.clone(), acquire);
                later(async move {
                    match acquired.await {
                        Ok(found) => Reply { message: found.acquired.into(), body: found.body, permit: found.permit },
                        Err(refused) => refused.into(),
                    }
                })
            }
            Message::Settle(settle) => {
                let settled = self.broker.settle(&self.holder, settle);
                within(CONTROL_WAIT_MAX, Some(permit), async move { Ok(Reply::new(settled.await?)) })
            }
            Message::Renew(renew) => {
                let renewed = self.broker.clone().renew(self.holder.clone(), renew);
                within(CONTROL_WAIT_MAX, Some(permit), async move { Ok(Reply::new(renewed.await?)) })
            }
            request => {
                let parks = match &request {
                    Message::Heartbeat(beat) => Duration::from_millis(beat.wait_ms.into()).min(HEARTBEAT_WAIT_MAX),
                    _ => Duration::ZERO,
                };
                // A long poll releases its permit, since commits and joins need the control pool. Only one heartbeat
                // per member is parked.
                let waits = matches!(&request, Message::Metadata(wanted) if wanted.wait_ms > 0) || !parks.is_zero();

                let asked = self.broker.clone().ask(request);
                let responses = self.responses.clone();
                let head_bytes_max = self.head_bytes_max;
                let told = async move { list(asked.await?, head_bytes_max, &responses) };
                within(CONTROL_WAIT_MAX + parks, (!waits).then_some(permit), told)
            }
        })
    }
}

/// Puts a timeout on a response. `permit` holds the request's bytes of the control pool until the response is ready.
fn within(
    wait: Duration,
    permit: Option<BytePermit>,
    answer: impl Future<Output = Result<Reply, Refused>> + 'static,
) -> PendingAnswer {
    later(async move {
        let _permit = permit;
        match timeout(wait, answer).await {
            Ok(answer) => answer.unwrap_or_else(Reply::from),
            Err(_) => {
                Refused::new(Code::TimedOut, format!("request timed out after {} s; try again", wait.as_secs())).into()
            }
        }
    })
}

/// The number of topics plus partitions from which a metadata response's encoded size is checked.
const ENTRIES_MANY: usize = 500;
/// Encoded size, in bytes, above which a response reserves bytes of the response pool until it is sent.
const HEAD_BYTES_SMALL: usize = 64 << 10;

/// Checks the size of a response that may be a long list: a frame too large for the client would close its entire
/// connection.
fn list(message: Message, head_bytes_max: u32, responses: &BytePool) -> Result<Reply, Refused> {
    let may_be_long = match &message {
        Message::MetadataAnswer(answer) => {
            answer.topics.len() + answer.topics.iter().map(|topic| topic.partitions.len()).sum::<usize>()
                >= ENTRIES_MANY
        }
        Message::GroupList(_)
        | Message::GroupDescription(_)
        | Message::ClusterStatusAnswer(_)
        | Message::QueueDescription(_) => true,
        _ => false,
    };
    if !may_be_long {
        return Ok(Reply::new(message));
    }

    let mut head = BytesMut::new();
    message.encode(&mut head);
    let bytes = head.len();
    if bytes > head_bytes_max as usize {
        let said = format!(
            "response of {bytes} bytes exceeds this client's limit of {head_bytes_max}; use a newer client, or \
             request less at a time"
        );
        return Err(Refused::new(Code::Unsupported, said));
    }

    let permit = match bytes > HEAD_BYTES_SMALL {
        true => Some(responses.take(bytes as u64).map_err(|full| quota::overloaded(&full))?),
        false => None,
    };
    Ok(Reply { permit, ..Reply::new(message) })
}

/// Splits the body of a produce into batches, and validates each.
fn batches(body: Bytes) -> Result<Vec<Batch>, Refused> {
    if body.is_empty() {
        return Err(Refused::new(Code::BadRequest, "Produce must contain at least one record batch"));
    }
    let checked = batch::split(body).map(|batch| {
        let batch = batch?;
        batch.check_produced()?;
        Ok(batch)
    });
    checked.collect::<Result<_, BatchError>>().map_err(|error| {
        let code = match error {
            BatchError::TooLarge { .. } => Code::BatchTooLarge,
            _ => Code::BadBatch,
        };
        Refused::new(code, format!("{error}; {}", error.advice()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{api, limits};

    #[test]
    fn a_list_that_a_client_does_not_take_is_refused_in_words() {
        let topic = |n: u32| api::TopicMetadata {
            name: format!("a-topic-with-a-name-of-30-{n:05}").parse().unwrap(),
            id: Default::default(),
            replication_factor: 3,
            settings: Vec::new(),
            partitions: vec![api::PartitionMetadata::default()],
        };
        let topics = |count| {
            Message::from(api::MetadataAnswer { topics: (0..count).map(topic).collect(), ..Default::default() })
        };

        let responses = BytePool::new("response", limits::RESPONSE_POOL_BYTES_DEFAULT);
        let old = limits::FRAME_HEAD_BYTES_MAX;
        let new = limits::ANSWER_HEAD_BYTES_MAX;

        assert!(list(topics(100), old, &responses).unwrap().permit.is_none());
        let refused = list(topics(20_000), old, &responses).err().unwrap();
        assert_eq!(refused.code, Code::Unsupported);
        assert!(refused.message.contains("this client's limit of 1048576"), "{}", refused.message);

        let answer = list(topics(20_000), new, &responses).ok().unwrap();
        assert!(responses.taken() > 1 << 20, "an unsent response should count against the pool");
        drop(answer);
        assert_eq!(responses.taken(), 0);
    }
}
