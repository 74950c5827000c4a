//! Tests of the security state, and of the ACL index against a model that scans all ACLs.

use super::{AT, bootstrap, parse_command, round_trip_checkpoint};
use crate::controller::machine::{
    ChangeSecurity, Command, ControllerMachine, RaiseFeatureLevel, Rejection, Reply, Security,
};
use highwater_protocol::{
    limits,
    types::security::{
        AccessKey, Acl, Effect, EntityName, Host, Operation, PatternType, Principal, QuotaEntity, QuotaKind,
        ResourceType, ScramCredential, ScramMechanism, SecurityChange, SecurityMode, Token, TokenId, Verifier,
    },
};
use highwater_raft::machine::Machine;
use proptest::{prelude::*, sample::select};

fn apply(machine: &mut ControllerMachine, command: &Command) -> Reply {
    machine.apply(AT, &command.encode(), &mut Vec::new())
}

fn change(machine: &mut ControllerMachine, changes: impl Into<Vec<SecurityChange>>) -> Reply {
    let seed = Verifier(vec![u8::try_from(200 + machine.metadata().security.version()).unwrap(); 32]);
    apply(machine, &Command::ChangeSecurity(ChangeSecurity { changes: changes.into(), seed }))
}

fn machine_at_level(level: u32) -> ControllerMachine {
    let mut machine = ControllerMachine::default();
    apply(&mut machine, &bootstrap(&[1], 1));
    apply(&mut machine, &Command::RaiseFeatureLevel(RaiseFeatureLevel { level }));
    machine
}

fn read_topic(name: impl Into<String>) -> Acl {
    Acl::allow(Principal::Anonymous, Operation::Read, ResourceType::Topic, PatternType::Literal, name)
}

fn password(iterations: u32) -> SecurityChange {
    let (salt, stored_key, server_key) = (Verifier(vec![201; 16]), Verifier(vec![202; 32]), Verifier(vec![203; 32]));
    let credential = ScramCredential { mechanism: ScramMechanism::Sha256, iterations, salt, stored_key, server_key };
    SecurityChange::SetCredential { user: "alice".parse().unwrap(), credential }
}

fn token(user: &str) -> SecurityChange {
    let (user, hash) = (user.parse().unwrap(), Verifier(vec![204; 32]));
    SecurityChange::CreateToken(Token { id: TokenId(7), user, hash, expires_at_ms: None, description: String::new() })
}

fn access_key(id: &str, user: &str, secret: &[u8]) -> SecurityChange {
    let (id, user, secret) = (id.parse().unwrap(), user.parse().unwrap(), Verifier(secret.into()));
    SecurityChange::CreateAccessKey(AccessKey { id, user, secret, description: String::new() })
}

#[test]
fn access_key_keeps_its_version_until_it_is_revoked_or_its_user_is_deleted() {
    let mut machine = machine_at_level(limits::SECURITY_SINCE);
    let keys = [access_key("b", "alice", &[205; 8]), access_key("a", "bob", &[205; 8])];
    let versions = |machine: &ControllerMachine| {
        ["a", "b"].map(|id| machine.metadata().security.access_key(id).map(|(_, version)| version))
    };
    change(&mut machine, keys.clone());
    change(&mut machine, keys.clone());
    assert_eq!(versions(&round_trip_checkpoint(&machine)), [Some(1); 2]);
    assert!(!format!("{keys:?} {} {:?}", keys[0], machine.metadata().security).contains("205"));

    for invalid in [access_key("a", "alice", &[205; 8]), access_key("a", "bob", &[1; 8]), access_key("c", "bob", b"x")]
    {
        let reply = change(&mut machine, [invalid]);
        assert!(matches!(reply, Reply::Rejected(Rejection::InvalidSecurityChange { .. })), "{reply:?}");
    }

    change(&mut machine, [SecurityChange::RevokeAccessKey("a".parse().unwrap()), keys[1].clone()]);
    assert_eq!(versions(&machine), [Some(2), Some(1)]);
    change(&mut machine, [SecurityChange::DeleteUser("alice".parse().unwrap())]);
    assert_eq!(versions(&machine), [Some(2), None]);
    change(&mut machine, [SecurityChange::SetDisabled { user: "bob".parse().unwrap(), disabled: true }]);
    assert_eq!(versions(&machine), [None; 2]);
}

