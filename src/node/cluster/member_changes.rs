//! Raft membership: each leader makes its group's members match the metadata, in the steps of
//! [`member_steps`](highwater_broker::controller::member_steps), and reports the results to the controller.
//!
//! The Raft groups proceed concurrently, each with one step at a time, and their reports are sent in batches.
//!
//! **Invariant:** a leader changes members only after this node has caught up with the controller during that leader's
//! term. Its metadata is then at least as new as any that an earlier leader has acted on, so it never undoes a newer
//! membership, and never adds a replica that was deleted.

use super::{leader_balancer, moves};
use crate::{
    replicas::{HostedReplica, ReplicaManager},
    sweep::{self, MatchingGroups, Sweep},
};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use highwater_broker::{
    controller::{
        COMMAND_TIMEOUT, Controller, ExecuteError,
        machine::{Command, MembersReport, Placement, ReplicaCaughtUp, ReplicaState, ReportMembers, VotersChanged},
        member_steps::{LeaderView, MemberStep, caught_up_learners, next_step},
    },
    runtime::{PeerClient, Work},
};
use highwater_protocol::{clock, limits, types::NodeId};
use highwater_raft::{
    GroupId, ReplicaId,
    group::{ChangeError, MemberChange, Members},
    observe::reached,
};
use highwater_util::{Backoff, Bug};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    error::Error,
    rc::Rc,
    time::Duration,
};
use tokio::{
    sync::{Notify, OnceCell, Semaphore},
    time::Instant,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The poll interval for `ACTIVE_PERIOD` after a step of a move, since its next step usually follows at once.
const ACTIVE_POLL_INTERVAL: Duration = Duration::from_millis(100);
const ACTIVE_PERIOD: Duration = Duration::from_secs(1);
/// The delay during which reports are collected into one command.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// The time that the new voters get to store the entry that precedes a switch, and the interval of checking for that.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum lag, in entries, of a member that counts as in sync.
const LAG_ENTRIES_MAX: u64 = 64;

/// Maintains the members of the Raft groups that this node leads, for as long as the node runs.
pub(crate) async fn run(manager: &ReplicaManager, controller: &Controller, peer_client: &dyn PeerClient) {
    let changer = MemberChanger {
        manager,
        controller,
        peer_client,
        busy: RefCell::default(),
        failed: RefCell::default(),
        synced_terms: RefCell::default(),
        reports: RefCell::default(),
        report_added: Notify::new(),
        transfers: Semaphore::new(limits::TRANSFERS_AT_ONCE),
        active_until: Cell::new(clock::now()),
    };
    tokio::join!(changer.run_steps(), changer.send_reports());
}

struct MemberChanger<'a> {
    manager: &'a ReplicaManager,
    controller: &'a Controller,
    peer_client: &'a dyn PeerClient,
    /// The Raft groups with a step in progress.
    busy: RefCell<BTreeSet<GroupId>>,
    /// The Raft groups whose step has failed since the last poll.
    failed: RefCell<BTreeMap<GroupId, Work>>,
    /// For each Raft group, the last term in which this node caught up with the controller.
    synced_terms: RefCell<BTreeMap<GroupId, u64>>,
    /// The reports that the controller has not responded to. Their Raft groups take no step meanwhile.
    reports: RefCell<BTreeMap<GroupId, MembersReport>>,
    report_added: Notify,
    transfers: Semaphore,
    active_until: Cell<Instant>,
}

type StepResult = Result<(), Box<dyn Error>>;

/// The state that the steps of one poll share.
struct Round {
    /// The learners whose turn to copy has not come yet.
    queued: BTreeSet<ReplicaId>,
    /// The nodes that should not lead.
    unfit: BTreeSet<NodeId>,
    /// Whether this node has caught up with the controller since the poll. The first step that needs it asks.
    synced: OnceCell<bool>,
}

