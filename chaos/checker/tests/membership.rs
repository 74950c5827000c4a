//! Tests of the rules about membership changes. Raft group 7 starts with the voters 1, 2 and 3.

use super::{NO_ANOMALIES, anomaly_kinds};
use crate::history::{ClusterLayout, EventKind, GroupLayout, MembershipChange, NodeEvent, Operation};

type Events = Vec<EventKind>;

const GROUP: u64 = 7;

fn on_node(node_event: NodeEvent) -> Events {
    vec![EventKind::Node { incarnation: 1, node_event }]
}

/// Builds the events by which `replicas` append an entry; one that starts a term if `sets` is empty.
fn append(replicas: &[u64], term: u64, index: u64, sets: &str) -> Events {
    let appended = |replica| NodeEvent::Appended { group: GROUP, replica, term, index, sets: sets.into() };
    replicas.iter().flat_map(|replica| on_node(appended(*replica))).collect()
}

fn commit(index: u64, sets: &str) -> Events {
    on_node(NodeEvent::Voters { group: GROUP, index, sets: sets.into() })
}

fn open(replica: u64, end: u64) -> Events {
    on_node(NodeEvent::Opened { group: GROUP, replica, end, applied_end: 0 })
}

fn delete(replica: u64) -> Events {
    on_node(NodeEvent::Deleted { group: GROUP, replica })
}

fn check(steps: &[Events]) -> Vec<&'static str> {
    let start = [vec![EventKind::RaftGroups { groups: vec![GROUP] }], commit(0, "1,2,3"), append(&[1, 2, 3], 1, 1, "")];
    anomaly_kinds([start.concat(), steps.concat()].concat())
}

#[test]
fn joint_consensus_has_no_disjoint_majorities_although_a_replica_keeps_the_old_voters() {
    let joint = append(&[1, 2, 4, 5], 1, 2, "1,2,3 4,5,6");
    assert_eq!(check(&[joint, append(&[1, 4, 5], 1, 3, "4,5,6")]), NO_ANOMALIES);
}

#[test]
fn membership_change_without_a_joint_step_has_disjoint_majorities() {
    assert_eq!(check(&[append(&[1], 1, 2, "1,4,5")]), ["disjoint majorities"]);
    assert_eq!(check(&[append(&[1], 1, 2, "1,2,3,4")]), NO_ANOMALIES, "one more voter is safe");
}

#[test]
fn leaving_a_joint_membership_that_the_old_majority_lacks_has_disjoint_majorities() {
    let joint = append(&[1, 4, 5], 1, 2, "1,2,3 4,5,6");
    assert_eq!(check(std::slice::from_ref(&joint)), NO_ANOMALIES);
    assert_eq!(check(&[joint, append(&[1], 1, 3, "4,5,6")]), ["disjoint majorities"]);
}

#[test]
fn reverting_a_joint_membership_is_safe_only_after_the_new_term_reached_both_majorities() {
    let joint = append(&[1, 2, 3, 4, 5, 6], 1, 2, "1,2,3 4,5,6");
    let uncommitted = append(&[4], 1, 3, "4,5,6");
    let revert = |term_reached: &[u64]| {
        check(&[joint.clone(), uncommitted.clone(), append(term_reached, 2, 3, ""), append(&[2], 2, 4, "1,2,3")])
    };
    assert_eq!(revert(&[2, 3, 5, 6]), NO_ANOMALIES);
    assert_eq!(revert(&[2]), ["disjoint majorities"]);
}

#[test]
fn voter_that_restarts_without_the_joint_membership_revives_the_old_majority() {
    let change = [append(&[1, 2, 4, 5], 1, 2, "1,2,3 4,5,6"), append(&[1, 4], 1, 3, "4,5,6")].concat();
    let restart = |end| check(&[change.clone(), open(2, end), append(&[5], 1, 3, "4,5,6")]);
    assert_eq!(restart(3), NO_ANOMALIES);
    assert_eq!(restart(2), ["disjoint majorities"]);
}