#[test]
fn access_keys_keep_their_encoding_in_commands_and_checkpoints() {
    let key = b"\x84\xa1i\xa1a\xa1u\xa3bob\xa1s\x98\x01\x01\x01\x01\x01\x01\x01\x01\xa1d\xa0";
    let changes = [access_key("a", "bob", &[1; 8]), SecurityChange::RevokeAccessKey("b".parse().unwrap())];
    assert_eq!(highwater_protocol::types::encode(&changes[0]), [&b"\x81\xa1k"[..], key].concat());
    assert_eq!(highwater_protocol::types::encode(&changes[1]), b"\x81\xa1K\xa1b".to_vec());

    let state = highwater_protocol::types::encode(&Security::default().with_changes(&changes).unwrap());
    assert!(state.ends_with(&[&b"\xa1s\x91\x92"[..], key, b"\x01"].concat()), "{state:?}");
}

#[test]
fn security_command_is_unknown_below_its_feature_level() {
    let reply = change(&mut machine_at_level(limits::SECURITY_SINCE - 1), [password(4_096)]);
    assert_eq!(reply, Reply::Rejected(Rejection::UnknownCommand { kind: 30 }));
}

#[test]
fn repeated_or_rejected_security_command_changes_nothing() {
    let mut machine = machine_at_level(limits::SECURITY_SINCE);
    let changes = [password(4_096), token("alice"), SecurityChange::CreateAcl(read_topic("orders"))];
    assert_eq!(change(&mut machine, changes.clone()), Reply::Recorded);
    let before = round_trip_checkpoint(&machine);

    assert_eq!(change(&mut machine, changes), Reply::Recorded);
    for invalid in [password(4_095), token("mallory"), SecurityChange::CreateAcl(read_topic("a\nb"))] {
        let reply = change(&mut machine, [SecurityChange::SetMode(SecurityMode::Enforce), invalid]);
        assert!(matches!(reply, Reply::Rejected(Rejection::InvalidSecurityChange { .. })), "{reply:?}");
    }
    assert_eq!(machine, before);

    change(&mut machine, [SecurityChange::SetMode(SecurityMode::Audit)]);
    assert_eq!(machine.metadata().security.decoy_key(), [200; 32], "the first seed should stay");
}

#[test]
fn debug_and_display_output_show_no_verifier() {
    let mut machine = machine_at_level(limits::SECURITY_SINCE);
    let changes = [password(4_096), token("alice")];
    change(&mut machine, changes.clone());

    let text = format!("{:?} {changes:?} {} {}", machine.metadata().security, changes[0], changes[1]);
    assert!(text.contains("alice") && (200..=204).all(|byte| !text.contains(&byte.to_string())), "{text}");
}

#[test]
fn number_of_acls_is_limited_and_changes_of_topics_do_not_copy_them() {
    let mut machine = machine_at_level(limits::SECURITY_SINCE);
    let acls: Vec<_> =
        (0..=limits::ACLS_MAX).map(|n| SecurityChange::CreateAcl(read_topic(format!("{n:06}")))).collect();
    let mut replies = acls.chunks(limits::SECURITY_CHANGES_MAX).map(|chunk| change(&mut machine, chunk));
    let limit = Rejection::SecurityLimit { what: "ACLs", limit: limits::ACLS_MAX };
    assert_eq!(replies.find(|reply| *reply != Reply::Recorded), Some(Reply::Rejected(limit)));

    let before = machine.metadata();
    assert_eq!(before.security.acls().len(), limits::ACLS_MAX);
    assert!(matches!(apply(&mut machine, &parse_command("create orders id=1 p=1 r=1")), Reply::TopicCreated { .. }));
    change(&mut machine, [password(4_096)]);
    assert!(std::ptr::eq(before.security.acls(), machine.metadata().security.acls()));
}

#[test]
fn most_specific_quota_applies_in_the_order_of_kafka() {
    let levels = |name: &str| [Some(EntityName::Named(name.into())), Some(EntityName::Default), None];
    let entities = levels("alice")
        .into_iter()
        .flat_map(|user| levels("app").map(|client_id| QuotaEntity { user: user.clone(), client_id }));
    let entities: Vec<_> = entities.take(8).collect();
    let kind = QuotaKind::FetchBytes;
    let set = |entity: &QuotaEntity, limit| SecurityChange::SetQuota { entity: entity.clone(), kind, limit };

    let all: Vec<_> = entities.iter().zip(1..).map(|(entity, limit)| set(entity, Some(limit))).collect();
    let mut security = Security::default().with_changes(&all).unwrap();
    let alice = "alice".parse().unwrap();
    assert_eq!(security.quota_for(&alice, "app", QuotaKind::Requests), None);
    for (entity, limit) in entities.iter().zip(1..) {
        assert_eq!(security.quota_for(&alice, "app", kind), Some((entity, limit)));
        security = security.with_changes(&[set(entity, None)]).unwrap();
    }
    assert!(security.quotas().next().is_none());
}

