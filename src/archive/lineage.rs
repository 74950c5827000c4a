//! Which cluster descends from which, and which owns whose objects. Markers in the bucket say so, since the clusters
//! never meet. A cluster names its ancestors in its own folder, so deleting that folder ends its claim to their objects.

use crate::{
    Bucket, BucketError, Service,
    format::names::{self, Folder},
    recovery::last_written_ms,
};
use std::collections::BTreeMap;

/// How a cluster has come by the objects of its ancestors. The numbers are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Descent {
    Drill = 0,
    Restore = 1,
    Fork = 2,
}

#[derive(Debug)]
pub(crate) struct Ancestry {
    /// The parent first.
    pub(crate) ancestors: Vec<u64>,
    pub(crate) descent: Descent,
    /// Whether a restore has begun, but not finished.
    pub(crate) is_incomplete: bool,
}

/// Returns the numbers in the names of a folder's markers.
pub(crate) async fn markers<const N: usize>(
    bucket: &Bucket,
    folder: Folder,
    cluster: u64,
) -> Result<Vec<[u64; N]>, BucketError> {
    Ok(bucket.list(&folder.of(cluster)).await?.iter().filter_map(|marker| names::parse_numbers(&marker.name)).collect())
}

impl Ancestry {
    pub(crate) async fn load(bucket: &Bucket, cluster: u64) -> Result<Self, BucketError> {
        // Each marker has the number of its attempt, the ancestor's distance, its id, and the descent.
        let named = markers::<4>(bucket, Folder::Ancestors, cluster).await?;
        let mut finished = markers::<1>(bucket, Folder::Restored, cluster).await?.pop();
        let [last_attempt, _, _, descent] = named.last().copied().unwrap_or([0, 0, 0, Descent::Restore as u64]);
        let descent = [Descent::Drill, Descent::Fork].into_iter().find(|known| *known as u64 == descent);
        let descent = descent.unwrap_or(Descent::Restore);
        let is_incomplete = !named.is_empty() && descent != Descent::Fork && finished.is_none();

        let current = named.iter().filter(|[attempt, ..]| *attempt == last_attempt);
        let mut ancestors: Vec<_> = current.map(|[_, _, id, _]| *id).collect();
        // Release 0.1.3 has left only its reports.
        while let Some([parent]) = finished.filter(|[parent]| !ancestors.contains(parent)) {
            ancestors.push(parent);
            finished = markers(bucket, Folder::Restored, parent).await?.pop();
        }
        Ok(Self { ancestors, descent, is_incomplete })
    }

    /// Records that `cluster` descends from `parents`, which are in order, and from the ancestors of the last one.
    pub(crate) async fn record(
        bucket: &Bucket,
        cluster: u64,
        parents: &[u64],
        descent: Descent,
    ) -> Result<(), BucketError> {
        let Some(oldest) = parents.last() else { return Ok(()) };
        let ancestors = [parents, &Self::load(bucket, *oldest).await?.ancestors].concat();
        let named = markers::<4>(bucket, Folder::Ancestors, cluster).await?;
        let last_attempt = named.last().map_or(0, |[attempt, ..]| *attempt);
        let attempt = last_attempt + u64::from(!named.contains(&[last_attempt, 0, parents[0], descent as u64]));

        for (distance, ancestor) in (0..).zip(ancestors) {
            let numbers = [attempt, distance, ancestor, descent as u64];
            if !named.contains(&numbers) {
                bucket.put_value(Folder::Ancestors.name(cluster, &numbers), &()).await?;
            }
        }
        Ok(())
    }
}

/// Returns the cluster that has taken over a cluster's objects.
pub(crate) async fn successor(bucket: &Bucket, cluster: u64) -> Result<Option<u64>, BucketError> {
    Ok(markers(bucket, Folder::Successor, cluster).await?.first().map(|[successor]| *successor))
}

/// Returns a problem if the objects of this cluster belong to another one.
pub(crate) async fn taken_over(bucket: &Bucket, cluster: u64) -> Result<Option<String>, BucketError> {
    Ok(successor(bucket, cluster).await?.map(|successor| {
        format!(
            "cluster {successor:016x} has taken over this cluster's objects, and may delete them; stop this cluster, and \
             use or restore that one"
        )
    }))
}

/// Returns a cluster and those that it has taken over, unless they have written since, which is a problem.
pub(crate) async fn owned_by(bucket: &Bucket, cluster: u64) -> Result<(Vec<u64>, Option<String>), BucketError> {
    let (mut owned, mut problems, mut next) = (vec![cluster], BTreeMap::new(), 0);
    while let Some(owner) = owned.get(next).copied() {
        next += 1;
        // The last marker for a cluster counts.
        let taken = markers(bucket, Folder::Owned, owner).await?.into_iter().map(|[id, ms]| (id, ms));
        for (source, taken_ms) in BTreeMap::from_iter(taken) {
            if last_written_ms(bucket, source).await? > Some(taken_ms) {
                let problem = format!(
                    "cluster {source:016x} has run since its objects were taken over, so none of them is deleted; stop it, \
                     and run `highwater archive take-over {source:016x}` again"
                );
                problems.insert(source, problem);
            } else if !owned.contains(&source) {
                owned.push(source);
            }
        }
    }
    problems.retain(|source, _| !owned.contains(source));
    Ok((owned, problems.into_values().next()))
}

/// Returns the clusters that have forked from `source`, or were restored from it, apart from drills and this one.
pub(crate) async fn continuations(service: &Service, source: u64) -> Result<Vec<String>, BucketError> {
    let mut found = Vec::new();
    for id in service
        .bucket()
        .clusters()
        .await?
        .into_iter()
        .filter(|id| service.metadata().archive_ids().all(|own| own != *id))
    {
        let Ancestry { ancestors, descent, is_incomplete } = Ancestry::load(service.bucket(), id).await?;
        found.extend(
            (ancestors.contains(&source) && descent != Descent::Drill && !is_incomplete).then(|| format!("{id:016x}")),
        );
    }
    Ok(found)
}
