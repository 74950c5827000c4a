//! Copies the source's ACLs, and from Highwater also its users, tokens, access keys and quotas.
//!
//! **Invariants**
//! - Only an item that one of the two clusters has copied from the other, or that is equal in both, is ever changed or
//!   removed.
//! - A copied allow ACL does not stay without a deny ACL that restricts it at the source.

use super::Mirror;
use crate::{
    COMMAND_TIMEOUT,
    error::{Result, list},
    source::denials::restricts,
    status::Outcome,
};
use highwater_broker::controller::machine::{ChangeSecurity, MirrorEdit};
use highwater_protocol::{
    api::{Binary, MirroredTopic},
    limits,
    types::{
        decode, encode,
        security::{Acl, Effect, PatternType, ResourceType, SecurityChange, SecurityMode},
    },
};
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct Copier {
    /// The version at the source and the version here, after the last complete copy.
    versions: Option<(u64, u64)>,
    conflicts: usize,
    has_source_acls: bool,
}

/// One step towards the source's state of the item with this key.
enum Step {
    Own(Binary, Option<SecurityChange>),
    /// Changes an item that is already a copy.
    Replace(Binary, Option<SecurityChange>),
    Disown(Binary, Option<SecurityChange>),
}

/// A set of steps that fails alone if one of the cluster's limits is reached. Those that restrict access come first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// Removals and replacements, which need no room.
    Revocations,
    DisabledUsers,
    DenyAcls,
    LiftedRestrictions,
    AllowAcls,
    Passwords,
    Tokens,
    AccessKeys,
    Quotas,
}

impl Step {
    fn stage(&self) -> Stage {
        use SecurityChange::{CreateAccessKey, CreateAcl, CreateToken, DeleteAcl, SetCredential, SetDisabled};
        match self {
            Self::Disown(_, Some(DeleteAcl(acl))) if acl.effect == Effect::Deny => Stage::LiftedRestrictions,
            Self::Disown(_, Some(SetDisabled { .. })) => Stage::LiftedRestrictions,
            Self::Disown(..) | Self::Replace(..) | Self::Own(_, None) => Stage::Revocations,
            Self::Own(_, Some(SetDisabled { .. })) => Stage::DisabledUsers,
            Self::Own(_, Some(CreateAcl(acl))) if acl.effect == Effect::Deny => Stage::DenyAcls,
            Self::Own(_, Some(CreateAcl(_))) => Stage::AllowAcls,
            Self::Own(_, Some(SetCredential { .. })) => Stage::Passwords,
            Self::Own(_, Some(CreateToken(_))) => Stage::Tokens,
            Self::Own(_, Some(CreateAccessKey(_))) => Stage::AccessKeys,
            Self::Own(_, Some(_)) => Stage::Quotas,
        }
    }
}

impl Copier {
    pub(crate) async fn copy(&mut self, mirror: &Mirror<'_>) -> Result<Outcome> {
        if mirror.link.config.skips_security {
            return Ok(Outcome::default());
        }
        let own_version = || mirror.node.metadata().security.version();
        let known = self.versions.filter(|(_, own)| *own == own_version()).map(|(source, _)| source);
        let mut security = mirror.source.security(mirror.name, known).await?;

        if let Some(changes) = security.changes {
            self.versions = None;
            let mut steps = self.plan(mirror, changes, security.copied);
            // The steps may take several commands, of which a later one can fail.
            steps.sort_by_key(|step| step.stage() != Stage::DenyAcls);
            if let Err(error) = apply_all(mirror, &steps).await {
                // The next round takes the steps that are left.
                apply_in_stages(mirror, keep_widened_acls(steps)).await?;
                return Err(error);
            }
            self.versions = Some((security.version, own_version()));
        }
        if self.conflicts > 0 {
            security.notes.push(format!(
                "{} passwords, keys or quotas differ from the source's, and stay as they are here",
                self.conflicts
            ));
        }
        security.notes.extend(self.unenforced_note(mirror));
        Ok(Outcome { problems: Vec::new(), notes: security.notes })
    }

    /// The security mode is not copied, so the copies of protected topics can be open to everyone.
    fn unenforced_note(&self, mirror: &Mirror<'_>) -> Option<String> {
        (self.has_source_acls && mirror.node.metadata().security.mode() != SecurityMode::Enforce).then(|| {
            "the source has ACLs, but this cluster enforces none, so any client can read the copies; run `highwater \
             security enforce`"
                .into()
        })
    }

