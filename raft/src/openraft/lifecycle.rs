//! The task that unloads the openraft instance of an idle replica, and loads a new one when there is work.
//!
//! An instance takes several times the memory of the rest of an idle replica.
//! An unloaded replica keeps its role, its log and its owner's state
//! machine; neither the owner nor the peers can tell it from an idle one. A replica is opened unloaded, so that a node
//! answers for all of its replicas long before each has had its turn to find or elect a leader.
//!
//! **Invariant:** to Raft, a reload is a restart that loses nothing: the log is flushed and the applier is kept.
//! **Invariant:** a leader is unloaded only with its whole log applied, so it may [resume](super::resumption) its
//! term. A quorum confirms that it still leads before a write or a barrier succeeds.
//! **Invariant:** a leader that was unloaded while a follower lacked entries or the commit index is loaded again: when
//! the follower's node returns, or after `Timing::idle` if it is alive.
//! **Invariant:** a replica whose leader is lost is loaded for the election as soon as a majority is alive.

use super::{
    apply::Applier,
    driver::{COMMITS_PER_ELECTION, ElectionDriver},
    idleness::{self, Followers},
    instance::Instance,
    load_window::LoadOutcome,
    replica::{Replica, State},
    residency::{LoadPermit, LoadReason, Residency},
    serve,
};
use crate::{clock, observe};
use ::openraft::errors::Fatal;
use futures_util::future::BoxFuture;
use openraft_rt::WatchReceiver;
use std::{
    future::poll_fn,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::Poll,
    time::Duration,
};
use tokio::{sync::oneshot, time::Instant};

/// Interval at which a new instance checks whether its load is complete, and an old one whether its log is flushed.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Number of leases for which a load keeps its permit at most, if clients wait for the loads after it.
const SHORT_HOLD_LEASES: u32 = 2;
/// The same for other loads. It exceeds the time after which a leader gives up on a stalled follower.
const LONG_HOLD_LEASES: u32 = 10;

/// Timeout for an append that arrived while the instance was stopping.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// A running instance, and the channel on which its applier returns when it has stopped.
pub(super) struct Loaded {
    pub(super) instance: Arc<Instance>,
    pub(super) applier: oneshot::Receiver<Applier>,
}

/// What is left of an instance.
struct Unloaded {
    applier: Applier,
    /// Whether the replica has had no instance since it was opened.
    is_new: bool,
    was_leading: bool,
    followers: Followers,
    /// Whether the role or the log changed while the instance was stopping.
    is_outdated: bool,
}

/// Runs the replica's instances one after another. Returns only after a failure. `led_term` is the replica's saved
/// term, if it was the leader.
pub(super) async fn run(replica: Arc<Replica>, applier: Applier, led_term: Option<u64>) {
    let mut driver = ElectionDriver::new(replica.clone(), led_term);
    let mut unloaded =
        Unloaded { applier, is_new: true, was_leading: false, followers: Followers::UpToDate, is_outdated: false };
    let reason = loop {
        // The steps are boxed, so that an unloaded replica has no memory for the others.
        let permit = Box::pin(wait_for_work(&replica, &mut driver, &unloaded)).await;
        let loaded = match Box::pin(load(&replica, &mut driver, unloaded, permit)).await {
            Ok(loaded) => loaded,
            Err(reason) => break reason,
        };
        unloaded = match Box::pin(run_until_unloaded(&mut driver, loaded)).await {
            Ok(unloaded) => unloaded,
            Err(reason) => break reason,
        };
    };
    Box::pin(replica.fail(reason)).await;
}

