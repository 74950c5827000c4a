//! Reads of record batches for fetches and subscriptions. Cached batches are used as they are, and disk reads are
//! awaited. All bytes count against the response pool, which bounds the memory of the node's responses.

use super::{
    machine::{Filled, Pulled, Standing, standing},
    polling::bytes_max,
    view::{Seen, View, partition_of},
};
use crate::{
    advice::Advice,
    api::{self, Code, FetchPartition, FetchedPartition, Refused},
    broker::Broker,
    clock, limits,
    partition::{Read, Served},
    runtime::{BytePermit, BytePool},
};
use bytes::Bytes;
use std::{sync::Arc, time::Duration};

/// Longest wait for capacity in the response pool before a read is rejected. It is shorter than the margin that clients
/// add to their requested wait; otherwise they would retry, and the first request's read would be wasted.
const ROOM_WAIT_MAX: Duration = Duration::from_millis(500);
/// Time after which a response that already has records is sent without further reads. Reading many partitions from
/// disk, one after the other, may outlast the client's timeout, and the client would repeat the same fetch.
const READ_TIME_MAX: Duration = Duration::from_millis(500);

/// The batches of one response, with their permit from the response pool.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) filled: Filled,
    pub(super) fetched: api::Fetched,
    pub(super) body: Vec<Bytes>,
    pub(super) permit: Option<BytePermit>,
}

/// Reservation in the response pool that grows as one response is read.
struct Room {
    pool: BytePool,
    held: Option<BytePermit>,
}

impl Room {
    /// Reserves more bytes; returns false if they do not fit. Waits for capacity only while nothing is reserved yet,
    /// since two responses that each hold bytes and wait for more could deadlock.
    async fn take(&mut self, bytes: u64) -> Result<bool, Refused> {
        let more = match (self.pool.take(bytes), &self.held) {
            (Ok(more), _) => more,
            (Err(_), Some(_)) => return Ok(false),
            (Err(full), None) => match tokio::time::timeout(ROOM_WAIT_MAX, self.pool.wait(bytes)).await {
                Ok(more) => more,
                Err(_) => return Err(Refused::new(Code::Overloaded, format!("{full}; {}", full.advice()))),
            },
        };

        match &mut self.held {
            Some(held) => held.merge(more),
            None => self.held = Some(more),
        }
        Ok(true)
    }

    fn give_back(&mut self, bytes: u64) {
        if let Some(held) = &mut self.held {
            held.shrink(held.bytes().saturating_sub(bytes));
        }
    }
}

/// Progress of the reading of one partition for a fetch.
struct Cursor {
    place: usize,
    seen: Seen,
    offset: u64,
    /// Bytes that this partition may still add to the response.
    room: u64,
    batches: Vec<Served>,
    refused: Option<Refused>,
    done: bool,
}

impl Cursor {
    /// Ends the reading of this partition, with a rejection if one is given. Returns 0, the number of bytes added, for
    /// `read_partition` to pass on.
    fn end(&mut self, refused: Option<Refused>) -> u64 {
        self.done = true;
        self.refused = refused;
        0
    }
}

fn bytes_of(batches: &[Served]) -> u64 {
    batches.iter().map(|batch| batch.bytes_len() as u64).sum()
}

