//! Dispatch of native requests to their handlers.
//!
//! The control pool bounds the memory of all requests but produce; the response pool bounds that of responses.

use super::stream::{ClientFault, PendingResponse, Response, deferred_response};
use bytes::{Bytes, BytesMut};
use highwater_broker::{
    Broker,
    operations::{Leaseholder, ReplyOwner},
    quota,
    runtime::{BytePermit, BytePool, Claim, ReplySlot},
    session::{PushedDelivery, Session},
};
use highwater_protocol::{
    advice::Advice,
    api::{AlterMirror, Code, Done, Fetched, Kind, Message, Refused, RestoreCluster},
    batch::{self, Batch, BatchError},
    limits,
    types::{queue_options::options_up_to, settings::is_queue_setting},
    types::{roles::remove_roles, security::Principal},
    wire::{Frame, sequence::FetchSequences},
};
use std::{rc::Rc, time::Duration};
use tokio::{sync::mpsc, time::timeout};

/// Timeout for a response about metadata, offsets, consumer groups or leases. The wait that a heartbeat asks for is
/// added to it.
const CONTROL_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest time that a heartbeat may wait for its member's assignment to change.
const HEARTBEAT_WAIT_MAX: Duration = Duration::from_secs(300);

/// Dispatcher of one stream's requests.
pub(super) struct RequestDispatcher {
    pub(super) broker: Broker,
    pub(super) session: Session,
    pub(super) fetch_sequences: Rc<FetchSequences>,
    /// Owner of the work-queue records that are leased to this connection.
    pub(super) holder: Leaseholder,
    /// Owner of this connection's reply destinations.
    pub(super) reply_owner: ReplyOwner,
    /// The version of the protocol that the client speaks.
    pub(super) version: u16,
    pub(super) stream_id: u64,
    pub(super) pushes: mpsc::UnboundedSender<PushedDelivery>,
    /// Whether a subscription was started on this stream, with no `Unsubscribe` since.
    pub(super) is_subscribed: bool,
}

