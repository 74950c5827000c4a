//! Detection of a peer whose data directory is an older copy, which may have lost votes and acknowledged entries.
//!
//! A start is one opening of a data directory; starts are numbered. A boot id is the random id of the process that made
//! a start. HELLO is the first message on a connection, in which a node reports its last starts.

use crate::{BootId, DirectoryId};
use std::collections::BTreeMap;

/// Boot ids of a data directory's last starts, by the number of the start. Starts that failed before any HELLO may be
/// missing.
pub type Boots = BTreeMap<u64, BootId>;

/// Maximum number of starts in [`Boots`], which must fit into a HELLO.
pub const BOOTS_MAX: usize = 64;

/// A start of a node: its boot id, the id of its data directory, and the number of the start.
type NodeStart = (BootId, DirectoryId, u64);

/// Checks whether a peer's directory lacks `known`, the newest start that this node has seen of that peer. Restarts
/// raise the start number of an older copy too, so a higher number is trusted only if `boots` contains the known start
/// or does not reach back to it.
pub(super) fn is_stale_data_dir(known: NodeStart, (boot, directory, start): NodeStart, boots: &Boots) -> bool {
    let (known_boot, known_directory, known_start) = known;
    let has_forked = boots.range(..=known_start).next_back().is_some_and(|(_, boot_then)| *boot_then != known_boot);
    directory == known_directory && (start < known_start || (start == known_start && boot != known_boot) || has_forked)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_running_on_stale_copy_of_its_data_directory_is_detected_even_after_restarts() {
        let is_rejected = |directory, boots: &[(u64, u64)]| {
            let boots: Boots = boots.iter().map(|&(start, boot)| (start, BootId(boot))).collect();
            is_stale_data_dir((BootId(50), DirectoryId(7), 5), (BootId(70), DirectoryId(directory), 7), &boots)
        };
        assert!(!is_rejected(7, &[(4, 40), (5, 50), (7, 70)]));
        assert!(is_rejected(7, &[(4, 40), (5, 51), (7, 70)]));
        assert!(is_rejected(7, &[(4, 40), (7, 70)]), "the copy's fifth start failed early");
        assert!(!is_rejected(8, &[(5, 51), (7, 70)]), "a different directory is not a copy");
        assert!(!is_rejected(7, &[(6, 60), (7, 70)]), "the known start is too old to compare");
        assert!(!is_rejected(7, &[]), "the peer sent no boot ids");
    }
}
