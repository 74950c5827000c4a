//! Generator of the controller's commands that reassign Raft groups, and that drain and remove nodes.

use super::Input;
use highwater_broker::controller::machine::{
    AdminState, CancelReassignments, Command, FinishRemoval, GroupMove, MembersReport, Metadata, RaiseFeatureLevel,
    Reassign, ReportMembers, SetAdminState, SetNodeRack, SetNodeRates,
};
use highwater_protocol::{limits, types::NodeId};
use highwater_raft::GroupId;

/// Generates a command about `group` or `node`.
pub(super) fn generate_command(metadata: &Metadata, group: GroupId, node: NodeId, input: &mut Input<'_>) -> Command {
    let to = (0..input.u8() % 4).map(|_| NodeId(u32::from(input.u8() % 6))).collect();
    let plan = Reassign { moves: vec![GroupMove { group, from: Vec::new(), to }], throttle: None };

    match input.u8() % 12 {
        0 | 1 => Command::RaiseFeatureLevel(RaiseFeatureLevel { level: limits::REASSIGNMENTS_SINCE }),
        2 | 3 => Command::Reassign(plan),
        4 => Command::CancelReassignments(CancelReassignments { groups: vec![group] }),
        5 => {
            let state = [AdminState::Active, AdminState::Draining, AdminState::Removing][input.below(3)];
            Command::SetAdminState(SetAdminState { node, state, plan })
        }
        6 => Command::FinishRemoval(FinishRemoval { node }),
        7 => Command::SetNodeRack(SetNodeRack { node, rack: Some((input.u8() % 3).to_string()) }),
        8 => Command::SetNodeRates(SetNodeRates { node, send: Some(input.u64()), receive: None }),
        _ => {
            let mut report = MembersReport { group, ..MembersReport::default() };
            if let Some(placement) = metadata.groups.get(&group) {
                let replicas = || placement.replicas.iter().map(|replica| replica.id);
                report.epoch = placement.epoch;
                report.voters.extend(replicas().filter(|_| input.u8().is_multiple_of(2)));
                report.caught_up.extend(replicas().filter(|_| input.u8().is_multiple_of(2)));
            }
            Command::ReportMembers(ReportMembers { reports: vec![report] })
        }
    }
}