async fn run_until_unloaded(driver: &mut ElectionDriver, loaded: Loaded) -> Result<Unloaded, String> {
    let Loaded { instance, applier } = loaded;
    let (_transition, followers) = tokio::select! {
        biased;
        never = driver.run(&instance) => never,
        detached = idleness::detach_when_idle(&instance) => detached,
    };
    driver.suspend();

    let shared = &instance.shared;
    let applied = shared.applied.get();
    let last = shared.log.last();
    instance.stop_tasks();
    instance.raft.shutdown().await.map_err(|error| error.to_string())?;
    if let Err(fatal) = &instance.raft.metrics().borrow_watched().running_state
        && !matches!(fatal, Fatal::Stopped)
    {
        return Err(fatal.to_string());
    }

    let applier = applier.await.map_err(|_| "the state machine failed while Raft was stopping".to_owned())?;
    let stopped_at = clock::now();
    while shared.unflushed_appends.load(Relaxed) > 0 {
        if stopped_at.elapsed() >= shared.net.delays.extend(FLUSH_TIMEOUT) {
            return Err(format!("the log was not flushed within {FLUSH_TIMEOUT:?}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    instance.shrink_mailboxes();
    observe::reached("replica unloaded");
    let role = instance.current_role();
    instance.is_leader_awaited.store(false, Relaxed);

    let is_outdated = role != *instance.role.borrow() || applied != shared.applied.get() || last != shared.log.last();
    debug_assert!(is_outdated || !role.leading || applied == last, "an unloaded leader has applied its whole log");
    debug_assert_eq!(applier.applied_index(), shared.applied.get().map(|applied| applied.index));
    Ok(Unloaded { applier, is_new: false, was_leading: role.leading, followers, is_outdated })
}

impl Instance {
    /// Whether the group has a leader that has committed an entry and has been heard from, or cannot get one.
    fn has_settled(&self) -> bool {
        let role = self.role.borrow().clone();
        let is_in_contact = match role.leading {
            true => self.raft.data_metrics().borrow_watched().last_quorum_acked.is_some(),
            false => self.shared.leader_contact().is_some_and(|contact| contact.received_at >= self.loaded_at),
        };
        let has_committed = self.shared.applied.get().is_some_and(|applied| applied.term == role.term);
        (is_in_contact && has_committed) || !self.shared.net.has_live_majority(&role)
    }

    /// Holds the permit of this instance's load until its group has settled and the node has memory for another load,
    /// or until the instance is unloaded. The load is late if settling takes longer than `expected`.
    fn hold_until_settled(self: &Arc<Self>, load: LoadPermit, expected: Duration) {
        let LoadPermit { reason, permit: Some(permit) } = load else { return };
        let this = self.clone();
        self.spawn(async move {
            let residency = &this.shared.net.residency;
            let lease = this.shared.options.timing.election_max;
            let deadline = |leases: u32| this.loaded_at + lease * leases;
            let settle_leases = if reason == LoadReason::Request { SHORT_HOLD_LEASES } else { LONG_HOLD_LEASES };
            let outcome = this.wait_until_settled(reason, expected, deadline(settle_leases)).await;
            let _permit = residency.window(reason).adapt(permit, outcome);

            let is_urgent = matches!(reason, LoadReason::Request | LoadReason::Election);
            let deadline = deadline(if is_urgent { SHORT_HOLD_LEASES } else { LONG_HOLD_LEASES });
            while residency.is_exhausted(reason) && clock::now() < deadline {
                tokio::time::sleep(POLL_INTERVAL * 2).await;
            }
        });
    }

    async fn wait_until_settled(&self, reason: LoadReason, expected: Duration, deadline: Instant) -> LoadOutcome {
        let timing = &self.shared.options.timing;
        let mut has_run_late = false;
        loop {
            let due = clock::now() + POLL_INTERVAL;
            tokio::time::sleep_until(due).await;
            let now = clock::now();
            has_run_late |= now > due + timing.heartbeat / 4;

            // A follower that is loaded to purge its log hears nothing from an idle leader.
            let is_local = reason == LoadReason::Operation && !self.role.borrow().leading;
            let delay = self.shared.net.commit_time(&self.role.borrow()) * COMMITS_PER_ELECTION;
            if is_local || now >= deadline + delay || self.has_settled() {
                return match () {
                    () if has_run_late || now > self.loaded_at + expected + delay => LoadOutcome::Late,
                    () if self.shared.net.residency.is_exhausted(reason) => LoadOutcome::OutOfMemory,
                    () => LoadOutcome::InTime,
                };
            }
        }
    }
}

/// A place in the queue of one [`LoadReason`], while that reason holds.
struct LoadRequest<'r> {
    residency: &'r Residency,
    reason: LoadReason,
    admission: Option<BoxFuture<'r, LoadPermit>>,
}

impl LoadRequest<'_> {
    /// Joins the queue after `delay`, unless already waiting; leaves it if there is no delay.
    fn update(&mut self, delay: Option<Duration>) {
        let (residency, reason) = (self.residency, self.reason);
        let admit = |delay: Duration| -> BoxFuture<'_, LoadPermit> {
            Box::pin(async move {
                if !delay.is_zero() {
                    tokio::time::sleep(delay).await;
                }
                residency.admit(reason).await
            })
        };
        let admission = self.admission.take();
        self.admission = delay.map(|delay| admission.unwrap_or_else(|| admit(delay)));
    }
}

/// Serves what needs no instance, and returns when one is to be loaded.
async fn wait_for_work(replica: &Replica, driver: &mut ElectionDriver, unloaded: &Unloaded) -> Option<LoadPermit> {
    let residency = &replica.shared.net.residency;
    let timing = &replica.shared.options.timing;
    let mut requests = {
        use LoadReason::{CatchUp, Election, Open, Operation, Request};
        [Request, Operation, Election, CatchUp, CatchUp, Open, Open].map(|reason| LoadRequest {
            residency,
            reason,
            admission: None,
        })
    };

    loop {
        let is_outdated = unloaded.is_outdated || replica.unapplied_reported_commits().is_some();
        if is_outdated || replica.keeps_loaded.load(Relaxed) || serve::needs_instance(replica) {
            return None;
        }
        while let Some(command) = replica.commands.try_recv() {
            driver.handle_command(&command);
        }
        if let Some(reply) = replica.checkpoint_requests.try_recv() {
            if let Some(checkpoint) = Box::pin(unloaded.applier.take_checkpoint()).await {
                let _ = reply.send(checkpoint);
            }
            continue;
        }

        let has_proposals = !replica.proposals.is_empty();
        {
            let liveness = driver.watch_liveness(&replica.role.borrow());
            let now_if = |condition: bool| condition.then_some(Duration::ZERO);
            let can_start = unloaded.is_new && can_find_leader(replica);
            let election_delay = if unloaded.is_new { None } else { driver.election_delay(&liveness) };
            let awaited_election_delay =
                election_delay.or(now_if(can_start)).filter(|_| replica.is_leader_awaited.load(Relaxed));
            let may_lag = unloaded.followers != Followers::UpToDate;

            let [request, operation, election, catch_up, retry, open_first, open] = &mut requests;
            request.update(now_if(has_proposals).or(awaited_election_delay));
            operation.update(now_if(replica.shared.usage.is_in_use()));
            election.update(election_delay);
            catch_up.update(now_if(driver.has_returned_follower(&liveness, may_lag)));
            retry.update((unloaded.followers == Followers::Stalled).then_some(timing.idle));
            // Each node thus queues first the groups in which it campaigns; their vote requests load the others.
            let is_first = residency.has_few_replicas() || (can_start && driver.campaigns_at_once());
            open_first.update(now_if(unloaded.is_new && is_first));
            open.update(can_start.then_some(timing.suspicion));
        }

        let admitted = poll_fn(|cx| {
            let admissions = requests.iter_mut().filter_map(|request| request.admission.as_mut());
            admissions.map(|admission| admission.as_mut().poll(cx)).find(Poll::is_ready).unwrap_or(Poll::Pending)
        });
        let has_items = poll_fn(|cx| {
            let has_items = replica.messages.poll_has_items(cx).is_ready()
                || replica.commands.poll_has_items(cx).is_ready()
                || replica.checkpoint_requests.poll_has_items(cx).is_ready()
                || (!has_proposals && replica.proposals.poll_has_items(cx).is_ready());
            if has_items { Poll::Ready(()) } else { Poll::Pending }
        });
        tokio::select! {
            biased;
            permit = admitted => return Some(permit),
            () = has_items => {}
            () = replica.load_requested.notified() => {}
            () = driver.liveness_changed() => {}
        }
    }
}

/// Whether enough voters may be alive for a leader. A joint consensus can have both of its majorities without a
/// majority of all voters.
fn can_find_leader(replica: &Replica) -> bool {
    let (_, membership) = replica.membership();
    membership.get_joint_config().len() > 1 || replica.shared.net.has_live_majority(&replica.role.borrow())
}

async fn load(
    replica: &Arc<Replica>,
    driver: &mut ElectionDriver,
    mut unloaded: Unloaded,
    permit: Option<LoadPermit>,
) -> Result<Loaded, String> {
    let transition = replica.transition.lock().await;
    if matches!(*replica.state.borrow(), State::Stopped) {
        // This task is about to be dropped, and must not keep the lock until then.
        drop(transition);
        return std::future::pending().await;
    }

    // openraft learns of commits only from a leader, or from the state machine when it starts.
    if let Some(indexes) = replica.unapplied_reported_commits().filter(|_| !unloaded.was_leading) {
        unloaded.applier.apply_range(indexes.start, indexes.end).await.map_err(|error| error.to_string())?;
    }
    if unloaded.was_leading {
        observe::reached("unloaded leader resumed its term");
    }
    let loaded = Instance::start(replica.clone(), unloaded.applier, unloaded.was_leading).await;
    let loaded = loaded.map_err(|error| format!("failed to load Raft: {error}"))?;
    if unloaded.is_new {
        driver.start(!replica.messages.is_empty());
    }
    loaded.instance.serve();

    // An election that waits for no timer is late long before the other voters would ask for a leader or campaign.
    let timing = &replica.shared.options.timing;
    let expected = if driver.campaigns_at_once() { timing.heartbeat_min } else { timing.election_max * 3 / 2 };
    permit.into_iter().for_each(|permit| loaded.instance.hold_until_settled(permit, expected));
    Ok(loaded)
}