impl Round {
    fn view<'a>(&'a self, leader: ReplicaId, members: &'a Members, in_sync: &'a BTreeSet<ReplicaId>) -> LeaderView<'a> {
        LeaderView { leader, members, in_sync, queued: &self.queued, unfit: &self.unfit }
    }
}

/// A Raft group that this node leads in `term`.
struct LedGroup {
    id: GroupId,
    term: u64,
    hosted: HostedReplica,
    /// The placement at the time of the poll.
    placement: Placement,
}

impl MemberChanger<'_> {
    async fn run_steps(&self) {
        let mut steps = FuturesUnordered::new();
        let mut sweep = Sweep::default();
        let mut changing = MatchingGroups::new(|placement| {
            placement.reassignment.is_some() || placement.replicas.iter().any(|it| it.state != ReplicaState::Voter)
        });
        let mut changing_count = 0;
        loop {
            let is_active = clock::now() < self.active_until.get();
            let interval = if is_active { ACTIVE_POLL_INTERVAL } else { POLL_INTERVAL };
            let pause = sweep::pause_after(changing_count, interval).min(POLL_INTERVAL * 2);
            let next_poll = self.controller.background().tick_after(pause);
            while let Ok(Some(())) = tokio::time::timeout_at(next_poll, steps.next()).await {}
            tokio::time::sleep_until(next_poll).await;

            let metadata = self.controller.metadata();
            let changing = changing.update(&metadata);
            changing_count = changing.len();
            let mut failed = self.failed.take();
            let hosted = self.manager.sweep(
                &mut sweep,
                changing.iter().chain(failed.keys()).copied(),
                HostedReplica::is_leading,
            );
            let queued = moves::regulate(self.manager, self.controller, &metadata, changing, &hosted).await;
            let unfit = metadata.nodes.keys().copied().filter(|id| !leader_balancer::may_lead(self.controller, *id));
            let round = Rc::new(Round { queued, unfit: unfit.collect(), synced: OnceCell::new() });
            let live_peers = self.peer_client.live_peers();
            self.synced_terms.borrow_mut().retain(|group, _| self.manager.is_hosted(*group));

            for (id, hosted) in hosted {
                let Some(term) = ready_term(&hosted).filter(|_| self.is_idle(id)) else { continue };
                let Some(placement) = metadata.groups.get(&id) else { continue };

                let members = hosted.raft.members();
                let in_sync = members_in_sync(&hosted, placement, &members, &live_peers);
                let view = round.view(hosted.replica, &members, &in_sync);
                let caught_up = caught_up_learners(placement, &view);
                if !caught_up.is_empty() || next_step(placement, &view).is_some() {
                    self.busy.borrow_mut().insert(id);
                    let group = LedGroup { id, term, hosted, placement: placement.clone() };
                    let work =
                        failed.remove(&id).unwrap_or_else(|| self.controller.background().work("change Raft members"));
                    steps.push(self.advance(group, caught_up, round.clone(), work));
                }
            }
        }
    }

    fn is_idle(&self, group: GroupId) -> bool {
        !self.busy.borrow().contains(&group) && !self.reports.borrow().contains_key(&group)
    }

    fn placement(&self, group: GroupId) -> Option<Placement> {
        self.controller.metadata().groups.get(&group).cloned()
    }

    async fn advance(&self, group: LedGroup, caught_up: Vec<ReplicaId>, round: Rc<Round>, mut work: Work) {
        let result = if !caught_up.is_empty() {
            self.report_caught_up(group.id, &group.placement, caught_up).await
        } else if self.sync(&group, &round).await {
            self.take_step(&group, &round).await
        } else {
            Err("this node cannot catch up with the controller".into())
        };
        if let Err(error) = result {
            work.fail(format_args!("{}: {error}", self.manager.name_of(group.id)));
            self.failed.borrow_mut().insert(group.id, work);
        }
        self.busy.borrow_mut().remove(&group.id);
    }

    /// Catches up with the controller, once in each term of a Raft group. Returns whether that has succeeded.
    async fn sync(&self, group: &LedGroup, round: &Round) -> bool {
        if self.synced_terms.borrow().get(&group.id) == Some(&group.term) {
            return true;
        }
        let synced = *round.synced.get_or_init(|| async { self.controller.sync(COMMAND_TIMEOUT).await.is_ok() }).await;
        if synced {
            self.synced_terms.borrow_mut().insert(group.id, group.term);
        }
        synced
    }

    async fn take_step(&self, group: &LedGroup, round: &Round) -> StepResult {
        // Catching up with the controller may have shown that the poll saw an outdated placement.
        let Some(placement) = self.placement(group.id).filter(|it| *it == group.placement) else { return Ok(()) };
        // A report says that the members were confirmed after the placement was read.
        let members = group.hosted.raft.confirm_members(group.term).await?;

        match self.step_for(group, &members, round) {
            None => return Ok(()),
            Some(MemberStep::Change(change)) => {
                let adds_learner = matches!(change, MemberChange::AddLearners(_));
                if adds_learner {
                    reached_in_move(&placement, "move: started");
                }
                group.hosted.raft.change_members(&members, change).await?;
                if adds_learner {
                    reached_in_move(&placement, "move: learner added");
                }
            }
            Some(MemberStep::Switch(voters)) => self.switch(group, &members, voters, round).await?,
            Some(MemberStep::HandOver(successors)) => self.hand_over(group, &placement, &successors).await?,
            Some(MemberStep::ReportVoters) => self.report_voters(group.id, &placement, members.voters).await?,
        }

        if placement.reassignment.is_some() {
            self.active_until.set(clock::now() + ACTIVE_PERIOD);
        }
        Ok(())
    }

    fn step_for(&self, group: &LedGroup, members: &Members, round: &Round) -> Option<MemberStep> {
        let LedGroup { hosted, placement, .. } = group;
        let in_sync = members_in_sync(hosted, placement, members, &self.peer_client.live_peers());
        next_step(placement, &round.view(hosted.replica, members, &in_sync))
    }

    /// Appends an entry that changes nothing, and sets the voters once they are in sync with that entry.
    async fn switch(
        &self,
        group: &LedGroup,
        members: &Members,
        voters: BTreeSet<ReplicaId>,
        round: &Round,
    ) -> Result<(), ChangeError> {
        let raft = &group.hosted.raft;
        raft.change_members(members, MemberChange::AddLearners(BTreeMap::new())).await?;
        let members = raft.confirm_members(group.term).await?;

        let expected = Some(MemberStep::Switch(voters.clone()));
        let in_sync = async {
            while self.step_for(group, &members, round) != expected {
                tokio::time::sleep(PROBE_POLL_INTERVAL).await;
            }
        };
        raft.delays()
            .timeout(PROBE_TIMEOUT, in_sync)
            .await
            .map_err(|elapsed| ChangeError::TimedOut { after: elapsed.0 })?;
        raft.change_members(&members, MemberChange::SetVoters { voters, keep_former: true }).await
    }

    async fn hand_over(&self, group: &LedGroup, placement: &Placement, successors: &[ReplicaId]) -> StepResult {
        let _permit = self.transfers.acquire().await;
        let may_lead = |id: &&ReplicaId| {
            placement.replica(**id).is_some_and(|replica| leader_balancer::may_lead(self.controller, replica.node))
        };
        let Some(successor) = successors.iter().find(may_lead).or(successors.first()) else { return Ok(()) };
        leader_balancer::transfer(&group.hosted, *successor).await?;
        reached_in_move(placement, "move: leadership handed over");
        Ok(())
    }

    async fn report_caught_up(&self, group: GroupId, placement: &Placement, caught_up: Vec<ReplicaId>) -> StepResult {
        reached_in_move(placement, "move: learner caught up");
        if placement.epoch > 0 {
            self.queue_report(MembersReport { group, caught_up, ..MembersReport::default() });
            return Ok(());
        }

        // Groups that were never reassigned use the commands that all releases know.
        for replica in caught_up {
            self.notify_controller(Command::ReplicaCaughtUp(ReplicaCaughtUp { group, replica })).await?;
        }
        Ok(())
    }

    async fn report_voters(&self, group: GroupId, placement: &Placement, voters: BTreeSet<ReplicaId>) -> StepResult {
        reached(if placement.reassignment.is_some() { "move: voters changed" } else { "learner swap committed" });
        if placement.is_offline() {
            reached("group that seemed lost has a quorum");
        }

        match placement.epoch {
            0 => self.notify_controller(Command::VotersChanged(VotersChanged { group, voters })).await?,
            epoch => self.queue_report(MembersReport { group, epoch, voters, caught_up: Vec::new() }),
        }
        Ok(())
    }

    fn queue_report(&self, report: MembersReport) {
        self.reports.borrow_mut().insert(report.group, report);
        self.report_added.notify_one();
    }

    async fn send_reports(&self) {
        const RETRY_BACKOFF: Backoff = Backoff::constant(POLL_INTERVAL);
        loop {
            self.report_added.notified().await;
            tokio::time::sleep(BATCH_DELAY).await;
            let reports: Vec<_> = self.reports.borrow().values().cloned().collect();
            if reports.is_empty() {
                continue;
            }

            let is_moving = |group| self.placement(group).is_some_and(|placement| placement.reassignment.is_some());
            let groups: Vec<_> = reports.iter().map(|report| (report.group, is_moving(report.group))).collect();
            let command = Command::ReportMembers(ReportMembers { reports });
            let work = self.controller.background().work("report Raft members to the controller");
            // After a rejection, the next poll creates new reports.
            let _ =
                work.retry(RETRY_BACKOFF, ExecuteError::is_transient, || self.notify_controller(command.clone())).await;
            self.active_until.set(clock::now() + ACTIVE_PERIOD);

            for (group, was_moving) in groups {
                self.reports.borrow_mut().remove(&group);
                if was_moving && let Some(placement) = self.placement(group).filter(|it| it.reassignment.is_none()) {
                    reached("move: finished");
                    let nodes: Vec<_> = placement.nodes().iter().map(|node| node.0).collect();
                    tracing::info!(raft_group = %self.manager.name_of(group), ?nodes, "reassignment finished");
                }
            }
        }
    }

    async fn notify_controller(&self, command: Command) -> Result<(), ExecuteError> {
        self.controller.execute(command, COMMAND_TIMEOUT).await.map(drop)
    }
}

