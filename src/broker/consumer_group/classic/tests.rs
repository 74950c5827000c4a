//! Tests of the classic group protocol, with time advanced by the test.

use super::{ClassicGroups, GroupError, JoinRequest, JoinResponse, MemberIdentity, SyncRequest, SyncResponse};
use crate::consumer_group::{
    handle::ResponseSlot,
    machine::{Command, CoordinatorMachine, StoreRoster},
};
use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use highwater_protocol::{api::Refused, limits};
use highwater_raft::{
    machine::{EntryContext, Machine},
    testing::golden,
};
use std::time::Duration;
use tokio::time::Instant;

type ResponseFuture<T> = BoxFuture<'static, Result<Result<T, GroupError>, Refused>>;

struct TestCoordinator {
    classic: ClassicGroups,
    machine: CoordinatorMachine,
    now: Instant,
}

fn identity(member: &str, generation: i32) -> MemberIdentity {
    MemberIdentity { group: "g".parse().unwrap(), member: member.into(), instance_id: None, generation }
}

impl TestCoordinator {
    fn new() -> Self {
        // The clock is read once; `advance_ms` advances the time from there.
        Self {
            classic: ClassicGroups::default(),
            machine: CoordinatorMachine::default(),
            now: highwater_protocol::clock::now(),
        }
    }

    fn join(&mut self, member: &str, configure: impl Fn(&mut JoinRequest)) -> ResponseFuture<JoinResponse> {
        let mut join = JoinRequest {
            group: "g".parse().unwrap(),
            member: String::new(),
            new_member_id: member.into(),
            instance_id: None,
            client_id: "test".into(),
            client_host: "/here".into(),
            session_timeout: Duration::from_secs(10),
            rebalance_timeout: Duration::from_secs(60),
            protocol_type: "consumer".into(),
            protocols: vec![("range".into(), Bytes::from(format!("of {member}")))],
            requires_member_id: false,
            can_skip_assignment: false,
        };
        configure(&mut join);

        let (responder, response) = ResponseSlot::channel();
        self.classic.join(join, self.now, responder);
        response.boxed()
    }

    fn proposals(&mut self) -> Vec<StoreRoster> {
        self.classic.rosters_to_store(&self.machine, limits::FEATURE_LEVEL, self.now)
    }

    /// Applies the commands that the coordinator proposes to store its groups' stable generations (rosters).
    fn store_rosters(&mut self) {
        for store in self.proposals() {
            self.classic.on_roster_proposal_outcome(store.group.clone(), None);
            self.machine.apply(
                EntryContext { index: 1, term: 1, stamp_ms: 0 },
                &Command::StoreRoster(store).encode(),
                &mut Vec::new(),
            );
        }
        assert_eq!(self.proposals(), []);
    }

    /// Returns the coordinator as a new leader would have it, restored from this one's checkpoint.
    fn after_failover(&self) -> Self {
        let mut next = Self { now: self.now, ..Self::new() };
        next.machine.restore(&self.machine.checkpoint()).unwrap();
        assert_eq!(next.machine, self.machine);
        next.classic.restore(&next.machine, next.now);
        next
    }

