//! Lineages: the recent starts (number and boot id) of data directories, passed on in HELLO to keep two histories of a
//! cluster apart.
//!
//! An older copy of a directory can form a majority with nodes that never saw its later start. That majority may reuse
//! terms, so Raft mistakes its entries for those of the original history. The two sides can be told apart by the starts
//! that they know of that directory.
//!
//! **Invariants**
//! - Two nodes that know conflicting starts of a directory reject each other, also after that directory is gone.
//! - A rejected HELLO changes nothing.
//!
//! A start is one opening of a data directory, and its boot id is the random id of the process that opened it. HELLO is
//! the first message on a connection.

use super::{Boots, hello::CloseReason};
use crate::{DirectoryId, NodeId};
use serde::{Deserialize, Serialize};

/// Maximum number of directories in [`Lineages`], and (`BOOTS_PER_DIRECTORY_MAX`) of starts for each directory, so that
/// all fit into a HELLO.
const DIRECTORIES_MAX: usize = 12;
const BOOTS_PER_DIRECTORY_MAX: usize = 8;
/// Maximum size in bytes of encoded [`Lineages`]: each number takes up to nine bytes.
pub(super) const ENCODED_BYTES_MAX: usize = 1 + DIRECTORIES_MAX * (20 + BOOTS_PER_DIRECTORY_MAX * 18);

/// A node, its data directory, and that directory's last starts.
pub(super) type Lineage = (NodeId, DirectoryId, Boots);

/// The last starts of other nodes' data directories, seen directly or reported by peers. The directory whose new start
/// this node saw most recently comes first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Lineages(Vec<Lineage>);

impl Lineages {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Checks the lineage of a `peer`, and the lineages that the peer passed on (`reported`), against the known ones
    /// and this node's `own`. Stores the new lineages if none conflicts.
    pub(super) fn check_and_store(
        &mut self,
        own: Option<&Lineage>,
        peer: &Lineage,
        reported: &Self,
    ) -> Result<(), CloseReason> {
        if let Some(known) = self.0.iter().find_map(|known| find_conflict(known, peer)) {
            return Err(CloseReason::OlderCopy { node: peer.0, known_start: known });
        }
        for reported in &reported.0 {
            if own.is_some_and(|own| find_conflict(own, reported).is_some()) {
                return Err(CloseReason::DivergedCopy { node: reported.0 });
            }
            if self.0.iter().any(|known| find_conflict(known, reported).is_some()) {
                return Err(CloseReason::DivergedHistories { node: reported.0 });
            }
        }

        if let Some(position) = self.merge(peer) {
            self.0[..=position].rotate_right(1);
        }
        for reported in reported.0.iter().filter(|reported| own.is_none_or(|own| !is_same_directory(own, reported))) {
            self.merge(reported);
        }
        self.0.truncate(DIRECTORIES_MAX);
        Ok(())
    }

    /// Stores a lineage and returns its position in the list, if it has a later start than the known lineage of its
    /// directory.
    fn merge(&mut self, new: &Lineage) -> Option<usize> {
        let last_start = new.2.keys().next_back()?;
        let position = self.0.iter().position(|known| is_same_directory(known, new)).unwrap_or_else(|| {
            self.0.push((new.0, new.1, Boots::new()));
            self.0.len() - 1
        });
        let known = &mut self.0[position].2;
        if known.keys().next_back() >= Some(last_start) {
            return None;
        }
        *known = new.2.iter().rev().take(BOOTS_PER_DIRECTORY_MAX).map(|(start, boot)| (*start, *boot)).collect();
        Some(position)
    }
}

fn is_same_directory(one: &Lineage, other: &Lineage) -> bool {
    (one.0, one.1) == (other.0, other.1)
}

/// Detects diverged lineages of one directory. Takes the lower of their two last start numbers, and returns that number
/// if both lineages reach back to it but disagree about that start.
fn find_conflict(one: &Lineage, other: &Lineage) -> Option<u64> {
    let start = *one.2.keys().next_back()?.min(other.2.keys().next_back()?);
    let differ = one.2.range(..=start).next_back()? != other.2.range(..=start).next_back()?;
    (is_same_directory(one, other) && differ).then_some(start)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BootId;

    /// Makes a lineage of `node` from boot ids; each boot id divided by ten gives the number of its start.
    fn lineage(node: u32, boots: &[u64]) -> Lineage {
        (NodeId(node), DirectoryId(node.into()), boots.iter().map(|boot| (boot / 10, BootId(*boot))).collect())
    }

    #[test]
    fn peers_reject_each_other_if_they_disagree_on_restart_history_of_a_third_node() {
        let cases: [(&[u64], bool); 7] = [
            (&[10], false),
            (&[10, 20], false),
            (&[20, 30], false),
            (&[30, 40], false),
            (&[10, 21], true),
            (&[10, 21, 31], true),
            (&[10, 31], true),
        ];

        for (boots, is_rejected) in cases {
            let both = [Lineages(vec![lineage(2, &[10, 20])]), Lineages(vec![lineage(2, boots)])];
            for (before, reported) in [(&both[0], &both[1]), (&both[1], &both[0])] {
                let mut known = before.clone();
                let rejection = known.check_and_store(None, &lineage(3, &[10]), reported).err();
                assert_eq!(
                    rejection,
                    is_rejected.then_some(CloseReason::DivergedHistories { node: NodeId(2) }),
                    "{boots:?}"
                );
                assert_eq!(known == *before, is_rejected);
            }
        }
    }

    #[test]
    fn node_is_rejected_if_its_restart_history_differs_from_what_a_peer_recorded() {
        let mut known = Lineages::default();
        let copy = lineage(2, &[10, 21]);
        let reported = Lineages(vec![lineage(2, &[10, 20])]);
        assert_eq!(
            known.check_and_store(Some(&copy), &lineage(1, &[10]), &reported),
            Err(CloseReason::DivergedCopy { node: NodeId(2) })
        );
        known.check_and_store(None, &lineage(1, &[10]), &reported).unwrap();
        known.check_and_store(None, &lineage(4, &[10]), &Lineages(vec![lineage(2, &[10])])).unwrap();
        assert_eq!(
            known.check_and_store(None, &copy, &Lineages::default()),
            Err(CloseReason::OlderCopy { node: NodeId(2), known_start: 2 })
        );
    }

    #[test]
    fn node_restart_history_has_a_stable_encoding_of_bounded_size() {
        assert_eq!(rmp_serde::to_vec(&Lineages(vec![lineage(2, &[10])])).unwrap(), [0x91, 0x93, 2, 2, 0x81, 1, 10]);

        let boots: Vec<_> = (0..64).map(|back| u64::MAX - 10 * back).collect();
        let mut known = Lineages::default();
        for node in 1..=40 {
            known.check_and_store(None, &lineage(node, &boots), &Lineages::default()).unwrap();
        }
        assert_eq!(known.0[0], lineage(40, &boots[..BOOTS_PER_DIRECTORY_MAX]));
        assert!(rmp_serde::to_vec(&known).unwrap().len() <= ENCODED_BYTES_MAX);
    }
}