/// Returns the members that are alive, have everything up to the last membership entry, and lag only a little.
fn members_in_sync(
    hosted: &HostedReplica,
    placement: &Placement,
    members: &Members,
    live_peers: &[NodeId],
) -> BTreeSet<ReplicaId> {
    let last = hosted.raft.log().last().map_or(0, |last| last.index);
    let required = last.saturating_sub(LAG_ENTRIES_MAX).max(members.entry.map_or(0, |entry| entry.index));
    let progress = hosted.raft.progress().unwrap_or_default();

    let mut in_sync = BTreeSet::from([hosted.replica]);
    for (id, node) in &members.nodes {
        let node = NodeId::from(*node);
        let has_log = progress.get(id).copied().flatten().is_some_and(|matching| matching.index >= required)
            || (Bug::RemovedBeforeCatchUp.is_injected() && placement.is_joining(node));
        if has_log && live_peers.contains(&node) {
            in_sync.insert(*id);
        }
    }
    in_sync
}

/// Returns the replica's term if it leads and has applied the first entry of that term.
fn ready_term(hosted: &HostedReplica) -> Option<u64> {
    let role = hosted.raft.role();
    let role = role.borrow();
    role.ready.then_some(role.term)
}

fn reached_in_move(placement: &Placement, what: &'static str) {
    if placement.reassignment.is_some() {
        reached(what);
    }
}
