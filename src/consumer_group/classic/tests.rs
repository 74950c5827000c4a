//! Tests of the classic group protocol, with time advanced by the test.

use super::{Classic, Join, Joined, Sync, Synced, Who, Wrong};
use crate::{
    api::Refused,
    consumer_group::{
        handle::AnswerSlot,
        machine::{Command, CoordinatorMachine, StoreRoster},
    },
    limits,
};
use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use highwater_raft::{
    machine::{At, Machine},
    testing::golden,
};
use std::time::Duration;
use tokio::time::Instant;

type Told<T> = BoxFuture<'static, Result<Result<T, Wrong>, Refused>>;

struct World {
    classic: Classic,
    machine: CoordinatorMachine,
    now: Instant,
}

fn who(member: &str, generation: i32) -> Who {
    Who { group: "g".parse().unwrap(), member: member.into(), instance: None, generation }
}

impl World {
    fn new() -> Self {
        // The clock is read once; `advance_ms` advances the time from there.
        Self { classic: Classic::default(), machine: CoordinatorMachine::default(), now: crate::clock::now() }
    }

    fn join(&mut self, member: &str, change: impl Fn(&mut Join)) -> Told<Joined> {
        let mut join = Join {
            group: "g".parse().unwrap(),
            member: String::new(),
            fresh: member.into(),
            instance: None,
            client: "test".into(),
            host: "/here".into(),
            session: Duration::from_secs(10),
            rebalance: Duration::from_secs(60),
            kind: "consumer".into(),
            protocols: vec![("range".into(), Bytes::from(format!("of {member}")))],
            is_asked_twice: false,
            may_skip: false,
        };
        change(&mut join);

        let (reply, told) = AnswerSlot::channel();
        self.classic.join(join, self.now, reply);
        told.boxed()
    }

    fn proposals(&mut self) -> Vec<StoreRoster> {
        self.classic.rosters_to_store(&self.machine, limits::FEATURE_LEVEL, self.now)
    }

    /// Applies the commands that the coordinator proposes to store its groups' stable generations (rosters).
    fn store(&mut self) {
        for store in self.proposals() {
            self.classic.roster_decided(store.group.clone(), None);
            self.machine.apply(
                At { index: 1, term: 1, stamp_ms: 0 },
                &Command::StoreRoster(store).encode(),
                &mut Vec::new(),
            );
        }
        assert_eq!(self.proposals(), []);
    }

    /// Returns the coordinator as a new leader would have it, restored from this one's checkpoint.
    fn moved(&self) -> Self {
        let mut next = Self { now: self.now, ..Self::new() };
        next.machine.restore(&self.machine.checkpoint()).unwrap();
        assert_eq!(next.machine, self.machine);
        next.classic.restore(&next.machine, next.now);
        next
    }

