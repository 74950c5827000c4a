//! The settings of consumer groups.

use super::{bootstrap, round_trip_checkpoint};
use crate::controller::machine::{AlterGroupSettings, Command, ControllerMachine, RaiseFeatureLevel, Reply};
use highwater_raft::{
    machine::{EntryContext, Machine},
    testing::golden,
};

#[test]
fn group_settings_need_feature_level_3_and_match_their_golden_files() {
    let apply = |machine: &mut ControllerMachine, command: &Command| {
        machine.apply(EntryContext { index: 1, term: 1, stamp_ms: 0 }, &command.encode(), &mut Vec::new())
    };
    let alter = |value: Option<&str>| {
        let changes = vec![("share.delivery.count.limit".into(), value.map(Into::into))];
        Command::AlterGroupSettings(AlterGroupSettings { group: "billing".parse().unwrap(), changes })
    };
    let mut machine = ControllerMachine::default();
    apply(&mut machine, &bootstrap(&[1], 1));
    assert!(matches!(apply(&mut machine, &alter(Some("3"))), Reply::Rejected(_)));

    apply(&mut machine, &Command::RaiseFeatureLevel(RaiseFeatureLevel { level: 3 }));
    assert_eq!(apply(&mut machine, &alter(Some("3"))), Reply::Recorded);
    golden("machines/controller-group-settings-command.hex", &alter(Some("3")).encode().body);
    golden("machines/controller-group-settings-checkpoint-v2.hex", &round_trip_checkpoint(&machine).checkpoint());

    apply(&mut machine, &alter(None));
    assert!(machine.metadata().group_settings.by_group().is_empty());
}
