//! The names of objects. Each begins with the id of the cluster that has written it.

use highwater_broker::partition::machine::archive::ObjectId;
use highwater_protocol::types::{TopicId, TopicPartition};

/// The folders below a cluster's id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Folder {
    /// Objects with the records of one partition.
    Topics,
    Manifests,
    Packs,
    /// A marker from each node that uses the bucket.
    Nodes,
    /// A marker for each cluster whose objects this one may use.
    Ancestors,
    /// The report of the restore from each other cluster.
    Restored,
    /// A marker from each partition that lacks records of a former id after a fork.
    Diverged,
    /// A marker for each cluster whose objects this one has taken over.
    Owned,
    /// A marker from the cluster that has taken over this one's objects.
    Successor,
}

impl Folder {
    pub(crate) fn of(self, cluster: u64) -> String {
        let folder = match self {
            Self::Topics => "topics",
            Self::Manifests => "manifests",
            Self::Packs => "packs",
            Self::Nodes => "nodes",
            Self::Ancestors => "ancestors",
            Self::Restored => "restored",
            Self::Diverged => "diverged",
            Self::Owned => "owned",
            Self::Successor => "successor",
        };
        format!("{cluster:016x}/{folder}")
    }

    /// Returns the name of an object in this folder that consists of numbers.
    pub(crate) fn name(self, cluster: u64, numbers: &[u64]) -> String {
        let numbers: Vec<_> = numbers.iter().map(|number| format!("{number:016x}")).collect();
        format!("{}/{}", self.of(cluster), numbers.join("-"))
    }
}

/// Returns the numbers of a name that [`Folder::name`] has made.
pub(crate) fn parse_numbers<const N: usize>(name: &str) -> Option<[u64; N]> {
    let numbers = name.rsplit('/').next()?.split('-').map(parse_hex);
    numbers.collect::<Option<Vec<_>>>()?.try_into().ok()
}

pub(crate) fn parse_hex(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16)
}

pub(crate) fn partition_folder(cluster: u64, TopicPartition { topic, partition }: TopicPartition) -> String {
    format!("{}/{topic}/{partition}", Folder::Topics.of(cluster))
}

pub(crate) fn object(partition: TopicPartition, ObjectId { first, end, cluster, term, attempt }: ObjectId) -> String {
    format!("{}/{first:020}-{end:020}-{term}-{attempt:016x}", partition_folder(cluster, partition))
}

/// Parses a name that [`object`] has made, and no other.
pub(crate) fn parse_object(name: &str) -> Option<(TopicPartition, ObjectId)> {
    let [cluster, _, topic, partition, file] = name.split('/').collect::<Vec<_>>()[..] else { return None };
    let [first, end, term, attempt] = file.split('-').collect::<Vec<_>>()[..] else { return None };

    let topic = TopicId(u128::from_str_radix(&topic.replace('-', ""), 16).ok()?.to_be_bytes());
    let partition = TopicPartition { topic, partition: partition.parse().ok()? };
    let id = ObjectId {
        first: first.parse().ok()?,
        end: end.parse().ok()?,
        cluster: parse_hex(cluster)?,
        term: term.parse().ok()?,
        attempt: parse_hex(attempt)?,
    };
    (object(partition, id) == name).then_some((partition, id))
}