/// Reads a fetch's partitions round-robin, starting at index `first`, at most [`limits::FETCH_PARTITION_BYTES_MAX`] of
/// each at a time.
pub(super) async fn fill(broker: Broker, fetch: Arc<api::Fetch>, first: usize) -> Result<Found, Refused> {
    let bytes_max = bytes_max(&fetch);
    let mut filled = Filled::default();
    let mut refusals: Vec<(usize, Option<Seen>, Refused)> = Vec::new();
    let mut cursors = Vec::new();

    for (place, want) in fetch.partitions.iter().enumerate() {
        match standing(want, broker.see(want)) {
            Standing::Refused(refused) => {
                let seen = broker.see(want).ok();
                refusals.push((place, seen, refused));
            }
            Standing::AtEnd(seen) | Standing::Ahead(seen) => filled.seen.push(seen),
            Standing::Behind(seen) => {
                filled.seen.push(seen);
                let bytes_remaining = if want.bytes_max == 0 { u64::MAX } else { want.bytes_max.into() };
                cursors.push(Cursor {
                    place,
                    seen,
                    offset: want.offset,
                    room: bytes_remaining,
                    batches: Vec::new(),
                    refused: None,
                    done: false,
                });
            }
        }
    }

    let start = cursors.partition_point(|cursor| cursor.place < first);
    cursors.rotate_left(start);

    let mut room = Room { pool: broker.responses.clone(), held: None };
    let mut total = 0;
    let mut rounds = 0;
    let begun = clock::now();
    'reading: while cursors.iter().any(|cursor| !cursor.done) {
        if rounds > 0 {
            tokio::task::yield_now().await;
        }
        rounds += 1;

        for cursor in cursors.iter_mut().filter(|cursor| !cursor.done) {
            if total > 0 && begun.elapsed() >= READ_TIME_MAX {
                filled.more = true;
                break 'reading;
            }

            let want = &fetch.partitions[cursor.place];
            total += read_some(&broker, cursor, want, total, bytes_max, &mut room, &mut filled).await?;
        }
    }
    cursors.sort_by_key(|cursor| cursor.place);

    let mut found = Found { permit: room.held.take(), ..Found::default() };
    let mut entries: Vec<(usize, FetchedPartition)> = Vec::new();
    for (place, seen, refused) in refusals {
        filled.refused = true;
        entries.push((place, entry(&fetch.partitions[place], seen, Some(refused), 0)));
    }

    for cursor in cursors {
        let want = &fetch.partitions[cursor.place];
        filled.refused |= cursor.refused.is_some();
        let bytes = bytes_of(&cursor.batches);
        if bytes > 0 || cursor.refused.is_some() {
            entries.push((cursor.place, entry(want, Some(cursor.seen), cursor.refused, bytes)));
        }
        filled.bytes += bytes;
        filled.records += cursor.batches.iter().map(|b| b.offset_end - b.base_offset.max(want.offset)).sum::<u64>();
        found.body.extend(cursor.batches.into_iter().flat_map(|batch| [batch.prefix, batch.rest]));
    }

    entries.sort_by_key(|(place, _)| *place);
    found.fetched.partitions = entries.into_iter().map(|(_, entry)| entry).collect();
    found.filled = filled;
    Ok(found)
}

/// Reads from one partition and returns the number of bytes added.
async fn read_some(
    broker: &Broker,
    cursor: &mut Cursor,
    want: &FetchPartition,
    total: u64,
    bytes_max: u64,
    room: &mut Room,
    filled: &mut Filled,
) -> Result<u64, Refused> {
    let left = bytes_max.saturating_sub(total).min(cursor.room);
    let ask = left.min(limits::FETCH_PARTITION_BYTES_MAX.into());
    if total > 0 && left == 0 {
        filled.more = true;
        return Ok(cursor.end(None));
    }

    let handle = match broker.find(partition_of(want)) {
        Ok(handle) => handle,
        Err(refused) => return Ok(cursor.end(Some(refused))),
    };

    let read = handle.read(cursor.offset, usize::try_from(ask).unwrap_or(usize::MAX));
    let (batches, taken) = match read {
        Read::Hot(batches) => (batches, None),
        Read::Cold(reading) => {
            // The first batch is always returned in full, even if it is larger.
            let ask = ask.max(limits::BATCH_BYTES_MAX.into());
            // A batch that does not fit would be read and verified for nothing. The next is assumed to be as large as
            // the last.
            let is_full = cursor.batches.last().is_some_and(|last| last.bytes_len() as u64 > left);
            if is_full || !room.take(ask).await? {
                filled.more = true;
                return Ok(cursor.end(None));
            }

            match reading.await {
                Ok(batches) => (batches, Some(ask)),
                Err(error) => {
                    room.give_back(ask);
                    return Ok(cursor.end(Some(error.refused())));
                }
            }
        }
        Read::Empty => return Ok(cursor.end(None)),
        Read::Refused(error) => return Ok(cursor.end(Some(error.refused()))),
    };

    let mut added = Vec::new();
    let mut bytes = 0;
    for batch in batches {
        if batch.offset_end > cursor.seen.high_watermark {
            break;
        }
        let len = batch.bytes_len() as u64;
        if bytes + len > left && total + bytes > 0 {
            cursor.done = true;
            filled.more = true;
            break;
        }
        bytes += len;
        added.push(batch);
    }

    match taken {
        Some(taken) => room.give_back(taken.saturating_sub(bytes)),
        None if bytes > 0 && !room.take(bytes).await? => {
            filled.more = true;
            return Ok(cursor.end(None));
        }
        None => {}
    }

    match added.last() {
        Some(last) => cursor.offset = last.offset_end,
        None => cursor.done = true,
    }
    cursor.room = cursor.room.saturating_sub(bytes);
    cursor.done |= cursor.offset >= cursor.seen.high_watermark;
    cursor.batches.extend(added);
    Ok(bytes)
}

