//! The handler of the table test. It misbehaves at its first call for the first record, and notes what it sees.

#![allow(clippy::disallowed_methods, reason = "handlers block their threads on purpose")]

use super::ways::{CONCURRENCY, LEASE, Way};
use highwater::{Failure, Work};
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc, thread, time::Duration};
use tokio::{sync::Notify, time::sleep};

/// A record's key is its offset modulo this number.
pub(super) const KEYS: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Behaviour {
    Returns,
    Fails,
    Panics,
    /// Blocks its thread for longer than the time limit, the lease and the session, and then succeeds.
    Blocks,
    /// Waits beyond the time limit.
    Hangs,
    /// Computes at every record of a long backlog, while the program wants to stop.
    NeverYields,
    /// Waits beyond the deadline of a shutdown.
    IsCancelled,
}

pub(super) struct Observer {
    way: Way,
    behaviour: Behaviour,
    pub(super) first_call: Notify,
    pub(super) seen: Mutex<Seen>,
}

#[derive(Default)]
pub(super) struct Seen {
    /// The `attempt` of each call, by offset.
    pub(super) attempts: BTreeMap<u64, Vec<u32>>,
    pub(super) running: Vec<u64>,
    pub(super) applied: Vec<u64>,
    pub(super) violations: Vec<String>,
}

struct Running(Arc<Observer>, u64);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.seen.lock().running.retain(|offset| *offset != self.1);
    }
}

impl Observer {
    pub(super) fn new(way: Way, behaviour: Behaviour) -> Arc<Self> {
        Arc::new(Self { way, behaviour, first_call: Notify::new(), seen: Mutex::default() })
    }

    pub(super) async fn handle(self: Arc<Self>, work: Work) -> Result<(), Failure> {
        let is_first_call = self.record_start(&work);
        let _running = Running(self.clone(), work.offset);
        if is_first_call {
            self.first_call.notify_one();
        }

        if self.behaviour == Behaviour::NeverYields {
            thread::sleep(Duration::from_millis(10));
        } else if is_first_call {
            // Another record is then in the middle of its handler.
            sleep(Duration::from_millis(10)).await;
            self.misbehave(&work).await?;
        } else {
            sleep(Duration::from_millis(30)).await;
        }
        self.seen.lock().applied.push(work.offset);
        Ok(())
    }

    fn record_start(&self, work: &Work) -> bool {
        let Seen { attempts, running, violations, .. } = &mut *self.seen.lock();
        let limit = if matches!(self.way, Way::Queue(_)) { CONCURRENCY } else { 1 };
        if running.len() >= limit || running.iter().any(|other| other % KEYS == work.offset % KEYS) {
            violations.push(format!("{} started beside {running:?}", work.offset));
        }
        if thread::current().name() == Some("highwater-client") {
            violations.push(format!("{} ran on the client's thread", work.offset));
        }

        running.push(work.offset);
        attempts.entry(work.offset).or_default().push(work.attempt);
        work.offset == 0 && attempts[&0].len() == 1
    }

    async fn misbehave(&self, work: &Work) -> Result<(), Failure> {
        match self.behaviour {
            Behaviour::Returns | Behaviour::NeverYields => Ok(()),
            Behaviour::Fails => Err(Failure::again("out of stock")),
            Behaviour::Panics => panic!("injected panic"),
            Behaviour::Blocks => {
                thread::sleep(LEASE + Duration::from_secs(2));
                if work.is_cancelled() == self.way.ends_on_failure() {
                    self.seen.lock().violations.push(format!("is_cancelled was {}", work.is_cancelled()));
                }
                Ok(())
            }
            Behaviour::Hangs | Behaviour::IsCancelled if self.way.must_stop_by_itself() => {
                work.cancelled().await;
                // Longer than the backoff, so that a retry that does not wait for this call is noticed.
                sleep(Duration::from_millis(if self.behaviour == Behaviour::Hangs { 1_500 } else { 0 })).await;
                Err(Failure::interrupted())
            }
            Behaviour::Hangs | Behaviour::IsCancelled => std::future::pending().await,
        }
    }
}
