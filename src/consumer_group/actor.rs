//! The leader's side of a consumer group coordinator, outside the state machine. Members' timers and parked heartbeats
//! live here and are dropped when the term ends.
//!
//! A *native* member speaks Highwater's protocol; a *Kafka* (or classic) member speaks Kafka's, and a *roster* is the
//! stored copy of such members' last stable generation. A *barrier* is a read-index round, in which a quorum confirms
//! that this replica still leads. A *turn* is one pass of the actor over its pending messages.
//!
//! **Invariant:** a heartbeat gets its response at once if the member does not know its current assignment; else it is
//! parked until an entry changes the assignment, its wait has passed, or the term ends.
//! **Invariant:** a heartbeat succeeds only if leadership was confirmed after it arrived, by an applied entry or a
//! barrier. So no other leader started the member's session timer before the heartbeat was sent, and the member may
//! count its session from the time of sending.
//! **Invariant:** a member expires only by an entry, which is proposed after the member sent no heartbeat for a full
//! session timeout *at this leader*, during all of which the leader was able to receive heartbeats.

use super::{
    classic::{self, Classic},
    convert,
    handle::{AnswerSlot, ClusterView, Committed, CommittedOffset},
    machine::{self, Command, CoordinatorMachine, Effect, Reply},
    observe,
};
use crate::{
    api::{self, Code, Refused},
    clock, limits,
    metrics::Metrics,
    replica::{Entry, Noted, Outbox, Outcome, ReplicaLogic, Status},
    types::{Generation, GroupName, MemberId, TopicPartition},
};
use highwater_raft::machine::Machine;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

#[cfg(test)]
mod tests;

type Key = (GroupName, MemberId);

/// Delay before a failed proposal is retried. A leader that cannot commit rejects proposals at once, so an immediate
/// retry would spin.
const PROPOSE_AGAIN: Duration = Duration::from_millis(200);
/// How late a turn may be before the coordinator counts as stalled. It could not receive heartbeats then, so all
/// sessions restart.
const LATE_MAX: Duration = Duration::from_millis(500);

/// Messages to a coordinator's replica on this node.
#[derive(Debug)]
pub(super) enum Request {
    Join(api::Join, AnswerSlot<api::Joined>),
    Heartbeat(api::Heartbeat, AnswerSlot<api::HeartbeatAnswer>),
    Leave(api::Leave, AnswerSlot<api::Done>),
    Start(api::Start, AnswerSlot<api::Started>),
    Commit(api::Commit, AnswerSlot<api::Committed>),
    Describe(GroupName, AnswerSlot<api::GroupDescription>),
    List(AnswerSlot<Vec<api::GroupSummary>>),
    /// Requests all committed offsets, for metrics. The leader responds at once from its state, without a barrier.
    Positions(AnswerSlot<Vec<Committed>>),
    Reset(api::ResetGroup, AnswerSlot<api::Done>),
    Delete(GroupName, AnswerSlot<api::Done>),
    DeleteOffsets(api::DeleteOffsets, AnswerSlot<api::Done>),
    /// A request of a member that speaks Kafka's protocol.
    Classic(classic::Request),
    /// A request of a client that presented a TLS certificate, wrapped with the name in that certificate.
    Authenticated(Arc<str>, Box<Self>),
    TopicsChanged,
    /// Removes groups that have been unused since `before_ms`, in milliseconds since 1970.
    ForgetIdle {
        before_ms: u64,
        /// The time, in milliseconds since 1970, before which a recorded use needs renewing. Kafka members may write no
        /// entries for long, so their group gets an entry that records its use if the last such entry is older.
        renew_ms: u64,
    },
}

/// A request waiting for a command or a barrier of this coordinator.
pub(super) enum Slot {
    Join(AnswerSlot<api::Joined>),
    Done(AnswerSlot<api::Done>),
    Start(AnswerSlot<api::Started>),
    Commit(AnswerSlot<api::Committed>),
    /// A heartbeat, which is answered or parked once leadership is confirmed and any change that it reports is in the
    /// log.
    Heard(Beat),
    /// A request to describe a group. It carries the group's Kafka members, which the machine does not have.
    Describe(GroupName, Option<classic::Description>, AnswerSlot<api::GroupDescription>),
    List(Vec<classic::Overview>, AnswerSlot<Vec<api::GroupSummary>>),
    CommitClassic(classic::Reply<api::Committed>),
    Offsets(GroupName, AnswerSlot<Vec<CommittedOffset>>),
    DescribeClassic(GroupName, Option<classic::Description>, AnswerSlot<Option<classic::Description>>),
    Overview(Vec<classic::Overview>, AnswerSlot<Vec<classic::Overview>>),
    /// This leader's proposal to update the coordinator's list of topics; proposed again if it is not applied.
    Topics,
    /// This leader's proposal to store or remove a group's roster.
    Roster(GroupName),
    /// A proposal for which no request waits, such as a member's expiry. Its outcome is ignored; timers propose it
    /// again if needed.
    Own,
}

