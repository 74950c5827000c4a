//! The rule for every deletion from the bucket: only retention, compaction and a user's request remove the last intact
//! copy of a record. No I/O. [`Bucket::delete`](crate::Bucket::delete) takes a [`Permit`], and only this module makes one.

use crate::format::names;

/// The right to delete one object.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Permit(String);

impl Permit {
    pub(crate) fn name(&self) -> &str {
        &self.0
    }
}

/// What a sweep has found out about an object that its own cluster does not list.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Facts {
    pub(crate) contents: Contents,
    /// Whether a cluster that descends from this one lists the object.
    pub(crate) is_used_elsewhere: bool,
    /// Whether a sweep has marked it at least `delete_delay_ms` ago, so that its readers have finished.
    pub(crate) is_due: bool,
    /// Whether the newest manifests do without it.
    pub(crate) is_saved: bool,
}

/// What has become of an object's contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contents {
    /// Retention or a user has removed them.
    Removed,
    /// They, or what compaction has left of them, are intact in other objects or on the disks.
    Copied,
    /// The object may be their last copy.
    Unique,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Keep,
    Mark,
    Delete(Permit),
}

/// Decides on an object. `owned` are the cluster's archive id and those that it has taken over.
pub(crate) fn judge(name: &str, owned: &[u64], facts: Facts) -> Verdict {
    let cluster = name.split('/').next().and_then(names::parse_hex);
    assert!(cluster.is_some_and(|cluster| owned.contains(&cluster)), "{name} belongs to another cluster");
    assert!(matches!(name.split('/').nth(1), Some("topics" | "manifests" | "packs")), "{name} is a marker");

    let Facts { contents, is_used_elsewhere, is_due, is_saved } = facts;
    match contents {
        Contents::Unique => Verdict::Keep,
        _ if is_used_elsewhere => Verdict::Keep,
        Contents::Removed | Contents::Copied if is_due && is_saved => Verdict::Delete(Permit(name.into())),
        Contents::Removed | Contents::Copied => Verdict::Mark,
    }
}

/// Returns the folder of a test object outside all clusters, and the right to delete that object.
pub(crate) fn probe(random: u64) -> (String, Permit) {
    let folder = format!("doctor/{random:016x}");
    let permit = Permit(format!("{folder}/probe"));
    (folder, permit)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "0000000000000001/packs/1";
    const UNUSED: Facts = Facts { contents: Contents::Copied, is_used_elsewhere: false, is_due: true, is_saved: true };

    #[test]
    fn each_fact_alone_prevents_a_deletion() {
        assert_eq!(judge(NAME, &[1], UNUSED), Verdict::Delete(Permit(NAME.into())));
        assert_eq!(judge(NAME, &[1], Facts { contents: Contents::Unique, ..UNUSED }), Verdict::Keep);
        assert_eq!(judge(NAME, &[1], Facts { is_used_elsewhere: true, ..UNUSED }), Verdict::Keep);
        assert_eq!(judge(NAME, &[1], Facts { is_due: false, ..UNUSED }), Verdict::Mark);
        assert_eq!(judge(NAME, &[1], Facts { is_saved: false, ..UNUSED }), Verdict::Mark);
    }

    #[test]
    #[should_panic = "belongs to another cluster"]
    fn object_of_another_cluster_is_never_judged() {
        judge(NAME, &[2], UNUSED);
    }
}