/// Kafka's rules, written without the code under test.
fn model_allows(acls: &[Acl], query: &Acl) -> bool {
    use Operation as O;
    let matching = |effect: Effect, operations: &[Operation]| {
        acls.iter().any(|acl| {
            let has_name = match acl.pattern_type {
                PatternType::Literal => acl.name == "*" || acl.name == query.name,
                PatternType::Prefixed => query.name.starts_with(&acl.name),
                other => unreachable!("the model has no {other:?} patterns"),
            };
            has_name
                && (acl.effect, acl.resource_type) == (effect, query.resource_type)
                && [&Principal::Any, &query.principal].contains(&&acl.principal)
                && [Host::Any, query.host].contains(&acl.host)
                && (acl.operation == O::All || acl.operation == query.operation || operations.contains(&acl.operation))
        })
    };
    let implying: &[_] = match query.operation {
        O::Describe => &[O::Read, O::Write, O::Delete, O::Alter],
        O::DescribeConfigs => &[O::AlterConfigs],
        _ => &[],
    };
    !matching(Effect::Deny, &[]) && matching(Effect::Allow, implying)
}

/// Generates ACLs from few values, so that patterns overlap. `é` and `è` share their first byte.
fn any_acl() -> impl Strategy<Value = Acl> {
    use Operation as O;
    (
        select(&["alice", "alice", "*", "ANONYMOUS"][..]),
        select(&[ResourceType::Topic, ResourceType::Topic, ResourceType::Group][..]),
        select(PatternType::ALL),
        prop::collection::vec(select(&['a', 'a', 'a', 'é', 'è', '*'][..]), 1..4),
        prop_oneof![select(Operation::ALL), select(&[O::All, O::Read, O::Describe][..])],
        select(&["*", "*", "10.0.0.1", "::1"][..]),
        select(&[Effect::Allow, Effect::Allow, Effect::Allow, Effect::Deny][..]),
    )
        .prop_map(|(principal, resource_type, pattern_type, name, operation, host, effect)| Acl {
            principal: principal.parse().unwrap(),
            resource_type,
            pattern_type,
            name: name.into_iter().collect(),
            operation,
            host: host.parse().unwrap(),
            effect,
        })
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    fn acl_index_decides_like_a_scan_of_all_acls(
        created in prop::collection::vec((any_acl(), prop::bool::weighted(0.2)), 0..60),
        queries in prop::collection::vec(any_acl(), 20),
    ) {
        let deleted: Vec<_> = created.iter().filter(|(_, is_deleted)| *is_deleted).map(|(acl, _)| acl.clone()).collect();
        let mut acls: Vec<_> = created.into_iter().map(|(acl, _)| acl).collect();
        let creations = acls.iter().cloned().map(SecurityChange::CreateAcl);
        let changes: Vec<_> = creations.chain(deleted.iter().cloned().map(SecurityChange::DeleteAcl)).collect();
        let security = Security::default().with_changes(&changes).unwrap();
        let index = security.acls();

        acls.retain(|acl| !deleted.contains(acl));
        acls.sort();
        acls.dedup();
        prop_assert_eq!((index.len(), index.iter().cloned().collect::<Vec<_>>()), (acls.len(), acls.clone()));

        for query in &queries {
            let Acl { principal, host, operation, resource_type, name, .. } = query;
            let is_allowed = index.allows((principal, *host), *operation, *resource_type, name);
            prop_assert_eq!(is_allowed, model_allows(&acls, query), "{:?}", query);
        }

        // If any name is allowed, so is the name of an ACL, or such a name with an unused character appended.
        let query = &queries[0];
        let mut names = acls.iter().flat_map(|acl| [acl.name.clone(), format!("{}z", acl.name)]).chain(["z".into()]);
        let expected = names.any(|name| name != "*" && model_allows(&acls, &Acl { name, ..query.clone() }));
        prop_assert_eq!(index.allows_any((&query.principal, query.host), query.operation, query.resource_type), expected);
    }
}