fn entry(want: &FetchPartition, seen: Option<Seen>, refused: Option<Refused>, bytes: u64) -> FetchedPartition {
    FetchedPartition {
        topic: want.topic,
        partition: want.partition,
        refused,
        log_start: seen.map_or(0, |seen| seen.log_start),
        high_watermark: seen.map_or(0, |seen| seen.high_watermark),
        bytes: u32::try_from(bytes).expect("response size should be at most FETCH_BYTES_MAX plus one batch"),
    }
}

/// Records that were read for a push subscription and are ready to be sent.
#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) delivery: api::Delivery,
    pub(super) body: Vec<Bytes>,
    pub(super) permit: Option<BytePermit>,
}

/// Builds the delivery that notifies the client that a partition was removed from its subscription.
pub(super) fn dismissal(broker: &Broker, want: &FetchPartition, refused: Refused) -> api::Delivery {
    api::Delivery { partition: entry(want, broker.see(want).ok(), Some(refused), 0), records: 0 }
}

/// Reads records for a subscription, up to `records_max` and `bytes_max`: the part of the subscriber's credit reserved
/// for this read.
pub(super) async fn pull(
    broker: Broker,
    want: FetchPartition,
    records_max: u64,
    bytes_max: u64,
) -> (Pulled, Option<Delivery>) {
    let seen = match standing(&want, broker.see(&want)) {
        Standing::Refused(refused) => return (Pulled::Refused(refused), None),
        Standing::AtEnd(_) | Standing::Ahead(_) => return (Pulled::Nothing, None),
        Standing::Behind(seen) => seen,
    };

    let handle = match broker.find(partition_of(&want)) {
        Ok(handle) => handle,
        Err(refused) => return (Pulled::Refused(refused), None),
    };

    let mut room = Room { pool: broker.responses.clone(), held: None };
    let batches = match handle.read(want.offset, usize::try_from(bytes_max).unwrap_or(usize::MAX)) {
        Read::Hot(batches) => batches,
        Read::Cold(reading) => {
            if let Err(refused) = room.take(bytes_max.max(limits::BATCH_BYTES_MAX.into())).await {
                return (Pulled::Refused(refused), None);
            }
            match reading.await {
                Ok(batches) => batches,
                Err(error) => return (Pulled::Refused(error.refused()), None),
            }
        }
        Read::Empty => return (Pulled::Nothing, None),
        Read::Refused(error) => return (Pulled::Refused(error.refused()), None),
    };

    let mut records = 0;
    let mut bytes = 0;
    let mut body = Vec::new();
    for batch in batches {
        let len = batch.bytes_len() as u64;
        if batch.offset_end > seen.high_watermark || records == records_max {
            break;
        }
        if bytes + len > bytes_max {
            if body.is_empty() {
                return (Pulled::TooLarge { bytes: len }, None);
            }
            break;
        }

        bytes += len;
        records = (records + batch.offset_end - batch.base_offset.max(want.offset)).min(records_max);
        body.extend([batch.prefix, batch.rest]);
    }

    if records == 0 {
        return (Pulled::Nothing, None);
    }

    match &mut room.held {
        Some(held) => held.shrink(bytes),
        None => {
            if let Err(refused) = room.take(bytes).await {
                return (Pulled::Refused(refused), None);
            }
        }
    }

    let delivery = api::Delivery {
        partition: entry(&want, Some(seen), None, bytes),
        records: u32::try_from(records).unwrap_or(u32::MAX),
    };
    (Pulled::Batches { records, bytes }, Some(Delivery { delivery, body, permit: room.held }))
}