impl RequestDispatcher {
    /// Starts to handle the request in `frame`; returns `None` for requests that get no response.
    pub(super) fn dispatch(
        &mut self,
        frame: Frame,
        permit: BytePermit,
    ) -> Result<Option<PendingResponse>, ClientFault> {
        let correlation = frame.correlation_id;
        let body = frame.body();
        if let Err(error) = self.broker.authorize(&frame.message) {
            return Ok(Some(Response::from(error).into()));
        }

        Ok(Some(match frame.message {
            Message::Produce(produce) => match parse_batches(body) {
                Ok(batches) => {
                    let produced = self.broker.produce(&produce, batches, permit);
                    deferred_response(async move { produced.await.map_or_else(Response::from, Response::new) })
                }
                Err(error) => {
                    self.broker.record_produce_rejection(&error);
                    Response::from(error).into()
                }
            },
            Message::ProduceWithIds(produce) => match parse_batches(body) {
                Ok(batches) => {
                    let produced = self.broker.produce_with_ids(produce, batches, permit);
                    deferred_response(async move { produced.await.map_or_else(Response::from, Response::new) })
                }
                Err(error) => {
                    self.broker.record_produce_rejection(&error);
                    Response::from(error).into()
                }
            },
            Message::RestoreRecords(restore) => {
                let restored = self.broker.restore_records(&restore, body, permit);
                deferred_response(async move { restored.await.map_or_else(Response::from, Response::new) })
            }
            Message::ImportPartition(import) => {
                let imported = self.broker.clone().import_partition(import, body);
                with_timeout(CONTROL_REQUEST_TIMEOUT, Some(permit), async move { imported.await.map(Response::new) })
            }
            Message::Fetch(mut fetch) if fetch.sequence != 0 => {
                let sequences = self.fetch_sequences.clone();
                let session = self.session.clone();
                let stream_id = self.stream_id;
                deferred_response(async move {
                    // The control pool bounds the request's memory until the session does.
                    let turn = sequences.take_turn(&mut fetch).await;
                    drop(permit);
                    let Some(turn) = turn else { return Response::new(Fetched::default()) };

                    let (slot, polled) = ReplySlot::channel();
                    session.fetch(stream_id, fetch, slot);
                    match polled.await {
                        Ok(mut polled) => {
                            turn.finish(&mut polled.fetched);
                            Response { message: polled.fetched.into(), body: polled.body, permit: polled.permit }
                        }
                        Err(error) => error.into(),
                    }
                })
            }
            Message::Fetch(fetch) => {
                let (slot, polled) = ReplySlot::channel();
                self.session.fetch(self.stream_id, fetch, slot);
                deferred_response(async move {
                    match polled.await {
                        Ok(polled) => {
                            Response { message: polled.fetched.into(), body: polled.body, permit: polled.permit }
                        }
                        Err(error) => error.into(),
                    }
                })
            }
            Message::Subscribe(subscribe) => {
                // `Subscribe` has no response, so the limit on in-flight requests would not bound how many of them
                // queue up.
                if std::mem::replace(&mut self.is_subscribed, true) {
                    let reason = "stream already has a subscription; unsubscribe first, or open another stream";
                    return Err(ClientFault { request: Some(Kind::Subscribe), reason: reason.into() });
                }
                self.session.subscribe(self.stream_id, correlation, subscribe, self.pushes.clone());
                return Ok(None);
            }
            Message::Grant(grant) => {
                self.session.grant_credit(self.stream_id, grant);
                return Ok(None);
            }
            Message::Unsubscribe(unsubscribe) => {
                self.is_subscribed = false;
                let (slot, done) = ReplySlot::channel();
                self.session.unsubscribe(self.stream_id, unsubscribe, slot);
                deferred_response(async move { done.await.map_or_else(Response::from, Response::new) })
            }
            Message::ListOffsets(list) => {
                let listed = self.broker.list_offsets(list);
                with_timeout(CONTROL_REQUEST_TIMEOUT, Some(permit), async move { Ok(Response::new(listed.await)) })
            }
            Message::Acquire(acquire) => {
                let acquired = self.broker.clone().acquire(self.holder.clone(), acquire);
                deferred_response(async move {
                    match acquired.await {
                        Ok(found) => Response { message: found.header.into(), body: found.body, permit: found.permit },
                        Err(error) => error.into(),
                    }
                })
            }
            Message::Settle(settle) => {
                let settled = self.broker.settle(&self.holder, settle);
                with_timeout(CONTROL_REQUEST_TIMEOUT, Some(permit), async move { Ok(Response::new(settled.await?)) })
            }
            Message::SettleInTransaction(settle) => {
                let settled = self.broker.clone().settle_in_transaction(self.holder.clone(), settle);
                with_timeout(CONTROL_REQUEST_TIMEOUT, Some(permit), async move { Ok(Response::new(settled.await?)) })
            }
            Message::OpenReplyDestination(_) => {
                self.broker.open_reply_destination(&self.reply_owner).map_or_else(Response::from, Response::new).into()
            }
            Message::CloseReplyDestination(close) => {
                let closed = self.broker.close_reply_destination(&self.reply_owner, close.address);
                closed.map_or_else(Response::from, |()| Response::new(Done {})).into()
            }
            Message::ReceiveReplies(receive) => super::replies::receive(&self.broker, &self.reply_owner, &receive),
            Message::SendReply(send) => {
                let sent = self.broker.send_reply(send.address, body, permit);
                deferred_response(async move { sent.await.map_or_else(Response::from, |()| Response::new(Done {})) })
            }
            Message::Renew(renew) => {
                let renewed = self.broker.clone().renew(self.holder.clone(), renew);
                with_timeout(CONTROL_REQUEST_TIMEOUT, Some(permit), async move { Ok(Response::new(renewed.await?)) })
            }
            request => {
                let heartbeat_wait = match &request {
                    Message::Heartbeat(heartbeat) => {
                        Duration::from_millis(heartbeat.wait_ms.into()).min(HEARTBEAT_WAIT_MAX)
                    }
                    _ => Duration::ZERO,
                };
                // A long poll releases its permit, since commits and joins need the control pool. Only one heartbeat
                // per member is parked.
                let is_long_poll = matches!(&request, Message::Metadata(metadata) if metadata.wait_ms > 0)
                    || !heartbeat_wait.is_zero();
                let duration = match &request {
                    Message::AlterMirror(_) => AlterMirror::TIMEOUT,
                    Message::RestoreCluster(_) => RestoreCluster::TIMEOUT,
                    _ => CONTROL_REQUEST_TIMEOUT + heartbeat_wait,
                };

                let pending = self.broker.clone().handle_request(request);
                let response_pool = self.broker.response_pool.clone();
                let version = self.version;
                let header_bytes_max =
                    if version < 2 { limits::FRAME_MESSAGE_BYTES_MAX } else { limits::RESPONSE_MESSAGE_BYTES_MAX };
                let response = async move {
                    let message = for_version(pending.await?, version);
                    check_response_size(message, header_bytes_max, &response_pool)
                };
                with_timeout(duration, (!is_long_poll).then_some(permit), response)
            }
        }))
    }
}

/// Puts a timeout on a response. `permit` holds the request's bytes of the control pool until the response is ready.
fn with_timeout(
    duration: Duration,
    permit: Option<BytePermit>,
    response: impl Future<Output = Result<Response, Refused>> + 'static,
) -> PendingResponse {
    deferred_response(async move {
        let _permit = permit;
        match timeout(duration, response).await {
            Ok(response) => response.unwrap_or_else(Response::from),
            Err(_) => Refused::new(Code::TimedOut, format!("request timed out after {} s", duration.as_secs())).into(),
        }
    })
}