    fn plan(&mut self, mirror: &Mirror<'_>, at_source: Vec<SecurityChange>, copied: Vec<Binary>) -> Vec<Step> {
        let with_key = |change: SecurityChange| Some((Binary(encode(&change.removal()?).into()), change));
        let metadata = mirror.node.metadata();
        let here: BTreeMap<_, _> = metadata.security.export().into_iter().filter_map(with_key).collect();
        let mut owned = metadata.mirrors.links.get(mirror.name).map(|link| link.security.clone()).unwrap_or_default();
        // What the new primary has revoked since a failover must not survive in the old one.
        owned.extend(copied.into_iter().filter(|key| here.contains_key(key)));

        let mut steps = Vec::new();
        self.conflicts = 0;
        self.has_source_acls = at_source.iter().any(|change| matches!(change, SecurityChange::CreateAcl(_)));
        for (key, change) in at_source.into_iter().filter_map(with_key) {
            match (here.get(&key), owned.remove(&key).is_some()) {
                (Some(own), true) if *own == change => {}
                (Some(own), false) if *own == change => steps.push(Step::Own(key, None)),
                (Some(_), false) => self.conflicts += 1,
                // The source has revoked it and used its id again. Unlike a password, it cannot be overwritten.
                (Some(own @ (SecurityChange::CreateAccessKey(_) | SecurityChange::CreateToken(_))), true) => {
                    steps.extend([Step::Replace(key.clone(), own.removal()), Step::Own(key, Some(change))]);
                }
                (Some(_), true) => steps.push(Step::Replace(key, Some(change))),
                (None, _) => steps.push(Step::Own(key, Some(change))),
            }
        }

        // Removals come last, so that whatever replaces an item exists before it is gone.
        for key in owned {
            let removal = here.contains_key(&key).then(|| decode(&key.0).ok()).flatten();
            steps.push(Step::Disown(key, removal));
        }
        steps
    }
}

/// Reads the source's users and ACLs, and returns the notes on them. Adds a blocker if this cluster has no room for them.
pub(crate) async fn check(mirror: &Mirror<'_>, blockers: &mut Vec<String>) -> Result<Vec<String>> {
    if mirror.link.config.skips_security {
        return Ok(Vec::new());
    }
    let mut at_source = mirror.source.security(mirror.name, None).await?;
    let mut copier = Copier::default();
    let mut steps = at_source.changes.map(|changes| copier.plan(mirror, changes, at_source.copied)).unwrap_or_default();
    at_source.notes.extend(copier.unenforced_note(mirror));
    steps.sort_by_key(Step::stage);

    let mut security = mirror.node.metadata().security.clone();
    let mut additions = Vec::new();
    for step in steps {
        match step {
            Step::Own(_, change) | Step::Replace(_, change) => additions.extend(change),
            Step::Disown(_, removal) => security = security.with_changes(removal.as_slice()).unwrap_or(security),
        }
    }
    let added =
        additions.chunks(limits::SECURITY_CHANGES_MAX).try_fold(security, |before, some| before.with_changes(some));
    blockers.extend(
        added.err().map(|error| format!("the users and ACLs cannot be copied: {error}; --no-security leaves them out")),
    );
    Ok(at_source.notes)
}

/// Leaves out the removal of each allow ACL that a new one includes: it is no revocation, and the new one may not fit.
fn keep_widened_acls(mut steps: Vec<Step>) -> Vec<Step> {
    let mut added = BTreeMap::<_, Vec<Acl>>::new();
    for step in steps.iter().filter(|step| step.stage() == Stage::AllowAcls) {
        if let Step::Own(_, Some(SecurityChange::CreateAcl(acl))) = step {
            added.entry((acl.principal.clone(), acl.resource_type, acl.name.clone())).or_default().push(acl.clone());
        }
    }

    steps.retain(|step| {
        let Step::Disown(_, Some(SecurityChange::DeleteAcl(old))) = step else { return true };
        let names = (0..=old.name.len()).filter_map(|end| old.name.get(..end)).chain([Acl::WILDCARD]);
        let candidates = names.filter_map(|name| added.get(&(old.principal.clone(), old.resource_type, name.into())));
        !candidates.flatten().any(|new| includes(new, old))
    });
    steps
}