/// A heartbeat that is not answered yet.
pub(super) struct Beat {
    key: Key,
    known: Generation,
    until: Instant,
    slot: AnswerSlot<api::HeartbeatAnswer>,
}

#[derive(Default)]
pub(super) struct Term {
    watches: BTreeMap<Key, Watch>,
    /// Each member's certificate name (`None` without a certificate), taken from its first request in this term after
    /// it joined.
    owners: BTreeMap<Key, Option<Arc<str>>>,
    expiries: BTreeSet<(Instant, Key)>,
    parked: BTreeMap<Key, Beat>,
    waits: BTreeSet<(Instant, Key)>,
    /// Members whose parked heartbeats must be checked in this turn, because their assignment changed or they were
    /// removed.
    news: BTreeSet<Key>,
    topics_proposed: u64,
    /// Groups with a recent reset, or a commit that came from no native member. That entry may not be applied yet, so
    /// the next `delete_idle_groups` skips these groups.
    told: BTreeSet<GroupName>,
    /// Members that speak Kafka's protocol.
    classic: Classic,
    /// Whether this leader was ready to receive heartbeats in its last turn. When it becomes ready again, all sessions
    /// restart.
    hears: bool,
    /// The earliest deadline of a session, a parked heartbeat or a Kafka group, as of the last turn. Used to notice a
    /// stall.
    due: Option<Instant>,
}

struct Watch {
    session: u64,
    session_ms: u32,
    at: Instant,
}

impl Term {
    /// Restarts a member's session timer at `from`.
    fn touch(&mut self, key: &Key, from: Instant) {
        if let Some(watch) = self.watches.get_mut(key) {
            self.expiries.remove(&(watch.at, key.clone()));
            watch.at = from + Duration::from_millis(watch.session_ms.into());
            self.expiries.insert((watch.at, key.clone()));
        }
    }

    /// Restarts every native member's session timer at `now`, unless the timer already runs longer.
    fn hear_all(&mut self, now: Instant) {
        let begins = |watch: &Watch| now + Duration::from_millis(watch.session_ms.into()) > watch.at;
        let keys: Vec<_> = self.watches.iter().filter(|(_, watch)| begins(watch)).map(|(key, _)| key.clone()).collect();
        keys.iter().for_each(|key| self.touch(key, now));
    }

    fn forget(&mut self, key: &Key) {
        if let Some(watch) = self.watches.remove(key) {
            self.expiries.remove(&(watch.at, key.clone()));
        }
    }

    fn effect(&mut self, effect: Effect, now: Instant) {
        match effect {
            Effect::Assigned { group, generation: _, members } => {
                self.news.extend(members.into_iter().map(|member| (group.clone(), member)));
            }
            Effect::Watch { group, member, session, session_ms } => {
                // Kafka members may have joined while this native member's join was in flight.
                self.classic.dismiss(&group);
                let key = (group, member);
                self.forget(&key);
                self.watches.insert(key.clone(), Watch { session, session_ms, at: now });
                self.touch(&key, now);
            }
            Effect::Gone { group, member } => {
                let key = (group, member);
                self.forget(&key);
                self.owners.remove(&key);
                self.news.insert(key);
            }
        }
    }

    /// Returns an error if the request names a member that belongs to a client with another certificate. The member id
    /// alone proves nothing, since `group describe` lists it.
    fn impersonates(&mut self, request: &Request, certificate: Option<Arc<str>>) -> Option<Refused> {
        let (Request::Join(api::Join { group, member: Some(member), .. }, _)
        | Request::Commit(api::Commit { group, member: Some(member), .. }, _)
        | Request::Heartbeat(api::Heartbeat { group, member, .. }, _)
        | Request::Start(api::Start { group, member, .. }, _)
        | Request::Leave(api::Leave { group, member }, _)) = request
        else {
            return None;
        };

        let key = Some((group.clone(), member.clone())).filter(|key| self.watches.contains_key(key))?;
        let is_foreign = *self.owners.entry(key).or_insert_with(|| certificate.clone()) != certificate;
        let said = || {
            format!("member {member} belongs to a client with a different certificate: join with a different member id")
        };
        is_foreign.then(|| Refused::new(Code::Denied, said()))
    }

