//! The loop that fetches a mirror's partitions from one node of the source.

use super::{
    FETCHED_BYTES_MAX, Follower, Link, Origin, RETRY_BACKOFF, STALL_TIMEOUT,
    batches::{self, Converted},
    history, markers,
};
use crate::{
    POLL_INTERVAL,
    error::{Error, Result},
    source::{Fetch, FetchPartition, Fetched, FetchedPartition},
    tasks::run_during,
};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use highwater_protocol::{clock, limits};
use std::{rc::Rc, time::Duration};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};

/// Longest time that the source holds a fetch for which it has no records.
const LONG_POLL_MS: u32 = 500;
/// Shortest time between the starts of small fetches. It lets records gather, which saves requests and syncs.
const LINGER: Duration = Duration::from_millis(25);
/// Longest time that the other partitions wait for one that is slow to append.
pub(super) const APPEND_WAIT_MAX: Duration = Duration::from_secs(1);
const FETCH_BYTES_MIN: u32 = 64 << 10;
/// The size of a fetch over a link whose rate is unknown.
const FETCH_BYTES_FIRST: u32 = 256 << 10;
/// The time in which a response should arrive. Nothing of it is appended before its last byte.
const FETCH_TIME: Duration = Duration::from_secs(5);
/// The memory that converting one response may take beyond the response itself, in bytes.
const CONVERSION_BYTES_MAX: usize = 16 << 20;

/// A response, ready to be appended.
struct Response {
    partitions: Vec<Result<(FetchedPartition, Converted)>>,
    bytes: usize,
    permit: Rc<Option<OwnedSemaphorePermit>>,
}

pub(super) async fn run(link: &Link<'_>, leader: u32) {
    let mut appends = FuturesUnordered::new();
    let mut backoff = RETRY_BACKOFF;
    let mut next = clock::now();
    let mut link_bytes_max = FETCH_BYTES_FIRST;
    loop {
        run_during(&mut appends, link.wait_until(leader, next), drop).await;
        let started = clock::now();
        let bytes_max = link.fetch_bytes_max().min(link_bytes_max);
        let (followers, wanted) = link.due_partitions(leader, bytes_max, started);
        if wanted.is_empty() {
            next = started + POLL_INTERVAL;
            continue;
        }

        let is_urgent = |follower: &Rc<Follower>| !follower.progress().has_started || follower.is_switching_over();
        let wait_ms = if followers.iter().any(is_urgent) { 0 } else { LONG_POLL_MS };
        let request = Fetch { leader, wanted: &wanted, bytes_max, wait_ms };
        let response = run_during(&mut appends, link.fetch(&followers, request), drop).await;
        link_bytes_max = response
            .as_ref()
            .map_or(FETCH_BYTES_FIRST, |response| fit_to_link(link_bytes_max, response.bytes, started.elapsed()));
        let _ = tokio::time::timeout(APPEND_WAIT_MAX, appends.by_ref().count()).await;
        let response = match response {
            Ok(response) => response,
            Err(error) => {
                link.needs_lookup.set(true);
                followers.iter().for_each(|follower| follower.fail(error.clone()));
                next = clock::now() + backoff.next_delay();
                continue;
            }
        };

        backoff = RETRY_BACKOFF;
        next = if response.bytes < FETCH_BYTES_MIN as usize { started + LINGER } else { started };
        link.throttle(response.bytes, started);
        for ((follower, wanted), fetched) in followers.into_iter().zip(wanted).zip(response.partitions) {
            match fetched {
                Ok((fetched, _)) if fetched.is_omitted && link.source.as_highwater().is_none() => {
                    follower.explain_stall(&Error::Unavailable("a quota of the source holds the fetches back".into()));
                }
                Ok((fetched, _)) if fetched.is_omitted => {}
                Ok((fetched, converted)) => {
                    let permit = response.permit.clone();
                    let append = follower.accept(link.node, wanted.position, fetched, converted, started);
                    appends.extend(append.map(async |append| drop((append.await, permit))));
                }
                Err(error) => {
                    link.needs_lookup.set(link.needs_lookup.get() || error.is_transient());
                    follower.fail(error);
                }
            }
        }
    }
}

/// Returns the size of a fetch that takes [`FETCH_TIME`], after a response of `bytes` has taken `elapsed`.
fn fit_to_link(bytes_max: u32, bytes: usize, elapsed: Duration) -> u32 {
    let fitting =
        u32::try_from(bytes as u128 * FETCH_TIME.as_millis() / elapsed.as_millis().max(1)).unwrap_or(u32::MAX);
    // A prompt response may be small only because the source has no more records.
    fitting.max(if elapsed <= FETCH_TIME { bytes_max } else { FETCH_BYTES_MIN })
}