/// The number of topics plus partitions from which a metadata response's encoded size is checked.
const SIZE_CHECK_ENTRIES_MIN: usize = 500;
/// Encoded size, in bytes, above which a response reserves bytes of the response pool until it is sent.
const SMALL_RESPONSE_BYTES: usize = 64 << 10;

/// Checks the size of a response that may be a long list: a frame too large for the client would close its entire
/// connection.
fn check_response_size(message: Message, header_bytes_max: u32, response_pool: &BytePool) -> Result<Response, Refused> {
    let may_be_long = match &message {
        Message::MetadataAnswer(response) => {
            response.topics.len() + response.topics.iter().map(|topic| topic.partitions.len()).sum::<usize>()
                >= SIZE_CHECK_ENTRIES_MIN
        }
        // These are frequent and short.
        Message::Done(_) | Message::Committed(_) | Message::HeartbeatAnswer(_) | Message::TransactionEnded(_) => false,
        _ => true,
    };
    if !may_be_long {
        return Ok(Response::new(message));
    }

    let mut encoded = BytesMut::new();
    message.encode(&mut encoded);
    let bytes = encoded.len();
    if bytes > header_bytes_max as usize {
        let reason = format!(
            "response of {bytes} bytes exceeds this client's limit of {header_bytes_max}; use a newer client, or \
             request less at a time"
        );
        return Err(Refused::new(Code::Unsupported, reason));
    }

    let reserve = || response_pool.try_reserve(bytes as u64, Claim::whole(bytes as u64));
    let permit =
        (bytes > SMALL_RESPONSE_BYTES).then(reserve).transpose().map_err(|full| quota::overloaded_error(&full))?;
    Ok(Response { permit, ..Response::new(message) })
}

/// Splits the body of a produce into batches, and validates each. The broker checks the topic's size limit.
fn parse_batches(body: Bytes) -> Result<Vec<Batch>, Refused> {
    if body.is_empty() {
        return Err(Refused::new(Code::BadRequest, "Produce must contain at least one record batch"));
    }
    let checked = batch::split_within(body, limits::LARGE_BATCH_BYTES_MAX).map(|batch| {
        let batch = batch?;
        batch.check_produced_or_transactional()?;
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

/// Removes from a response what older clients cannot parse. Below version 4 of the protocol, those are the roles; below
/// version 3, also the queue option `hold`, ACLs for groups, quotas of storage, and system principals.
fn for_version(mut message: Message, version: u16) -> Message {
    if let (Message::MetadataAnswer(response), ..4) = (&mut message, version) {
        response.topics.iter_mut().for_each(|topic| remove_roles(&mut topic.settings));
    }
    match &mut message {
        _ if version >= 3 => {}
        Message::MetadataAnswer(response) => {
            let settings = response.topics.iter_mut().flat_map(|topic| &mut topic.settings);
            for (_, value) in settings.filter(|(name, _)| is_queue_setting(name)) {
                *value = options_up_to(value, 3);
            }
        }
        Message::AclList(list) => list.acls.retain(|acl| !matches!(acl.principal, Principal::Group(_))),
        Message::AccessExplanation(it) => drop(it.deciding.take_if(|acl| matches!(acl.principal, Principal::Group(_)))),
        Message::QuotaList(list) => list.quotas.retain(|quota| !quota.kind.is_storage()),
        Message::SecurityDescription(it) if it.principal.is_system() => it.principal = Principal::Anonymous,
        _ => {}
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;
    use highwater_protocol::api;

    #[test]
    fn response_too_large_for_the_client_is_replaced_by_an_error_that_states_the_limit() {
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

        let response_pool = BytePool::new("response", limits::RESPONSE_POOL_BYTES_DEFAULT);
        let old_limit = limits::FRAME_MESSAGE_BYTES_MAX;
        let new_limit = limits::RESPONSE_MESSAGE_BYTES_MAX;

        assert!(check_response_size(topics(100), old_limit, &response_pool).unwrap().permit.is_none());
        let error = check_response_size(topics(20_000), old_limit, &response_pool).err().unwrap();
        assert_eq!(error.code, Code::Unsupported);
        assert!(error.message.contains("this client's limit of 1048576"), "{}", error.message);

        let response = check_response_size(topics(20_000), new_limit, &response_pool).ok().unwrap();
        assert!(response_pool.used() > 1 << 20, "an unsent response should count against the pool");
        drop(response);
        assert_eq!(response_pool.used(), 0);
    }
}
