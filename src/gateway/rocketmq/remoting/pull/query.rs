//! Queries of messages by key or by id (request 12). There is no index: the partitions' leaders scan the time range.
//!
//! Filters see only headers, so the leaders pass on all records of other protocols, and this node compares their keys.

use super::{Expression, Pull, Queue, RESPONSE_BYTES_MAX, Reader, fetch, page::Limits, repeats};
use crate::rocketmq::{
    Error, ErrorKind, filter,
    message::{position_of_derived_id, property},
    publish,
    remoting::{Command, Connection, Response, Status, offsets::offset_at, stored},
};
use futures_util::{StreamExt as _, stream};
use highwater_broker::{runtime::BytePermit, security::quota::overloaded_error};
use highwater_client::Topic;
use highwater_protocol::{
    clock,
    types::{GroupName, Position, security::Operation},
};
use std::{cell::RefCell, rc::Rc, sync::Arc, time::Duration};

/// Longest time for which a query scans. Java clients wait for 18 s.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of partitions that a query scans at the same time.
const CONCURRENT_SCANS: usize = 4;
/// Maximum number of messages in a response, as in RocketMQ.
const MESSAGES_MAX: usize = 64;
/// The field that says whether the key is an id. Java clients always send it.
const BY_ID_FIELD: &str = "_UNIQUE_KEY_QUERY";
/// The name under which the reader keeps the pages of queries.
const QUERIES: GroupName = GroupName::from_static("__highwater-query");

struct Query<'a> {
    connection: &'a Connection,
    request: &'a Command,
    topic: Arc<Topic>,
    condition: String,
    messages_max: usize,
    /// The encoded messages that were found, and a permit of the response pool for each.
    found: RefCell<(Vec<u8>, Vec<BytePermit>)>,
}

/// Serves `QUERY_MESSAGE`. After [`SCAN_TIMEOUT`] it responds with the messages that it has found by then.
pub(in crate::rocketmq::remoting) async fn query(
    connection: Rc<Connection>,
    request: Command,
) -> Result<Response, Error> {
    let context = connection.context();
    let name = request.topic("topic")?.stored_topic()?;
    context.broker().check(Operation::Read, (&name).into())?;
    let may_be_repeat = request.get(BY_ID_FIELD).is_some();
    if may_be_repeat {
        repeats::remember(&connection, &request);
    }

    // An id that was derived from a position is in no header.
    let derived = position_of_derived_id(&name, request.text("key")?).filter(|_| is_by_id(&request));
    let query = Query {
        connection: &connection,
        request: &request,
        topic: publish::find_topic(&context, &name, None).await?,
        condition: if derived.is_some() { format!("{} IS NULL", property::ID) } else { condition(&request)? },
        messages_max: request.parse::<usize>("maxNum")?.min(MESSAGES_MAX),
        found: RefCell::default(),
    };

    let partitions = (0..query.topic.partitions).filter(|it| derived.is_none_or(|(partition, _)| partition == *it));
    let scans = stream::iter(partitions).map(|partition| query.scan(partition, derived.map(|(_, offset)| offset)));
    let scans = scans.buffered(CONCURRENT_SCANS);
    let outcome = match tokio::time::timeout(SCAN_TIMEOUT, scans.collect::<Vec<_>>()).await {
        Ok(outcomes) => outcomes.into_iter().collect::<Result<(), Error>>(),
        Err(_) => {
            let problem = format!("no message was found within {SCAN_TIMEOUT:?}; query a shorter time range");
            Err(Error::new(ErrorKind::Unavailable, problem))
        }
    };

    let (messages, _permits) = query.found.take();
    if messages.is_empty() {
        return outcome.map(|()| Response::status(Status::QUERY_NOT_FOUND, "no message with this key was found"));
    }
    if may_be_repeat && repeats::is_repeat(&connection, &request).await {
        return Ok(Response::status(Status::QUERY_NOT_FOUND, "the other broker of the route has the same messages"));
    }
    let response = Response::ok().field("indexLastUpdateTimestamp", context.env().now_ms());
    Ok(response.field("indexLastUpdatePhyoffset", 0).body(messages))
}

fn is_by_id(request: &Command) -> bool {
    request.get(BY_ID_FIELD) == Some("true")
}

/// Returns the SQL92 condition that selects the requested messages, and those whose key is in no header.
fn condition(request: &Command) -> Result<String, Error> {
    let key = request.text("key")?.replace('\'', "''");
    Ok(match (is_by_id(request), property::ID, property::KEYS) {
        (true, id, _) => format!("{id} = '{key}'"),
        (false, id, keys) => format!(
            "{keys} = '{key}' OR {keys} STARTSWITH '{key} ' OR {keys} ENDSWITH ' {key}' OR {keys} CONTAINS ' {key} ' \
             OR ({keys} IS NULL AND {id} IS NULL)"
        ),
    })
}

impl Query<'_> {
    /// Scans the request's time range, or `only` one offset.
    async fn scan(&self, partition: u32, only: Option<u64>) -> Result<(), Error> {
        let context = self.connection.context();
        let at = |ms: i64| offset_at(&context, Some(&*self.topic), partition, Position::Time(ms.max(0)));
        let (offset, end) = match only {
            Some(offset) => (offset, offset.saturating_add(1)),
            None => {
                let first = at(self.request.parse("beginTimestamp")?).await?;
                (first, at(self.request.parse::<i64>("endTimestamp")?.saturating_add(1)).await?)
            }
        };

        let reader = Reader::of(self.connection);
        let mut pull = Pull {
            group: QUERIES,
            queue: Queue::new(self.request.topic("topic")?, partition)?,
            offset,
            expression: Expression { kind: filter::SQL92, text: &self.condition },
            limits: Limits { messages: 1, bytes: RESPONSE_BYTES_MAX },
            wait_until: clock::now(),
        };
        while pull.offset < end && self.has_room() {
            let pulled = match reader.take_read_ahead(&self.topic, &pull) {
                Some(pulled) => pulled,
                None => Box::pin(fetch(self.connection, &reader, Some(self.topic.clone()), &pull)).await?,
            };
            let is_in_range = stored::queue_offset(&pulled.messages).is_some_and(|offset| offset < end);
            if is_in_range && self.has_key(&pulled.messages) && self.has_room() {
                let permit = context.pools().response.try_acquire(pulled.messages.len() as u64);
                let (messages, permits) = &mut *self.found.borrow_mut();
                permits.push(permit.map_err(|full| overloaded_error(&full))?);
                messages.extend_from_slice(&pulled.messages);
            }

            if pulled.next_offset <= pull.offset {
                break;
            }
            pull.offset = pulled.next_offset;
        }
        Ok(())
    }

    fn has_key(&self, message: &[u8]) -> bool {
        let wanted = self.request.get("key").unwrap_or_default();
        let is_match = |keys: &str| keys == wanted || keys.split(' ').any(|key| key == wanted);
        is_by_id(self.request) || stored::property(message, property::KEYS).is_some_and(is_match)
    }

    fn has_room(&self) -> bool {
        let (messages, permits) = &*self.found.borrow();
        permits.len() < self.messages_max && messages.len() < RESPONSE_BYTES_MAX
    }
}