    fn unpark(&mut self, key: &Key) -> Option<Beat> {
        let beat = self.parked.remove(key)?;
        self.waits.remove(&(beat.until, key.clone()));
        Some(beat)
    }
}

pub(super) struct CoordinatorLogic {
    view: Arc<dyn ClusterView>,
    /// Heartbeats whose proposal or barrier has succeeded, to be answered or parked in this turn.
    arrived: Vec<Beat>,
    /// The time at which to propose the list of topics again, after a proposal that was not seen to be applied.
    topics_again: Option<Instant>,
    /// Groups whose roster proposal has its outcome, each with the time to retry if the proposal failed.
    rosters_decided: Vec<(GroupName, Option<Instant>)>,
    census: Census,
    last_coordinator: observe::LastCoordinator,
}

/// The numbers of groups and members that this coordinator adds to the node's gauges while it leads; subtracted on
/// drop.
struct Census {
    metrics: Metrics,
    groups: i64,
    members: i64,
}

impl Census {
    fn show(&mut self, groups: usize, members: usize) {
        let count = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
        let groups = count(groups);
        let members = count(members);
        self.metrics.groups.inc_by(groups - self.groups);
        self.metrics.group_members.inc_by(members - self.members);
        self.groups = groups;
        self.members = members;
    }
}

impl Drop for Census {
    fn drop(&mut self) {
        self.show(0, 0);
    }
}

impl CoordinatorLogic {
    pub(super) fn new(view: Arc<dyn ClusterView>, metrics: Metrics) -> Self {
        let census = Census { metrics, groups: 0, members: 0 };
        Self {
            view,
            arrived: Vec::new(),
            topics_again: None,
            rosters_decided: Vec::new(),
            census,
            last_coordinator: observe::LastCoordinator::default(),
        }
    }

    /// Proposes to delete groups unused since `before_ms`. Records a use now for groups that have no recorded use, and
    /// for groups with Kafka members whose last recorded use is before `renew_before_ms`.
    fn forget_idle(
        term: &mut Term,
        machine: &CoordinatorMachine,
        before_ms: u64,
        renew_ms: u64,
        out: &mut Outbox<Self>,
    ) {
        let told = std::mem::take(&mut term.told);
        for (group, state) in machine.groups().iter().filter(|(group, _)| !told.contains(*group)) {
            // Kafka members may have no stored roster; the next leader then judges the group by its last time of use in
            // the log.
            let is_used = term.classic.members(group) > 0;
            let command = match state.idle_since_ms() {
                Some(since) if since == 0 || (is_used && since < renew_ms) => {
                    Command::Reset(machine::Reset { group: group.clone(), offsets: Vec::new() })
                }
                Some(since) if !is_used && since < before_ms => {
                    tracing::info!(%group, since, "deleting idle consumer group: no members or commits");
                    Command::Delete(machine::Delete { group: group.clone() })
                }
                _ => continue,
            };
            out.propose(command.encode(), Slot::Own);
        }
    }

    /// Proposes the differences between the cluster's topics and the machine's. The first update is proposed even if
    /// there are no topics: otherwise the machine would take the first topic for one that predates its groups, and they
    /// would skip that topic's first records.
    fn propose_topics(&self, term: &mut Term, machine: &CoordinatorMachine, out: &mut Outbox<Self>) {
        let known = machine.topics_version().max(term.topics_proposed);
        if self.view.version() <= known {
            return;
        }

        let (version, now) = self.view.topics();
        let set: Vec<_> = now
            .iter()
            .filter(|(id, facts)| machine.topics().get(id) != Some(facts))
            .map(|(id, f)| (*id, f.clone()))
            .collect();
        let gone: Vec<_> = machine.topics().keys().filter(|id| !now.contains_key(id)).copied().collect();

        if set.is_empty() && gone.is_empty() && machine.topics_version() > 0 {
            return;
        }

        term.topics_proposed = version;
        let command = machine::TopicsChanged { version, set, gone };
        out.propose(Command::TopicsChanged(command).encode(), Slot::Topics);
    }