impl Link<'_> {
    /// Returns the throttle in bytes per second.
    fn rate(&self) -> Option<u64> {
        let rate = self.node.metadata().mirrors.links.get(&self.name)?.config.throttle;
        (rate > 0 && self.origin == Origin::Source).then_some(rate)
    }

    fn fetch_bytes_max(&self) -> u32 {
        let loops = u32::try_from(self.node.followers.loops.borrow().values().sum::<usize>()).unwrap_or(u32::MAX);
        let share = (FETCHED_BYTES_MAX / loops.max(1)).min(limits::FETCH_BYTES_MAX);
        let allowed = self.rate().and_then(|rate| u32::try_from(rate / 4 / u64::from(loops.max(1))).ok());
        share.min(allowed.unwrap_or(share)).max(FETCH_BYTES_MIN)
    }

    fn throttle(&self, bytes: usize, started: Instant) {
        let delay = self.rate().map_or(Duration::ZERO, |rate| Duration::from_micros(bytes as u64 * 1_000_000 / rate));
        self.throttled_until
            .set((self.throttled_until().map_or(started, |until| until.max(started)) + delay, self.rate()));
    }

    /// A new rate applies at once.
    fn throttled_until(&self) -> Option<Instant> {
        let (until, rate) = self.throttled_until.get();
        (rate == self.rate()).then_some(until)
    }

    /// Waits until `next`, and until the throttle allows a fetch.
    async fn wait_until(&self, leader: u32, next: Instant) {
        tokio::time::sleep_until(next).await;
        while let Some(until) = self.throttled_until().filter(|until| *until > clock::now()) {
            if until > clock::now() + STALL_TIMEOUT / 2 {
                let cause = Error::Unavailable("the throttle is too low for the size of the source's batches".into());
                self.routes.borrow().get(&leader).into_iter().flatten().for_each(|(it, _)| it.explain_stall(&cause));
            }
            tokio::time::sleep_until(until.min(clock::now() + POLL_INTERVAL)).await;
        }
    }

    /// Returns the partitions to fetch. Those that have waited longest for records come first, so that none starves.
    fn due_partitions(&self, leader: u32, bytes_max: u32, now: Instant) -> (Vec<Rc<Follower>>, Vec<FetchPartition>) {
        let routes = self.routes.borrow();
        let mut routed: Vec<_> = routes.get(&leader).into_iter().flatten().collect();
        routed.sort_by_key(|(follower, _)| follower.fetches.borrow().served_at);
        let due = routed
            .into_iter()
            .filter_map(|(follower, leader)| Some((follower.clone(), follower.request(*leader, bytes_max, now)?)));
        due.take(limits::PARTITIONS_PER_SESSION_MAX as usize).unzip()
    }

    /// Changes a partition's records to those that its log is to get. Returns `false` if it is to ignore the response.
    async fn prepare(
        &self,
        follower: &Follower,
        wanted: &FetchPartition,
        fetched: &mut FetchedPartition,
    ) -> Result<bool> {
        let Some(shared_end) = follower.shared_end else {
            if let Some(comparison) = &mut fetched.comparison {
                follower.verify_history(wanted, comparison).await;
            }
            follower.verify_end(wanted, fetched).await;
            return markers::restore(follower, &self.source, wanted, fetched).await;
        };
        let is_usable = history::keep_shared(fetched, wanted.position.offset, shared_end);
        follower.fetches.borrow_mut().is_history_exhausted |= !is_usable;
        Ok(is_usable)
    }

    async fn fetch(&self, followers: &[Rc<Follower>], request: Fetch<'_>) -> Result<Response> {
        let Fetched { mut partitions, permit } = self.source.fetch(request).await?;
        let bytes = partitions.iter().flatten().map(|fetched| fetched.records.len()).sum();
        for ((fetched, follower), wanted) in partitions.iter_mut().zip(followers).zip(request.wanted) {
            if let Ok(received) = fetched.as_mut()
                && !received.is_omitted
            {
                match self.prepare(follower, wanted, received).await {
                    Ok(true) => {}
                    Ok(false) => *received = FetchedPartition { is_omitted: true, ..FetchedPartition::default() },
                    Err(error) => *fetched = Err(error),
                }
            }
        }

        let inputs = partitions.into_iter().zip(followers).zip(request.wanted).map(|((fetched, follower), wanted)| {
            fetched.map(|fetched| (follower.compaction(self.node, &self.source, &fetched), fetched, wanted.position))
        });
        let inputs: Vec<_> = inputs.collect();
        let convert = move || {
            let mut budget = CONVERSION_BYTES_MAX;
            let mut convert = |(compaction, mut fetched, from): (_, FetchedPartition, _)| {
                let converted = batches::convert(std::mem::take(&mut fetched.records), from, compaction, &mut budget);
                (fetched, converted)
            };
            inputs.into_iter().map(|input| input.map(&mut convert)).collect::<Vec<_>>()
        };
        // Even a small batch may have to be decompressed.
        let mut partitions = if bytes == 0 { convert() } else { self.node.service.env.compute(convert).await };

        // A partition may get nothing because others have filled the response, but not if none gets anything.
        if partitions.iter().flatten().all(|(_, converted)| converted.commands.is_empty()) {
            for (fetched, converted) in partitions.iter_mut().flatten() {
                let (offset, end) = (converted.end.offset, fetched.end);
                let withheld = || {
                    Error::Unavailable(format!(
                        "the source sends nothing at offset {offset}, but its log ends at {end}"
                    ))
                };
                let is_due = (fetched.log_start..end).contains(&offset) && fetched.comparison.is_none();
                converted.error = converted.error.take().or_else(|| is_due.then(withheld));
            }
        }
        Ok(Response { partitions, bytes, permit: Rc::new(permit) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fetch_size_follows_the_rate_of_the_link_but_not_an_idle_source() {
        assert_eq!(fit_to_link(8 << 20, 3_200_000, Duration::from_secs(100)), 160_000);
        assert_eq!(fit_to_link(160_000, 160_000, Duration::from_millis(10)), 80_000_000);
        assert_eq!(fit_to_link(8 << 20, 0, Duration::from_millis(LONG_POLL_MS.into())), 8 << 20);
    }
}