#[test]
fn new_voter_must_have_the_entries_that_were_committed_before_it_was_created() {
    let applied = |index| on_node(NodeEvent::Applied { group: GROUP, replica: 1, index, term: 1, digest: 0 });
    let synced = |end| on_node(NodeEvent::Synced { group: GROUP, replica: 4, end });
    let promote = |learner: Events| {
        check(&[applied(499), learner, applied(899), commit(900, "1,2,3 1,2,4"), commit(901, "1,2,4")])
    };

    assert_eq!(promote([open(4, 0), synced(500)].concat()), NO_ANOMALIES);
    assert_eq!(promote([open(4, 0), append(&[4], 1, 480, "1,2,3")].concat()), NO_ANOMALIES, "from a checkpoint");
    assert_eq!(promote([open(4, 0), synced(400)].concat()), ["promoted too early"]);
    assert_eq!(promote(Vec::new()), ["promoted too early"], "the replica was never created");
}

#[test]
fn replica_may_be_deleted_only_while_it_is_no_voter_or_damaged() {
    let joint = commit(2, "1,2,3 1,2,4");
    assert_eq!(check(&[joint.clone(), commit(3, "1,2,4"), delete(3)]), NO_ANOMALIES);
    assert_eq!(check(&[joint.clone(), delete(3)]), ["voter deleted"]);
    assert_eq!(check(&[delete(4), joint]), ["voter deleted"], "a cancelled learner is promoted anyway");
    assert_eq!(check(&[vec![EventKind::Tampered], delete(3)]), NO_ANOMALIES);
}

/// Builds the layout of four nodes, with the group on the first three.
fn layout() -> ClusterLayout {
    let group = GroupLayout {
        group: GROUP,
        voters: vec![(1, 1), (2, 2), (3, 3)],
        assigned: [1, 2, 3].into(),
        stored: [1, 2, 3].into(),
        leaders: [1].into(),
        ..GroupLayout::default()
    };
    ClusterLayout { active: [1, 2, 3, 4].into(), groups: vec![group], ..ClusterLayout::default() }
}

fn check_layout(change: impl FnOnce(&mut ClusterLayout)) -> Vec<&'static str> {
    let mut layout = layout();
    change(&mut layout);
    check(&[vec![EventKind::FinalLayout(layout)]])
}

#[test]
fn final_layout_must_have_no_change_in_progress_and_no_stray_replica() {
    let unfinished = ["change unfinished"];
    assert_eq!(check_layout(|_| ()), NO_ANOMALIES);
    assert_eq!(check_layout(|layout| layout.groups[0].is_changing = true), unfinished);
    assert_eq!(check_layout(|layout| layout.removing = [5].into()), unfinished);
    assert_eq!(check_layout(|layout| layout.draining = layout.active.pop_first().into_iter().collect()), unfinished);
    assert_eq!(check_layout(|layout| layout.groups[0].stored.extend([4])), ["replica not deleted"]);
    assert_eq!(check_layout(|layout| layout.groups[0].voters[2] = (9, 3)), ["voters differ"]);

    let controller = GroupLayout { is_system: true, voters: vec![(1, 1)], ..GroupLayout::default() };
    assert_eq!(check_layout(|layout| layout.groups.push(controller)), unfinished);
}

#[test]
fn accepted_change_must_take_effect_unless_a_later_request_may_override_it() {
    use MembershipChange::*;
    let check_changes = |accepted: MembershipChange, later: MembershipChange| {
        let accepted = EventKind::AdminOk { operation: Operation::Membership { change: accepted } };
        let later = EventKind::Admin { operation: Operation::Membership { change: later } };
        check(&[vec![accepted, later, EventKind::FinalLayout(layout())]])
    };

    for effective in [Move(0, vec![3, 2, 1]), SetReplicationFactor(3), Remove(5), Undrain(4)] {
        assert_eq!(check_changes(effective, Drain(9)), NO_ANOMALIES);
    }
    let lost = [
        (Move(0, vec![1, 2, 4]), Rebalance),
        (SetReplicationFactor(4), Cancel),
        (Remove(4), Undrain(4)),
        (Drain(4), Undrain(4)),
    ];
    for (change, overriding) in lost {
        assert_eq!(check_changes(change.clone(), Drain(9)), ["change lost"], "{change:?}");
        assert_eq!(check_changes(change, overriding), NO_ANOMALIES);
    }
}