    /// Returns an error if the group has Kafka members and the request is a native join, or a non-member's change to
    /// the group or its offsets. Native and Kafka members cannot share partitions.
    fn mixes(term: &Term, machine: &CoordinatorMachine, request: &Request) -> Option<Refused> {
        let (group, is_join) = match request {
            Request::Join(join, _) => (&join.group, true),
            Request::Commit(api::Commit { group, member: None, .. }, _) => (group, false),
            Request::Reset(api::ResetGroup { group, .. }, _) | Request::Delete(group, _) => (group, false),
            Request::DeleteOffsets(api::DeleteOffsets { group, partitions }, _) => {
                let topics =
                    partitions.iter().filter_map(|(topic, _)| Some(machine.topics().get(topic)?.name.as_str()));
                term.classic.may_read(group, &topics.collect()).then_some((group, false))?
            }
            _ => return None,
        };

        let members = term.classic.members(group);
        let said = match is_join {
            true => format!(
                "consumer group {group} has {members} Kafka members, which cannot share partitions with native \
                 members: use a different consumer group, or stop the Kafka members first"
            ),
            false => format!("consumer group {group} is not empty: it has {members} Kafka members"),
        };
        (members > 0).then(|| Refused::new(Code::GroupNotEmpty, said))
    }

    fn classic(term: &mut Term, machine: &CoordinatorMachine, request: classic::Request, out: &mut Outbox<Self>) {
        use classic::Request as R;
        let now = clock::now();
        let classic = &mut term.classic;

        match request {
            R::Join(join, reply) if machine.group(&join.group).is_some_and(|group| !group.members().is_empty()) => {
                let group = join.group;
                let client = join.client;
                tracing::info!(%group, client, "rejected join from Kafka client: consumer group has native members");
                reply.answer(Ok(Err(classic::Wrong::InconsistentProtocol)));
            }
            R::Join(join, reply) => classic.join(join, now, reply),
            R::Sync(sync, reply) => classic.sync(sync, now, reply),
            R::Heartbeat(who, reply) => reply.answer(Ok(classic.heartbeat(&who, now))),
            R::Leave(group, members, reply) => reply.answer(Ok(classic.leave(&group, &members, now))),
            R::Commit(who, offsets, reply) => match classic.commit(&who, now) {
                Err(wrong) => reply.answer(Ok(Err(wrong))),
                Ok(()) => {
                    term.told.insert(who.group.clone());
                    let mut offsets: Vec<_> = offsets.into_iter().map(convert::offset).collect();
                    spare(machine, &mut offsets);
                    let generation = Generation::default();
                    let commit = machine::Commit { group: who.group, member: None, generation, n: 0, offsets };
                    out.propose(Command::Commit(commit).encode(), Slot::CommitClassic(reply));
                }
            },
            R::Uncommit(who, partitions, reply) => match classic.commit(&who, now) {
                Err(wrong) => reply.answer(Ok(Err(wrong))),
                Ok(()) => {
                    let delete = machine::DeleteOffsets { group: who.group, partitions };
                    out.propose(Command::DeleteOffsets(delete).encode(), Slot::CommitClassic(reply));
                }
            },
            R::Offsets(group, reply) => out.barrier(Slot::Offsets(group, reply)),
            R::Describe(group, reply) => {
                let known = classic.describe(&group);
                out.barrier(Slot::DescribeClassic(group, known, reply));
            }
            R::Overview(reply) => out.barrier(Slot::Overview(classic.overview().collect(), reply)),
        }
    }

    fn heartbeat(
        term: &mut Term,
        machine: &CoordinatorMachine,
        beat: api::Heartbeat,
        slot: AnswerSlot<api::HeartbeatAnswer>,
        out: &mut Outbox<Self>,
    ) {
        observe::said(&beat);

        let key = (beat.group.clone(), beat.member.clone());
        let now = clock::now();
        let session_ms = term.watches.get(&key).map_or(0, |watch| watch.session_ms);
        let wait = Duration::from_millis(beat.wait_ms.min(session_ms / 2).into());
        term.touch(&key, now + wait);

        let owned: Vec<_> = beat
            .owned
            .iter()
            .map(|owned| (TopicPartition { topic: owned.topic, partition: owned.partition }, owned.delivered))
            .collect();
        let heard = Slot::Heard(Beat { key, known: beat.generation, until: now + wait, slot });
        let says = machine::Reconciled { group: beat.group, member: beat.member, generation: beat.generation, owned };

        match machine.would_change(&says) {
            true => out.propose(Command::Reconciled(says).encode(), heard),
            false => out.barrier(heard),
        }
    }

