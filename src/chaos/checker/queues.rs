//! Checks of work queues: each job ends exactly once, as done or as a dead letter; jobs of one key run one at a time
//! and in order.

use super::{Anomaly, anomaly};
use crate::chaos::history::{Event, Partition, What};
use std::collections::{BTreeMap, BTreeSet};

type Place = (Partition, u64);

/// A delivery of a job to a worker: the job's partition and offset, and the times at which the work started and
/// stopped.
struct Work {
    place: Place,
    begun: u64,
    ended: Option<u64>,
}

#[derive(Default)]
struct Seen {
    /// The lease time in microseconds, if the queue keeps each key in order.
    keyed_us: Option<u64>,
    /// Deliveries by partition and job key, in the order in which they started.
    of_key: BTreeMap<(Partition, u64), Vec<Work>>,
    keys: BTreeMap<Place, u64>,
    /// Time at which each job's completion was acknowledged.
    done: BTreeMap<Place, u64>,
    /// Number of acknowledged failures of each job.
    failures: BTreeMap<Place, u32>,
    letters: BTreeMap<Place, u64>,
    credit: usize,
    /// Number of jobs that each worker is processing.
    working: BTreeMap<u32, usize>,
    /// Sequence numbers of the scheduled (delayed) jobs that arrived in the queue's topic.
    released: BTreeSet<u64>,
}

pub(super) fn check(events: &[Event], found: &mut Vec<Anomaly>) {
    let mut seen = Seen::default();
    for event in events {
        seen.take(event, found);
    }

    for ((partition, offset), letters) in &seen.letters {
        if *letters > 1 {
            let text = format!("job {offset} was dead-lettered {letters} times");
            found.push(anomaly("dead-lettered twice", *partition, text));
        }
        if seen.done.contains_key(&(*partition, *offset)) {
            let text = format!("job {offset} was both completed and dead-lettered");
            found.push(anomaly("left in two ways", *partition, text));
        }
    }

    for event in events {
        if let What::ScheduleLeft { released } = event.what
            && released != seen.released.len() as u64
        {
            let text = format!("the schedule reports {released} released jobs, but {} arrived", seen.released.len());
            found.push(anomaly("left in none or two ways", 0, text));
        }

        let What::QueueLeft { partition, end, settled } = event.what else { continue };
        let letters = seen.letters.keys().filter(|place| place.0 == partition).count() as u64;
        let done = seen.done.keys().filter(|place| place.0 == partition).count() as u64;
        let [accepted, dead, ..] = settled;

        if settled.iter().sum::<u64>() != end {
            let text = format!("the accepted, dead, expired and purged counts {settled:?} do not sum to {end} jobs");
            found.push(anomaly("left in none or two ways", partition, text));
        }

        let is_worked = |place: &&Place| place.0 == partition && !seen.letters.contains_key(place);
        let worked = seen.keys.keys().filter(is_worked).count() as u64;
        if accepted > worked {
            let text = format!(
                "the queue reports {accepted} jobs as done, but workers received only {worked} \
                 that were not dead-lettered"
            );
            found.push(anomaly("left in none or two ways", partition, text));
        }

        if dead != letters || accepted < done {
            let text = format!(
                "the queue reports {dead} dead and {accepted} done jobs; \
                 clients saw {letters} dead letters and {done} confirmed completions"
            );
            found.push(anomaly("left in none or two ways", partition, text));
        }
    }
}

impl Seen {
    fn take(&mut self, event: &Event, found: &mut Vec<Anomaly>) {
        match event.what {
            What::Queue { is_keyed, credit, lease_ms } => {
                (self.keyed_us, self.credit) = (is_keyed.then_some(lease_ms * 1_000), credit);
            }
            What::JobReleased { partition, job } if !self.released.insert(job) => {
                found.push(anomaly("released twice", partition, format!("scheduled job {job} arrived more than once")));
            }
            What::JobBegun { partition, offset, key, attempt } => {
                let place = (partition, offset);
                if let Some(done) = self.done.get(&place) {
                    let text = format!("job {offset} was completed at {done} µs and redelivered at {} µs", event.at);
                    found.push(anomaly("settled then delivered", partition, text));
                }

                let failures = self.failures.get(&place).copied().unwrap_or(0);
                if attempt <= failures {
                    let text =
                        format!("job {offset} had failed {failures} times, but was delivered as attempt {attempt}");
                    found.push(anomaly("attempts lost", partition, text));
                }

                let working = self.working.entry(event.process).or_default();
                *working += 1;
                if *working > self.credit {
                    let text = format!("worker {} held {working} jobs with a credit of {}", event.process, self.credit);
                    found.push(anomaly("credit exceeded", partition, text));
                }

                self.keys.insert(place, key);
                self.begin(event.at, place, key, found);
            }
            What::JobEnded { partition, offset } => {
                self.working.entry(event.process).and_modify(|working| *working = working.saturating_sub(1));
                let Some(key) = self.keys.get(&(partition, offset)) else { return };
                let works = self.of_key.entry((partition, *key)).or_default().iter_mut().rev();
                if let Some(work) = works.into_iter().find(|it| it.place.1 == offset && it.ended.is_none()) {
                    work.ended = Some(event.at);
                }
            }
            What::JobDone { partition, offset } => drop(self.done.insert((partition, offset), event.at)),
            What::JobFailed { partition, offset } => *self.failures.entry((partition, offset)).or_default() += 1,
            What::DeadLetter { partition, offset } => *self.letters.entry((partition, offset)).or_default() += 1,
            _ => {}
        }
    }

    fn begin(&mut self, at: u64, place: Place, key: u64, found: &mut Vec<Anomaly>) {
        let works = self.of_key.entry((place.0, key)).or_default();
        if let Some(lease_us) = self.keyed_us {
            // A job counts as held only within its lease: a worker that is cut off may keep working on it indefinitely.
            let still = |work: &&Work| work.ended.is_none() && at < work.begun + lease_us;
            if let Some(other) = works.iter().rev().take(8).find(still) {
                let text = format!(
                    "job {} of key {key} was delivered at {at} µs while job {} was being processed",
                    place.1, other.place.1
                );
                found.push(anomaly("key overlap", place.0, text));
            }

            // A job is redelivered until it is done or dead; no later job of its key may be delivered before then.
            if let Some(later) = works.iter().map(|work| work.place.1).max().filter(|later| *later > place.1) {
                let text = format!("job {} of key {key} was delivered after job {later}", place.1);
                found.push(anomaly("key reordered", place.0, text));
            }
        }

        works.push(Work { place, begun: at, ended: None });
    }
}

/// Counts the distinct jobs acknowledged as done: for tests of the workload.
pub fn jobs_done(events: &[Event]) -> usize {
    let done = events.iter().filter_map(|event| match event.what {
        What::JobDone { partition, offset } => Some((partition, offset)),
        _ => None,
    });
    done.collect::<BTreeSet<Place>>().len()
}
