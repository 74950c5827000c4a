//! Generator of the controller's command that changes users, tokens, access keys, ACLs and quotas.

use super::Input;
use highwater_broker::controller::machine::{ChangeSecurity, Command};
use highwater_protocol::types::security::{
    AccessKey, Acl, Effect, EntityName, Operation, PatternType, QuotaEntity, QuotaKind, ResourceType, ScramCredential,
    ScramMechanism, SecurityChange, SecurityMode, Token, TokenId, UserName, Verifier,
};

pub(super) fn generate_command(input: &mut Input<'_>) -> Command {
    let changes = (0..input.u8() % 4).map(|_| generate_change(input)).collect();
    Command::ChangeSecurity(ChangeSecurity { changes, seed: Verifier(vec![input.u8()]) })
}

fn pick<T: Clone>(values: &[T], input: &mut Input<'_>) -> T {
    values[input.below(values.len())].clone()
}

/// Generates a change from few names, so that changes meet. Some are invalid.
fn generate_change(input: &mut Input<'_>) -> SecurityChange {
    let user: UserName = pick(&["alice", "bob"], input).parse().expect("the names are valid");
    let mechanism = pick(ScramMechanism::ALL, input);
    let key = Verifier(vec![input.u8() % 2; pick(&[32, 64], input)]);
    let id = TokenId(u64::from(input.u8() % 3));
    let name = pick(&["a", "ab", "*", ""], input);

    match input.u8() % 10 {
        0 => SecurityChange::SetMode(pick(SecurityMode::ALL, input)),
        1 => {
            let (salt, stored_key) = (key.clone(), key.clone());
            let credential = ScramCredential { mechanism, iterations: 4_096, salt, stored_key, server_key: key };
            SecurityChange::SetCredential { user, credential }
        }
        2 => SecurityChange::DeleteCredential { user, mechanism },
        3 => SecurityChange::SetDisabled { user, disabled: pick(&[false, true], input) },
        4 => SecurityChange::DeleteUser(user),
        5 => SecurityChange::CreateToken(Token { id, user, hash: key, expires_at_ms: None, description: name.into() }),
        6 => match (input.u8() % 4, pick(&["a", "b"], input).parse().expect("the ids are valid")) {
            (0, id) => SecurityChange::RevokeAccessKey(id),
            (1, id) => SecurityChange::CreateAccessKey(AccessKey { id, user, secret: key, description: name.into() }),
            _ => SecurityChange::RevokeToken(id),
        },
        7 => {
            let names = [None, Some(EntityName::Default), Some(EntityName::Named(name.into()))];
            let entity = QuotaEntity { user: pick(&names, input), client_id: pick(&names, input) };
            let limit = pick(&[None, Some(0), Some(u64::MAX)], input);
            SecurityChange::SetQuota { entity, kind: pick(QuotaKind::ALL, input), limit }
        }
        choice => {
            let (resource_type, pattern_type) = (pick(ResourceType::ALL, input), pick(PatternType::ALL, input));
            let acl = Acl::allow(user.into(), Operation::Read, resource_type, pattern_type, name);
            let acl = Acl { effect: pick(Effect::ALL, input), ..acl };
            if choice == 8 { SecurityChange::CreateAcl(acl) } else { SecurityChange::DeleteAcl(acl) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{FuzzedMachine, round_trip_checkpoint},
        *,
    };
    use highwater_broker::controller::machine::{ControllerMachine, RaiseFeatureLevel, Reply};
    use highwater_protocol::limits;
    use highwater_raft::machine::{EntryContext, Machine};
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..Default::default() })]

        #[test]
        fn security_commands_are_atomic_and_survive_a_checkpoint(bytes in prop::collection::vec(any::<u8>(), 500)) {
            let at = EntryContext { index: 1, term: 1, stamp_ms: 0 };
            let mut machine = ControllerMachine::after_setup();
            let raise = Command::RaiseFeatureLevel(RaiseFeatureLevel { level: limits::SECURITY_SINCE });
            machine.apply(at, &raise.encode(), &mut Vec::new());

            let mut input = Input::new(&bytes);
            while !input.is_empty() {
                let before = round_trip_checkpoint(&machine);
                let reply = machine.apply(at, &generate_command(&mut input).encode(), &mut Vec::new());
                ControllerMachine::check_invariants(&before, &machine, &reply);
                prop_assert!(reply == Reply::Recorded || machine == before, "{:?}", reply);
            }
        }
    }
}