    /// Responds to a heartbeat if the member's assignment has changed, the member is gone, or the wait is over; else
    /// returns it for parking.
    fn try_answer(machine: &CoordinatorMachine, beat: Beat, now: Instant) -> Option<Beat> {
        let (name, member) = &beat.key;
        let group = machine.group(name);
        match group.and_then(|group| group.is_news(member, beat.known)) {
            Some(false) if now < beat.until => Some(beat),
            Some(_) => {
                let answer = group.and_then(|group| convert::assignment(machine, group, member));
                if let Some(answer) = &answer {
                    observe::told(name, member, answer);
                }
                beat.slot.answer(answer.ok_or_else(|| convert::unknown_member(name, member)));
                None
            }
            None => {
                let refused = convert::unknown_member(name, member);
                beat.slot.answer(Err(refused));
                None
            }
        }
    }

    /// Handles the deadlines of Kafka members, proposes changed rosters, and records the time of use of groups that
    /// lost their last member.
    fn settle_classic(
        &mut self,
        classic: &mut Classic,
        machine: &CoordinatorMachine,
        now: Instant,
        out: &mut Outbox<Self>,
    ) {
        classic.restore(machine, now);
        classic.tick(now);

        self.rosters_decided.drain(..).for_each(|(group, again)| classic.roster_decided(group, again));
        for store in classic.rosters_to_store(machine, self.view.feature_level(), now) {
            let slot = Slot::Roster(store.group.clone());
            out.propose(Command::StoreRoster(store).encode(), slot);
        }

        for group in classic.take_emptied().into_iter().filter(|group| machine.group(group).is_some()) {
            // An empty reset records in the log that the group was in use until now.
            out.propose(Command::Reset(machine::Reset { group, offsets: Vec::new() }).encode(), Slot::Own);
        }
    }

    fn settle_beats(&mut self, term: &mut Term, machine: &CoordinatorMachine, now: Instant) {
        let mut beats = std::mem::take(&mut self.arrived);
        for key in std::mem::take(&mut term.news) {
            beats.extend(term.unpark(&key));
        }
        while let Some((_, key)) = term.waits.first().filter(|(until, _)| *until <= now).cloned() {
            beats.extend(term.unpark(&key));
        }

        for beat in beats {
            let key = beat.key.clone();
            match Self::try_answer(machine, beat, now) {
                None => term.touch(&key, now),
                Some(waits) => {
                    // A member's second heartbeat replaces its parked one, which is answered with the current
                    // assignment.
                    if let Some(mut older) = term.unpark(&key) {
                        older.until = now;
                        Self::try_answer(machine, older, now);
                    }
                    term.waits.insert((waits.until, key.clone()));
                    term.parked.insert(key, waits);
                }
            }
        }
    }
}

/// Strips client metadata from offsets about to be committed, once the coordinator stores
/// `limits::COORDINATOR_METADATA_BYTES_MAX` of it.
fn spare(machine: &CoordinatorMachine, offsets: &mut [machine::CommitOffset]) {
    if machine.metadata_bytes() >= limits::COORDINATOR_METADATA_BYTES_MAX {
        offsets.iter_mut().for_each(|offset| offset.metadata.clear());
    }
}

impl ReplicaLogic for CoordinatorLogic {
    type Machine = CoordinatorMachine;
    type Request = Request;
    type Slot = Slot;
    type Term = Term;

    fn offset(_: &CoordinatorMachine) -> u64 {
        0
    }

    fn promoted(&mut self, machine: &CoordinatorMachine, _: &Status, out: &mut Outbox<Self>) -> Term {
        let mut term = Term::default();
        let now = clock::now();
        machine.on_promoted().into_iter().for_each(|effect| term.effect(effect, now));
        self.propose_topics(&mut term, machine, out);
        term
    }

