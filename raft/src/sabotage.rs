//! Planted bugs, one switch each, which show that checks of test histories detect them. The list covers this crate and the broker. Without
//! the feature `sabotage` every switch is off at compile time, and so is the code behind it.

macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident = $name:literal,)*) => {
        /// A bug that can be planted.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Bug {
            $($(#[$doc])* $bug,)*
        }

        impl Bug {
            /// All bugs.
            pub const ALL: &[Bug] = &[$(Bug::$bug,)*];

            /// Returns the bug's name on the command line.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Bug::$bug => $name,)*
                }
            }
        }
    };
}

bugs! {
    /// An append is reported flushed before it is.
    AckBeforeSync = "ack-before-fsync",
    /// A vote is given before it is on disk.
    VoteNotSynced = "vote-not-synced",
    /// A leader resumes its term after a restart.
    LeaderRestore = "leader-restore",
    /// A batch's offset is what the leader guessed when it proposed it.
    OffsetsAtPropose = "offsets-at-propose",
    /// Apply accepts proposals whatever their number within the term. The proposal queue also keeps proposing after a refusal, since its
    /// usual pause would hide the bug.
    Unfenced = "unfenced-proposal",
    /// A partition forgets its producers' sequence numbers at each new term.
    ProducersDropped = "producers-dropped",
    /// A waiter is parked without checking whether its watermark is already reached.
    ParkBlind = "park-without-compare",
    /// A leader serves records that it has proposed but that are not committed.
    ReadAboveMark = "read-above-watermark",
    /// A leader answers without confirming its leadership.
    StaleLeader = "stale-leader",
    /// Checksums of data on disk are not verified.
    CrcIgnored = "crc-ignored",
    /// A node with an empty disk keeps the replica ids that it had.
    WipedKeepsId = "wiped-keeps-id",
    /// A restart checkpoint is written before the entries that it covers are durable.
    CheckpointAhead = "checkpoint-ahead",
    /// A write-ahead log file is recycled before its live data is stored elsewhere.
    RecycledEarly = "recycled-early",
    /// Commits and reports of group members are accepted from any generation.
    GenerationUnchecked = "generation-unchecked",
    /// Deliveries to a subscription are not charged to its credit.
    CreditOvershot = "credit-overshot",
    /// Retention goes by the node's wall clock, whatever the other nodes' clocks say.
    ClockBelieved = "clock-believed",
    /// Peers accept a node whose disk was replaced by an older copy.
    OldDiskVotes = "old-disk-votes",
    /// A lack of file descriptors counts as a failed disk.
    NoFilesFatal = "no-files-fatal",
    /// A producer sets no timer for a batch whose linger ends between two clock readings.
    LingerForgotten = "linger-forgotten",
    /// A consumer gives up a fetch whose answer is still arriving.
    FetchCutShort = "fetch-cut-short",
    /// A consumer discards deliveries that begin before its fetch position.
    OverlapDropped = "overlap-dropped",
    /// A leader that is cut off from its peers keeps acting as leader, and clients stay with it.
    CutLeaderKept = "cut-leader-kept",
    /// A client that was refused once avoids a new leader for seconds.
    FencedTooLong = "fenced-too-long",
    /// A consumer with little buffer space fetches from the first node only.
    FirstNodeOnly = "first-node-only",
    /// A replica whose restart back-off ends while another one is being opened is forgotten.
    PauseForgotten = "pause-forgotten",
    /// Calls whose answers were sent over a lost connection wait until their deadline.
    AnswersIntoNothing = "answers-into-nothing",
    /// A leader that is itself delayed concludes that its followers are silent.
    LateLeaderGivesUp = "late-leader-gives-up",
    /// Replication stays in back-off after a suspicion that began and ended unnoticed.
    SuspicionUnseen = "suspicion-unseen",
    /// Leases of an ordered queue are not written to the log, so they are lost with the leader.
    LeasesNotLogged = "leases-not-logged",
    /// A worker's request to settle a job is answered when it is proposed, before it is committed.
    SettleNotAwaited = "settle-not-awaited",
    /// A job that its worker releases with an explicit delay is not charged an attempt.
    AttemptNotCounted = "attempt-not-counted",
    /// A record counts as dead-lettered though its copy failed.
    BuriedWithoutCopy = "buried-without-copy",
    /// Dead letters are appended without a sequence.
    BurialNotIdempotent = "burial-not-idempotent",
    /// Scheduled records are appended without a sequence.
    ReleaseNotIdempotent = "release-not-idempotent",
    /// A job that is handed out takes none of its worker's credit.
    JobsTakeNoCredit = "jobs-take-no-credit",
}

#[cfg(feature = "sabotage")]
mod switches {
    use super::Bug;
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    static PLANTED: AtomicU64 = AtomicU64::new(0);

    /// Removes a planted bug.
    pub fn remove(bug: Bug) {
        PLANTED.fetch_and(!(1 << bug as u32), Relaxed);
    }

    /// Plants a bug in the whole process.
    pub fn plant(bug: Bug) {
        PLANTED.fetch_or(1 << bug as u32, Relaxed);
    }

    /// Whether a bug is planted.
    #[inline]
    pub fn on(bug: Bug) -> bool {
        PLANTED.load(Relaxed) & (1 << bug as u32) != 0
    }
}
#[cfg(feature = "sabotage")]
pub use switches::{on, plant, remove};

/// Whether a bug is planted.
#[cfg(not(feature = "sabotage"))]
#[inline(always)]
pub const fn on(_: Bug) -> bool {
    false
}