/// Compares two ACLs of the same principal and type of resource.
fn includes(wide: &Acl, narrow: &Acl) -> bool {
    let is_wildcard = |acl: &Acl| acl.pattern_type == PatternType::Literal && acl.name == Acl::WILDCARD;
    let has_wider_pattern = match wide.pattern_type {
        PatternType::Literal => is_wildcard(wide) || narrow.pattern_type == PatternType::Literal,
        _ => !is_wildcard(narrow),
    };
    has_wider_pattern
        && wide.effect == narrow.effect
        && wide.covers(&narrow.name)
        && wide.applies_to(narrow.operation, narrow.host)
}

/// Continues after a stage that fails, but adds no grant while a restriction is missing. Returns the first error.
async fn apply_in_stages(mirror: &Mirror<'_>, mut steps: Vec<Step>) -> Result<()> {
    steps.sort_by_key(Step::stage);
    let (restrictions, grants) = steps.split_at(steps.partition_point(|step| step.stage() <= Stage::DenyAcls));
    for steps in [restrictions, grants] {
        let mut result = Ok(());
        for stage in steps.chunk_by(|step, next| step.stage() == next.stage()) {
            result = result.and(apply_all(mirror, stage).await);
        }
        if result.as_ref().is_err_and(|error| !error.is_transient()) {
            apply_all(mirror, &revoke_unrestricted(mirror, restrictions)).await?;
        }
        result?;
    }
    Ok(())
}

/// Returns the steps that remove the copied allow ACLs whose deny ACLs among `steps` have not found room.
fn revoke_unrestricted(mirror: &Mirror<'_>, steps: &[Step]) -> Vec<Step> {
    let metadata = mirror.node.metadata();
    let Some(link) = metadata.mirrors.links.get(mirror.name) else { return Vec::new() };
    let missing = steps.iter().filter_map(|step| match step {
        Step::Own(key, Some(SecurityChange::CreateAcl(acl))) if !link.security.contains(key) => Some(acl),
        _ => None,
    });
    let missing: Vec<_> = missing.collect();

    let revoke = |key: &Binary| match decode(&key.0) {
        Ok(SecurityChange::DeleteAcl(acl)) if missing.iter().any(|denial| restricts(denial, &acl)) => {
            Some(Step::Disown(key.clone(), Some(SecurityChange::DeleteAcl(acl))))
        }
        _ => None,
    };
    link.security.iter().filter_map(revoke).collect()
}

async fn apply_all(mirror: &Mirror<'_>, steps: &[Step]) -> Result<()> {
    for steps in steps.chunks(limits::SECURITY_CHANGES_MAX) {
        apply(mirror, steps).await?;
    }
    Ok(())
}

async fn apply(mirror: &Mirror<'_>, steps: &[Step]) -> Result<()> {
    let (mut changes, mut added, mut removed) = (Vec::new(), Vec::new(), Vec::new());
    let mut security = mirror.node.metadata().security.clone();
    let seed = mirror.node.service.broker.seed_for(&security);
    for step in steps {
        match step {
            Step::Own(key, change) | Step::Replace(key, change) => {
                added.push(key.clone());
                changes.extend(change.clone());
            }
            Step::Disown(key, removal) => {
                removed.push(key.clone());
                // An earlier removal may have taken the item with it, as a user's does with their tokens.
                let after =
                    removal.as_ref().and_then(|removal| security.with_changes(std::slice::from_ref(removal)).ok());
                changes.extend(removal.clone().filter(|_| after.is_some()));
                security = after.unwrap_or(security);
            }
        }
    }

    let level = changes.iter().map(SecurityChange::feature_level).max().unwrap_or(0);
    mirror.node.service.controller.ensure_feature_level(level, COMMAND_TIMEOUT).await?;
    mirror.node.edit(mirror.name, MirrorEdit::FollowSecurity(ChangeSecurity { changes, seed }, added, removed)).await
}

/// Returns a note on the deny ACLs that a mirror has copied for these topics.
pub(crate) fn denials_note(mirror: &Mirror<'_>, topics: &[MirroredTopic]) -> Option<String> {
    let copied = mirror.node.metadata().mirrors.links.get(mirror.name)?.security.clone();
    let denials = copied.iter().filter_map(|key| match decode(&key.0) {
        Ok(SecurityChange::DeleteAcl(acl))
            if acl.effect == Effect::Deny && acl.resource_type == ResourceType::Topic =>
        {
            Some(acl)
        }
        _ => None,
    });
    let denials = list(denials.filter(|acl| topics.iter().any(|topic| acl.covers(&topic.name))));
    let advice = "remove those that were only to stop the source's clients with `highwater acl remove`";
    (!denials.is_empty()).then(|| format!("these deny ACLs have been copied, and apply here too; {advice}: {denials}"))
}