    fn sync(&mut self, who: Who, assignments: &[(&str, &'static str)]) -> Told<Synced> {
        let told = self.begin_sync(who, assignments);
        self.store();
        told
    }

    fn begin_sync(&mut self, who: Who, assignments: &[(&str, &'static str)]) -> Told<Synced> {
        let (reply, told) = AnswerSlot::channel();
        let assignments = assignments.iter().map(|(member, said)| ((*member).to_owned(), Bytes::from(*said))).collect();
        self.classic.sync(Sync { who, kind: None, protocol: None, assignments }, self.now, reply);
        told.boxed()
    }

    fn pass(&mut self, ms: u64) {
        let end = self.now + Duration::from_millis(ms);
        while let Some(due) = self.classic.next_due().filter(|due| *due <= end) {
            self.now = self.now.max(due);
            self.classic.tick(self.now);
        }
        self.now = end;
    }

    /// Returns a stable group in generation 1, whose members `a` and `b` have their assignments.
    fn pair() -> Self {
        let mut world = Self::new();
        let [a, b] = ["a", "b"].map(|member| world.join(member, |_| ()));
        world.pass(500);
        let a = told(a).unwrap();
        let b = told(b).unwrap();
        assert_eq!((a.generation, b.generation, a.leader.as_str(), b.members.len()), (1, 1, "a", 0));
        let said: Vec<_> = a.members.iter().map(|(id, _, said)| (id.as_str(), said.clone())).collect();
        assert_eq!(
            said,
            [("a", "of a".into()), ("b", "of b".into())],
            "the leader must receive every member's metadata"
        );

        let b = world.sync(who("b", 1), &[]);
        let a = world.sync(who("a", 1), &[("a", "one"), ("b", "two")]);
        assert_eq!([told(a), told(b)].map(|synced| synced.unwrap().assignment), ["one", "two"]);
        world
    }
}

fn told<T>(told: Told<T>) -> Result<T, Wrong> {
    told.now_or_never().expect("response must be ready").expect("coordinator must accept the request")
}

fn waits<T>(told: &mut Told<T>) -> bool {
    told.now_or_never().is_none()
}

#[test]
fn members_come_together_and_share_out() {
    let mut world = World::pair();
    assert_eq!(world.classic.heartbeat(&who("a", 1), world.now), Ok(()));
    assert_eq!(world.classic.heartbeat(&who("a", 0), world.now), Err(Wrong::IllegalGeneration));
    assert_eq!(world.classic.commit(&who("b", 1), world.now), Ok(()));
    assert_eq!(
        world.classic.commit(&who("", -1), world.now),
        Err(Wrong::UnknownMember),
        "a non-member cannot commit while the group has members"
    );

    // A third member joins: the others learn of the rebalance, and may commit before they rejoin.
    let mut c = world.join("c", |_| ());
    assert!(waits(&mut c));
    assert_eq!(world.classic.heartbeat(&who("a", 1), world.now), Err(Wrong::Rebalancing));
    assert_eq!(world.classic.commit(&who("a", 1), world.now), Ok(()));
    let mut a = world.join("", |join| join.member = "a".into());
    assert!(waits(&mut a) && waits(&mut c), "the rebalance must wait for b");
    let b = world.join("", |join| join.member = "b".into());
    assert_eq!([told(a), told(b), told(c)].map(|joined| joined.unwrap().generation), [2; 3]);
    assert_eq!(world.classic.commit(&who("a", 2), world.now), Err(Wrong::Rebalancing));
}

#[test]
fn who_is_silent_is_left_behind() {
    let mut world = World::pair();
    for _ in 0..3 {
        world.pass(4_000);
        let _ = world.classic.heartbeat(&who("a", 1), world.now);
    }

    assert_eq!(world.classic.heartbeat(&who("b", 1), world.now), Err(Wrong::UnknownMember));
    assert_eq!(world.classic.heartbeat(&who("a", 1), world.now), Err(Wrong::Rebalancing));
    let a = told(world.join("", |join| join.member = "a".into())).unwrap();
    assert_eq!((a.generation, a.members.len()), (2, 1));

    assert_eq!(world.classic.leave(&"g".parse().unwrap(), &[("a".into(), None)], world.now), [Ok(())]);
    assert_eq!((world.classic.count(), world.classic.next_due()), ((0, 0), None));
    assert_eq!(world.classic.take_emptied(), ["g".parse().unwrap()]);
    assert_eq!(world.classic.commit(&who("", -1), world.now), Ok(()), "a non-member may commit to an empty group");
}

#[test]
fn a_member_is_told_its_id_before_it_counts() {
    let mut world = World::new();
    let twice = |join: &mut Join| join.is_asked_twice = true;
    assert_eq!(told(world.join("a", twice)), Err(Wrong::MemberIdRequired("a".into())));
    let a = world.join("", |join| join.member = "a".into());
    assert_eq!(told(world.join("b", twice)), Err(Wrong::MemberIdRequired("b".into())));

    world.pass(500);
    assert_eq!(told(a).unwrap().members.len(), 1, "a pending member must not extend the initial rebalance delay");
    assert_eq!(told(world.join("", |join| join.member = "unknown".into())), Err(Wrong::UnknownMember));
}

#[test]
fn a_name_that_stays_keeps_its_partitions_over_a_restart() {
    let mut world = World::new();
    let named = |name: &'static str| move |join: &mut Join| join.instance = Some(name.into());
    let a = world.join("a", named("one"));
    let b = world.join("b", named("two"));
    world.pass(500);
    assert_eq!([told(a), told(b)].map(|joined| joined.unwrap().generation), [1, 1]);

    let b = world.sync(Who { instance: Some("two".into()), ..who("b", 1) }, &[]);
    let a = world.sync(who("a", 1), &[("a", "one"), ("b", "two")]);
    assert!(told(a).is_ok() && told(b).is_ok());

    let back = told(world.join("b2", named("two"))).unwrap();
    assert_eq!(
        (back.generation, back.member.as_str(), back.leader.as_str()),
        (1, "b2", "a"),
        "a static member's restart must not trigger a rebalance"
    );
    assert_eq!(told(world.sync(who("b2", 1), &[])).unwrap().assignment, "two");

    let old = Who { instance: Some("two".into()), ..who("b", 1) };
    assert_eq!(world.classic.heartbeat(&old, world.now), Err(Wrong::FencedInstance));
    assert_eq!(world.classic.heartbeat(&who("a", 1), world.now), Ok(()));

    let leader = |join: &mut Join| (join.instance, join.may_skip) = (Some("one".into()), true);
    let back = told(world.join("a2", leader)).unwrap();
    assert!(back.skip_assignment && back.leader == "a2" && back.members.len() == 2);
}

#[test]
fn members_agree_on_what_all_of_them_know() {
    let mut world = World::new();
    let knows = |names: &'static [&'static str]| {
        move |join: &mut Join| join.protocols = names.iter().map(|name| ((*name).to_owned(), Bytes::new())).collect()
    };

    let a = world.join("a", knows(&["sticky", "range"]));
    let b = world.join("b", knows(&["range"]));
    assert_eq!(told(world.join("c", knows(&["sticky"]))), Err(Wrong::InconsistentProtocol));
    assert_eq!(told(world.join("d", |join| join.kind = "connect".into())), Err(Wrong::InconsistentProtocol));

    world.pass(500);
    assert_eq!([told(a), told(b)].map(|joined| joined.unwrap().protocol), ["range", "range"]);

    world.classic.dismiss(&"g".parse().unwrap());
    assert_eq!((world.classic.count(), world.classic.next_due(), world.classic.bytes), ((0, 0), None, 0));
}

#[test]
fn who_asks_for_ids_and_never_comes_takes_no_memory_without_bound() {
    let mut world = World::new();
    let twice = |join: &mut Join| join.is_asked_twice = true;
    let most = limits::MEMBERS_PER_GROUP_MAX;
    for n in 0..most {
        assert_eq!(told(world.join(&n.to_string(), twice)), Err(Wrong::MemberIdRequired(n.to_string())));
    }

    assert_eq!(told(world.join("more", twice)), Err(Wrong::Full));
    assert!(world.classic.bytes > 0, "pending member ids must count towards the memory limit");

    let mut first = world.join("", |join| join.member = "0".into());
    assert!(waits(&mut first), "a pending member may join a full group");
    world.pass(10_000);
    assert!(told(first).is_ok());
}

#[test]
fn members_of_the_last_group_that_fits_in_join_again() {
    let mut world = World::pair();
    for n in 1..limits::GROUPS_PER_COORDINATOR_MAX {
        drop(world.join("a", |join| join.group = format!("g{n}").parse().unwrap()));
    }
    assert_eq!(told(world.join("c", |join| join.group = "more".parse().unwrap())), Err(Wrong::Full));
    assert!(waits(&mut world.join("", |join| join.member = "b".into())), "the rejoin must wait for the other member");
}

#[test]
fn a_leader_that_is_alive_and_never_shares_out_is_not_waited_for_without_end() {
    let mut world = World::new();
    let [a, b] = ["a", "b"].map(|member| world.join(member, |_| ()));
    world.pass(500);
    assert!(told(a).is_ok() && told(b).is_ok());

    let mut b = world.sync(who("b", 1), &[]);
    for _ in 0..14 {
        world.pass(4_000);
        assert_eq!(world.classic.heartbeat(&who("a", 1), world.now), Ok(()));
        assert!(waits(&mut b));
    }

    world.pass(4_000);
    assert_eq!(told(b), Err(Wrong::Rebalancing));
    assert_eq!(world.classic.heartbeat(&who("a", 1), world.now), Err(Wrong::UnknownMember));
}

#[test]
fn a_member_that_waited_for_a_dead_leader_has_a_whole_session_to_join_again() {
    let mut world = World::new();
    let _joined = ["a", "b"].map(|member| world.join(member, |_| ()));
    world.pass(500);
    let synced = world.sync(who("b", 1), &[]);
    world.pass(11_000);
    assert_eq!(told(synced), Err(Wrong::Rebalancing));
    assert_eq!(told(world.join("b", |join| join.member = "b".into())).unwrap().generation, 2);
}

#[test]
fn a_member_has_one_instance_id_and_few_protocols() {
    let mut world = World::pair();
    for instance in ["old", "new"] {
        told(world.join("b", |join| (join.member, join.instance) = ("b".into(), Some(instance.into())))).unwrap();
    }

    let stale = Who { instance: Some("old".into()), ..who("b", 1) };
    assert_eq!(world.classic.heartbeat(&stale, world.now), Err(Wrong::UnknownMember));

    let many = world.join("c", |join| join.protocols = vec![("range".into(), Bytes::new()); 33]);
    assert_eq!(told(many), Err(Wrong::InconsistentProtocol));
}

#[test]
fn a_new_leader_continues_the_last_stable_generation() {
    let mut before = World::pair();
    let _unfinished = before.join("c", |_| ());
    before.store();

    let mut world = before.moved();
    assert_eq!(world.classic.commit(&who("a", 1), world.now), Ok(()));
    assert_eq!(told(world.join("b", |join| join.member = "b".into())).unwrap().generation, 1);
    assert_eq!(told(world.sync(who("b", 1), &[])).unwrap().assignment, "two");

    world.pass(10_000);
    world.store();
    assert_eq!((world.classic.bytes, world.machine.roster_bytes(), world.moved().classic.count()), (0, 0, (0, 0)));
}

#[test]
fn a_group_from_before_the_feature_level_is_stored_when_it_rises() {
    let mut world = World::new();
    let _joined = world.join("a", |_| ());
    world.pass(500);
    let synced = world.begin_sync(who("a", 1), &[("a", "one")]);

    for _ in 0..2 {
        assert!(world.classic.rosters_to_store(&world.machine, 0, world.now).is_empty());
    }
    assert!(told(synced).is_ok());
    assert_eq!(world.proposals().len(), 1);
}

#[test]
fn assignments_wait_for_the_log_and_a_failed_proposal_is_repeated() {
    let mut world = World::new();
    let _joined = world.join("a", |_| ());
    world.pass(500);
    let mut synced = world.begin_sync(who("a", 1), &[("a", "one")]);

    let store = world.proposals().remove(0);
    let again = world.now + Duration::from_millis(200);
    world.classic.roster_decided(store.group, Some(again));
    assert!(world.proposals().is_empty() && waits(&mut synced));
    assert_eq!(world.classic.next_due(), Some(again));

    world.now = again;
    world.store();
    assert_eq!(told(synced).unwrap().assignment, "one");
}

#[test]
fn a_roster_that_is_too_large_leaves_no_older_one() {
    let mut world = World::pair();
    let large = Bytes::from(vec![0; 600 << 10]);
    let _joined =
        ["a", "b"].map(|id| world.join(id, |join| (join.member, join.protocols[0].1) = (id.into(), large.clone())));
    assert!(told(world.sync(who("a", 2), &[])).is_ok());
    assert_eq!(world.moved().classic.count(), (0, 0));
}

#[test]
fn a_static_member_is_not_fenced_by_its_own_stored_id() {
    let mut world = World::new();
    let named = |join: &mut Join| join.instance = Some("one".into());
    let beat =
        |world: &mut World, id| world.classic.heartbeat(&Who { instance: Some("one".into()), ..who(id, 1) }, world.now);

    let _joined = world.join("a", named);
    world.pass(500);
    told(world.sync(who("a", 1), &[("a", "all")])).unwrap();

    told(world.join("a2", named)).unwrap();
    assert_eq!(beat(&mut world.moved(), "a2"), Err(Wrong::UnknownMember), "the new id was not stored yet");

    world.store();
    let mut world = world.moved();
    assert_eq!(["a2", "a"].map(|id| beat(&mut world, id)), [Ok(()), Err(Wrong::FencedInstance)]);
}

#[test]
fn rosters_keep_their_stored_format() {
    let machine = World::pair().machine;
    let (group, roster) = machine.rosters().clone().pop_first().unwrap();
    let command = Command::StoreRoster(StoreRoster { group, roster: Some(roster) }).encode();
    golden("machines/home-roster-command.hex", &[&[command.kind], &command.body[..]].concat());
    golden("machines/home-checkpoint-v2-rosters.hex", &machine.checkpoint());
}