    fn lead(
        &mut self,
        term: &mut Term,
        machine: &CoordinatorMachine,
        status: &Status,
        request: Request,
        out: &mut Outbox<Self>,
    ) {
        let (certificate, request) = match request {
            Request::Authenticated(name, request) => (Some(name), *request),
            request => (None, request),
        };

        if !status.ready && !matches!(request, Request::TopicsChanged) {
            return convert::refuse(
                request,
                &Refused::new(Code::NotReady, "the consumer group coordinator has just moved to this node; try again"),
            );
        }
        if let Some(name) = convert::makes_reserved(machine, &request) {
            return convert::refuse(request, &Refused::reserved("consumer group", &name));
        }

        if status.ready {
            term.classic.restore(machine, clock::now());
        }
        if let Some(refused) = term.impersonates(&request, certificate).or_else(|| Self::mixes(term, machine, &request))
        {
            return convert::refuse(request, &refused);
        }

        match request {
            Request::Authenticated(..) => {
                unreachable!("authenticated requests are never nested, and were unwrapped above")
            }
            Request::Classic(request) => Self::classic(term, machine, request, out),
            Request::TopicsChanged => self.propose_topics(term, machine, out),
            Request::ForgetIdle { before_ms, renew_ms } => Self::forget_idle(term, machine, before_ms, renew_ms, out),
            Request::Join(join, slot) => out.propose(Command::Join(convert::join(join)).encode(), Slot::Join(slot)),
            Request::Leave(api::Leave { group, member }, slot) => {
                out.propose(Command::Leave(machine::Leave { group, member }).encode(), Slot::Done(slot));
            }
            Request::Commit(commit, slot) => {
                match &commit.member {
                    Some(member) => term.touch(&(commit.group.clone(), member.clone()), clock::now()),
                    None => drop(term.told.insert(commit.group.clone())),
                }
                let mut commit = convert::commit(commit);
                spare(machine, &mut commit.offsets);
                out.propose(Command::Commit(commit).encode(), Slot::Commit(slot));
            }
            Request::Heartbeat(beat, slot) => Self::heartbeat(term, machine, beat, slot, out),
            Request::Start(start, slot) => {
                out.propose(Command::Start(convert::start(start)).encode(), Slot::Start(slot));
            }
            Request::Describe(group, slot) => {
                let classic = term.classic.describe(&group);
                out.barrier(Slot::Describe(group, classic, slot));
            }
            Request::List(slot) => out.barrier(Slot::List(term.classic.overview().collect(), slot)),
            Request::Positions(slot) => slot.answer(Ok(convert::positions(machine))),
            Request::Reset(api::ResetGroup { group, offsets }, slot) => {
                term.told.insert(group.clone());
                let mut offsets: Vec<_> = offsets.into_iter().map(convert::offset).collect();
                spare(machine, &mut offsets);
                out.propose(Command::Reset(machine::Reset { group, offsets }).encode(), Slot::Done(slot));
            }
            Request::DeleteOffsets(api::DeleteOffsets { group, partitions }, slot) => {
                let partition = |(topic, partition)| TopicPartition { topic, partition };
                let partitions = partitions.into_iter().map(partition).collect();
                let command = Command::DeleteOffsets(machine::DeleteOffsets { group, partitions });
                out.propose(command.encode(), Slot::Done(slot));
            }
            Request::Delete(group, slot) => {
                out.propose(Command::Delete(machine::Delete { group }).encode(), Slot::Done(slot))
            }
        }
    }

    fn follow(&mut self, _: &CoordinatorMachine, _: &Status, request: Request) {
        convert::refuse(request, &convert::not_coordinator());
    }

    fn applied(&mut self, machine: &CoordinatorMachine, entry: &Entry<'_, Self>) -> Noted {
        observe::applied(machine, entry);
        Noted::default()
    }

    fn restored(&mut self, _: &CoordinatorMachine) {}

    fn publish(&mut self, machine: &CoordinatorMachine, status: &Status) {
        if self.last_coordinator.moves_here(status) && !machine.groups().is_empty() {
            observe::reached("group handed to a new coordinator");
        }
    }