    fn sync(&mut self, sender: MemberIdentity, assignments: &[(&str, &'static str)]) -> ResponseFuture<SyncResponse> {
        let response = self.start_sync(sender, assignments);
        self.store_rosters();
        response
    }

    fn start_sync(
        &mut self,
        sender: MemberIdentity,
        assignments: &[(&str, &'static str)],
    ) -> ResponseFuture<SyncResponse> {
        let (responder, response) = ResponseSlot::channel();
        let assignments =
            assignments.iter().map(|(member, assignment)| ((*member).to_owned(), Bytes::from(*assignment))).collect();
        self.classic.sync(
            SyncRequest { identity: sender, protocol_type: None, protocol: None, assignments },
            self.now,
            responder,
        );
        response.boxed()
    }

    fn advance_ms(&mut self, ms: u64) {
        let end = self.now + Duration::from_millis(ms);
        while let Some(deadline) = self.classic.next_deadline().filter(|deadline| *deadline <= end) {
            self.now = self.now.max(deadline);
            self.classic.tick(self.now);
        }
        self.now = end;
    }

    /// Returns a stable group in generation 1, whose members `a` and `b` have their assignments.
    fn with_two_members() -> Self {
        let mut coordinator = Self::new();
        let [a, b] = ["a", "b"].map(|member| coordinator.join(member, |_| ()));
        coordinator.advance_ms(500);
        let a = expect_response(a).unwrap();
        let b = expect_response(b).unwrap();
        assert_eq!((a.generation, b.generation, a.leader.as_str(), b.members.len()), (1, 1, "a", 0));
        let metadata: Vec<_> = a.members.iter().map(|(id, _, metadata)| (id.as_str(), metadata.clone())).collect();
        assert_eq!(
            metadata,
            [("a", "of a".into()), ("b", "of b".into())],
            "the leader must receive every member's metadata"
        );

        let b = coordinator.sync(identity("b", 1), &[]);
        let a = coordinator.sync(identity("a", 1), &[("a", "one"), ("b", "two")]);
        assert_eq!([expect_response(a), expect_response(b)].map(|synced| synced.unwrap().assignment), ["one", "two"]);
        coordinator
    }
}

fn expect_response<T>(response: ResponseFuture<T>) -> Result<T, GroupError> {
    response.now_or_never().expect("response must be ready").expect("coordinator must accept the request")
}

fn is_pending<T>(response: &mut ResponseFuture<T>) -> bool {
    response.now_or_never().is_none()
}

#[test]
fn new_member_triggers_rebalance_into_next_generation() {
    let mut coordinator = TestCoordinator::with_two_members();
    assert_eq!(coordinator.classic.heartbeat(&identity("a", 1), coordinator.now), Ok(()));
    assert_eq!(coordinator.classic.heartbeat(&identity("a", 0), coordinator.now), Err(GroupError::IllegalGeneration));
    assert_eq!(coordinator.classic.validate_commit(&identity("b", 1), coordinator.now), Ok(()));
    assert_eq!(
        coordinator.classic.validate_commit(&identity("", -1), coordinator.now),
        Err(GroupError::UnknownMember),
        "a non-member cannot commit while the group has members"
    );

    // A third member joins: the others learn of the rebalance, and may commit before they rejoin.
    let mut c = coordinator.join("c", |_| ());
    assert!(is_pending(&mut c));
    assert_eq!(coordinator.classic.heartbeat(&identity("a", 1), coordinator.now), Err(GroupError::RebalanceInProgress));
    assert_eq!(coordinator.classic.validate_commit(&identity("a", 1), coordinator.now), Ok(()));
    let mut a = coordinator.join("", |join| join.member = "a".into());
    assert!(is_pending(&mut a) && is_pending(&mut c), "the rebalance must wait for b");
    let b = coordinator.join("", |join| join.member = "b".into());
    assert_eq!(
        [expect_response(a), expect_response(b), expect_response(c)].map(|joined| joined.unwrap().generation),
        [2; 3]
    );
    assert_eq!(
        coordinator.classic.validate_commit(&identity("a", 2), coordinator.now),
        Err(GroupError::RebalanceInProgress)
    );
}

#[test]
fn kafka_group_member_that_stops_sending_heartbeats_is_removed() {
    let mut coordinator = TestCoordinator::with_two_members();
    for _ in 0..3 {
        coordinator.advance_ms(4_000);
        let _ = coordinator.classic.heartbeat(&identity("a", 1), coordinator.now);
    }

    assert_eq!(coordinator.classic.heartbeat(&identity("b", 1), coordinator.now), Err(GroupError::UnknownMember));
    assert_eq!(coordinator.classic.heartbeat(&identity("a", 1), coordinator.now), Err(GroupError::RebalanceInProgress));
    let a = expect_response(coordinator.join("", |join| join.member = "a".into())).unwrap();
    assert_eq!((a.generation, a.members.len()), (2, 1));

    assert_eq!(coordinator.classic.leave(&"g".parse().unwrap(), &[("a".into(), None)], coordinator.now), [Ok(())]);
    assert_eq!((coordinator.classic.group_and_member_counts(), coordinator.classic.next_deadline()), ((0, 0), None));
    assert_eq!(coordinator.classic.take_emptied_groups(), ["g".parse().unwrap()]);
    assert_eq!(
        coordinator.classic.validate_commit(&identity("", -1), coordinator.now),
        Ok(()),
        "a non-member may commit to an empty group"
    );
}

#[test]
fn new_kafka_group_member_must_rejoin_with_the_id_that_the_coordinator_assigned() {
    let mut coordinator = TestCoordinator::new();
    let require_member_id = |join: &mut JoinRequest| join.requires_member_id = true;
    assert_eq!(
        expect_response(coordinator.join("a", require_member_id)),
        Err(GroupError::MemberIdRequired("a".into()))
    );
    let a = coordinator.join("", |join| join.member = "a".into());
    assert_eq!(
        expect_response(coordinator.join("b", require_member_id)),
        Err(GroupError::MemberIdRequired("b".into()))
    );

    coordinator.advance_ms(500);
    assert_eq!(
        expect_response(a).unwrap().members.len(),
        1,
        "a pending member must not extend the initial rebalance delay"
    );
    assert_eq!(
        expect_response(coordinator.join("", |join| join.member = "unknown".into())),
        Err(GroupError::UnknownMember)
    );
}

#[test]
fn static_member_keeps_its_assignment_across_restart() {
    let mut coordinator = TestCoordinator::new();
    let with_instance_id = |name: &'static str| move |join: &mut JoinRequest| join.instance_id = Some(name.into());
    let a = coordinator.join("a", with_instance_id("one"));
    let b = coordinator.join("b", with_instance_id("two"));
    coordinator.advance_ms(500);
    assert_eq!([expect_response(a), expect_response(b)].map(|joined| joined.unwrap().generation), [1, 1]);

    let b = coordinator.sync(MemberIdentity { instance_id: Some("two".into()), ..identity("b", 1) }, &[]);
    let a = coordinator.sync(identity("a", 1), &[("a", "one"), ("b", "two")]);
    assert!(expect_response(a).is_ok() && expect_response(b).is_ok());

    let rejoined = expect_response(coordinator.join("b2", with_instance_id("two"))).unwrap();
    assert_eq!(
        (rejoined.generation, rejoined.member.as_str(), rejoined.leader.as_str()),
        (1, "b2", "a"),
        "a static member's restart must not trigger a rebalance"
    );
    assert_eq!(expect_response(coordinator.sync(identity("b2", 1), &[])).unwrap().assignment, "two");

    let old = MemberIdentity { instance_id: Some("two".into()), ..identity("b", 1) };
    assert_eq!(coordinator.classic.heartbeat(&old, coordinator.now), Err(GroupError::FencedInstance));
    assert_eq!(coordinator.classic.heartbeat(&identity("a", 1), coordinator.now), Ok(()));

    let as_leader = |join: &mut JoinRequest| (join.instance_id, join.can_skip_assignment) = (Some("one".into()), true);
    let rejoined = expect_response(coordinator.join("a2", as_leader)).unwrap();
    assert!(rejoined.skip_assignment && rejoined.leader == "a2" && rejoined.members.len() == 2);
}

#[test]
fn kafka_group_selects_an_assignment_protocol_that_all_members_support() {
    let mut coordinator = TestCoordinator::new();
    let with_protocols = |names: &'static [&'static str]| {
        move |join: &mut JoinRequest| {
            join.protocols = names.iter().map(|name| ((*name).to_owned(), Bytes::new())).collect()
        }
    };

    let a = coordinator.join("a", with_protocols(&["sticky", "range"]));
    let b = coordinator.join("b", with_protocols(&["range"]));
    assert_eq!(
        expect_response(coordinator.join("c", with_protocols(&["sticky"]))),
        Err(GroupError::InconsistentProtocol)
    );
    assert_eq!(
        expect_response(coordinator.join("d", |join| join.protocol_type = "connect".into())),
        Err(GroupError::InconsistentProtocol)
    );

    coordinator.advance_ms(500);
    assert_eq!([expect_response(a), expect_response(b)].map(|joined| joined.unwrap().protocol), ["range", "range"]);

    coordinator.classic.evict_group(&"g".parse().unwrap(), &GroupError::InconsistentProtocol);
    assert_eq!(
        (
            coordinator.classic.group_and_member_counts(),
            coordinator.classic.next_deadline(),
            coordinator.classic.total_bytes
        ),
        ((0, 0), None, 0)
    );
}

#[test]
fn member_ids_issued_but_not_yet_used_count_towards_kafka_group_size_limit() {
    let mut coordinator = TestCoordinator::new();
    let require_member_id = |join: &mut JoinRequest| join.requires_member_id = true;
    let max_members = limits::MEMBERS_PER_GROUP_MAX;
    for n in 0..max_members {
        assert_eq!(
            expect_response(coordinator.join(&n.to_string(), require_member_id)),
            Err(GroupError::MemberIdRequired(n.to_string()))
        );
    }

    assert_eq!(expect_response(coordinator.join("more", require_member_id)), Err(GroupError::CapacityExceeded));
    assert!(coordinator.classic.total_bytes > 0, "pending member ids must count towards the memory limit");

    let mut first = coordinator.join("", |join| join.member = "0".into());
    assert!(is_pending(&mut first), "a pending member may join a full group");
    coordinator.advance_ms(10_000);
    assert!(expect_response(first).is_ok());
}

#[test]
fn member_can_rejoin_its_group_when_coordinator_holds_the_maximum_number_of_groups() {
    let mut coordinator = TestCoordinator::with_two_members();
    for n in 1..limits::GROUPS_PER_COORDINATOR_MAX {
        drop(coordinator.join("a", |join| join.group = format!("g{n}").parse().unwrap()));
    }
    assert_eq!(
        expect_response(coordinator.join("c", |join| join.group = "more".parse().unwrap())),
        Err(GroupError::CapacityExceeded)
    );
    assert!(
        is_pending(&mut coordinator.join("", |join| join.member = "b".into())),
        "the rejoin must wait for the other member"
    );
}

#[test]
fn kafka_group_leader_that_sends_heartbeats_but_no_sync_group_request_is_removed() {
    let mut coordinator = TestCoordinator::new();
    let [a, b] = ["a", "b"].map(|member| coordinator.join(member, |_| ()));
    coordinator.advance_ms(500);
    assert!(expect_response(a).is_ok() && expect_response(b).is_ok());

    let mut b = coordinator.sync(identity("b", 1), &[]);
    for _ in 0..14 {
        coordinator.advance_ms(4_000);
        assert_eq!(coordinator.classic.heartbeat(&identity("a", 1), coordinator.now), Ok(()));
        assert!(is_pending(&mut b));
    }

    coordinator.advance_ms(4_000);
    assert_eq!(expect_response(b), Err(GroupError::RebalanceInProgress));
    assert_eq!(coordinator.classic.heartbeat(&identity("a", 1), coordinator.now), Err(GroupError::UnknownMember));
}

#[test]
fn kafka_group_member_awaiting_assignment_can_rejoin_after_the_group_leader_times_out() {
    let mut coordinator = TestCoordinator::new();
    let _joined = ["a", "b"].map(|member| coordinator.join(member, |_| ()));
    coordinator.advance_ms(500);
    let synced = coordinator.sync(identity("b", 1), &[]);
    coordinator.advance_ms(11_000);
    assert_eq!(expect_response(synced), Err(GroupError::RebalanceInProgress));
    assert_eq!(expect_response(coordinator.join("b", |join| join.member = "b".into())).unwrap().generation, 2);
}

#[test]
fn kafka_coordinator_rejects_replaced_instance_id_and_join_with_too_many_protocols() {
    let mut coordinator = TestCoordinator::with_two_members();
    for instance in ["old", "new"] {
        expect_response(
            coordinator.join("b", |join| (join.member, join.instance_id) = ("b".into(), Some(instance.into()))),
        )
        .unwrap();
    }

    let stale = MemberIdentity { instance_id: Some("old".into()), ..identity("b", 1) };
    assert_eq!(coordinator.classic.heartbeat(&stale, coordinator.now), Err(GroupError::UnknownMember));

    let many = coordinator.join("c", |join| join.protocols = vec![("range".into(), Bytes::new()); 33]);
    assert_eq!(expect_response(many), Err(GroupError::InconsistentProtocol));
}

#[test]
fn coordinator_failover_restores_last_stable_generation_of_kafka_group() {
    let mut before = TestCoordinator::with_two_members();
    let _unfinished = before.join("c", |_| ());
    before.store_rosters();

    let mut coordinator = before.after_failover();
    assert_eq!(coordinator.classic.validate_commit(&identity("a", 1), coordinator.now), Ok(()));
    assert_eq!(expect_response(coordinator.join("b", |join| join.member = "b".into())).unwrap().generation, 1);
    assert_eq!(expect_response(coordinator.sync(identity("b", 1), &[])).unwrap().assignment, "two");

    coordinator.advance_ms(10_000);
    coordinator.store_rosters();
    assert_eq!(
        (
            coordinator.classic.total_bytes,
            coordinator.machine.roster_bytes(),
            coordinator.after_failover().classic.group_and_member_counts()
        ),
        (0, 0, (0, 0))
    );
}

#[test]
fn kafka_group_membership_is_persisted_only_once_all_nodes_support_storing_it() {
    let mut coordinator = TestCoordinator::new();
    let _joined = coordinator.join("a", |_| ());
    coordinator.advance_ms(500);
    let synced = coordinator.start_sync(identity("a", 1), &[("a", "one")]);

    for _ in 0..2 {
        assert!(coordinator.classic.rosters_to_store(&coordinator.machine, 0, coordinator.now).is_empty());
    }
    assert!(expect_response(synced).is_ok());
    assert_eq!(coordinator.proposals().len(), 1);
}

#[test]
fn sync_group_response_waits_until_membership_is_persisted() {
    let mut coordinator = TestCoordinator::new();
    let _joined = coordinator.join("a", |_| ());
    coordinator.advance_ms(500);
    let mut synced = coordinator.start_sync(identity("a", 1), &[("a", "one")]);

    let store = coordinator.proposals().remove(0);
    let retry_at = coordinator.now + Duration::from_millis(200);
    coordinator.classic.on_roster_proposal_outcome(store.group, Some(retry_at));
    assert!(coordinator.proposals().is_empty() && is_pending(&mut synced));
    assert_eq!(coordinator.classic.next_deadline(), Some(retry_at));

    coordinator.now = retry_at;
    coordinator.store_rosters();
    assert_eq!(expect_response(synced).unwrap().assignment, "one");
}

#[test]
fn kafka_group_too_large_to_persist_is_forgotten_after_coordinator_failover() {
    let mut coordinator = TestCoordinator::with_two_members();
    let large = Bytes::from(vec![0; 600 << 10]);
    let _joined = ["a", "b"]
        .map(|id| coordinator.join(id, |join| (join.member, join.protocols[0].1) = (id.into(), large.clone())));
    assert!(expect_response(coordinator.sync(identity("a", 2), &[])).is_ok());
    assert_eq!(coordinator.after_failover().classic.group_and_member_counts(), (0, 0));
}

#[test]
fn restarted_static_member_is_not_fenced_after_coordinator_failover() {
    let mut coordinator = TestCoordinator::new();
    let with_instance_id = |join: &mut JoinRequest| join.instance_id = Some("one".into());
    let heartbeat = |coordinator: &mut TestCoordinator, id| {
        coordinator
            .classic
            .heartbeat(&MemberIdentity { instance_id: Some("one".into()), ..identity(id, 1) }, coordinator.now)
    };

    let _joined = coordinator.join("a", with_instance_id);
    coordinator.advance_ms(500);
    expect_response(coordinator.sync(identity("a", 1), &[("a", "all")])).unwrap();

    expect_response(coordinator.join("a2", with_instance_id)).unwrap();
    assert_eq!(
        heartbeat(&mut coordinator.after_failover(), "a2"),
        Err(GroupError::UnknownMember),
        "the new id was not stored yet"
    );

    coordinator.store_rosters();
    let mut coordinator = coordinator.after_failover();
    assert_eq!(["a2", "a"].map(|id| heartbeat(&mut coordinator, id)), [Ok(()), Err(GroupError::FencedInstance)]);
}

#[test]
fn encoding_of_persisted_kafka_group_membership_matches_golden_files() {
    let machine = TestCoordinator::with_two_members().machine;
    let (group, roster) = machine.rosters().clone().pop_first().unwrap();
    let command = Command::StoreRoster(StoreRoster { group, roster: Some(roster) }).encode();
    golden("machines/home-roster-command.hex", &[&[command.kind], &command.body[..]].concat());
    golden("machines/home-checkpoint-v2-rosters.hex", &machine.checkpoint());
}