    fn answer(&mut self, slot: Slot, outcome: Outcome<Self>, machine: &CoordinatorMachine, _: &Status) {
        if let Slot::Topics = slot {
            if !matches!(outcome, Outcome::Applied(..)) {
                self.topics_again = Some(clock::now() + PROPOSE_AGAIN);
            }
            return;
        }

        let reply = match outcome {
            Outcome::Applied(_, Reply::Refused(refusal)) => Err(convert::refused(&refusal)),
            Outcome::Applied(_, reply) => Ok(Some(reply)),
            Outcome::Shown => Ok(None),
            Outcome::NoQuorum => {
                Err(Refused::new(Code::NoQuorum, "the consumer group coordinator cannot reach a quorum; try again"))
            }
            Outcome::NotLeader | Outcome::Unknown | Outcome::Gone => Err(convert::not_coordinator()),
        };

        match slot {
            Slot::Join(slot) => slot.answer(reply.and_then(convert::joined)),
            Slot::Done(slot) => slot.answer(reply.map(|_| api::Done {})),
            Slot::Start(slot) => slot.answer(reply.and_then(convert::started)),
            Slot::Commit(slot) => slot.answer(reply.map(convert::committed)),
            Slot::Heard(beat) => match reply {
                Ok(_) => self.arrived.push(beat),
                Err(refused) => beat.slot.answer(Err(refused)),
            },
            Slot::Describe(group, classic, slot) => {
                slot.answer(reply.and_then(|_| convert::description(machine, &group, classic.as_ref())));
            }
            Slot::List(classic, slot) => slot.answer(reply.map(|_| convert::summaries(machine, classic))),
            Slot::CommitClassic(slot) => slot.answer(reply.map(|reply| Ok(convert::committed(reply)))),
            Slot::Offsets(group, slot) => slot.answer(reply.map(|_| convert::committed_by(machine, &group))),
            Slot::DescribeClassic(group, known, slot) => {
                slot.answer(reply.map(|_| known.or_else(|| convert::as_classic(machine, &group))));
            }
            Slot::Overview(known, slot) => slot.answer(reply.map(|_| convert::overview(machine, known))),
            Slot::Roster(group) => {
                self.rosters_decided.push((group, reply.is_err().then(|| clock::now() + PROPOSE_AGAIN)))
            }
            Slot::Topics | Slot::Own => {}
        }
    }

    fn effects(&mut self, term: &mut Term, _: &CoordinatorMachine, effects: Vec<Effect>, _: &mut Outbox<Self>) {
        let now = clock::now();
        effects.into_iter().for_each(|effect| term.effect(effect, now));
    }

    fn settle(
        &mut self,
        term: Option<&mut Term>,
        machine: &CoordinatorMachine,
        status: &Status,
        now: Instant,
        out: &mut Outbox<Self>,
    ) -> Option<Instant> {
        let Some(term) = term else {
            self.topics_again = None;
            self.rosters_decided.clear();
            self.census.show(0, 0);
            self.arrived.drain(..).for_each(|beat| beat.slot.answer(Err(convert::not_coordinator())));
            return None;
        };

        if !status.ready {
            // This leader cannot serve and may have been replaced: make waiting members look up their coordinator
            // again.
            term.hears = false;
            term.classic = Classic::default();
            term.waits.clear();
            std::mem::take(&mut term.parked)
                .into_values()
                .for_each(|beat| beat.slot.answer(Err(convert::not_coordinator())));
        }

        let stood_still = term.due.is_some_and(|due| due + LATE_MAX < now);
        if status.ready && (stood_still || !std::mem::replace(&mut term.hears, true)) {
            term.hear_all(now);
            term.classic.hear_all(now);
        }

        if status.ready {
            self.settle_classic(&mut term.classic, machine, now, out);
        }

        if self.topics_again.is_some_and(|at| at <= now) {
            self.topics_again = None;
            term.topics_proposed = 0;
            self.propose_topics(term, machine, out);
        }

        self.settle_beats(term, machine, now);
        self.census.show(machine.groups().len(), term.watches.len() + term.classic.count().1);

        while let Some((_, key)) = term.expiries.first().filter(|(at, _)| status.ready && *at <= now).cloned() {
            let session = term.watches.get(&key).map_or(0, |watch| watch.session);
            let command = machine::Expire { group: key.0.clone(), member: key.1.clone(), session };
            out.propose(Command::Expire(command).encode(), Slot::Own);
            // Restart the timer, so that the expiry is proposed again after another session timeout if this proposal is
            // lost.
            term.touch(&key, now);
        }

        let expiry = term.expiries.first().filter(|_| status.ready).map(|(at, _)| *at);
        let waits = term.waits.first().map(|(until, _)| *until);
        term.due = [expiry, waits, term.classic.next_due()].into_iter().flatten().min();
        [term.due, self.topics_again].into_iter().flatten().min()
    }

    fn gone(&mut self) {
        self.arrived.drain(..).for_each(|beat| beat.slot.answer(Err(convert::not_coordinator())));
    }
}
