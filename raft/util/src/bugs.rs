//! Bugs that a test can inject, one at a time, to show that the history checker detects them. Without the feature
//! `injected-bugs`, [`Bug::is_injected`] is constantly false and the compiler removes the code that it guards.

#[cfg(feature = "injected-bugs")]
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

macro_rules! bugs {
    ($(#[$attribute:meta])* pub enum $enum:ident { $($(#[$doc:meta])* $bug:ident = $name:literal,)* }) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $enum {
            $($(#[$doc])* $bug,)*
        }

        impl $enum {
            /// All bugs of this type.
            pub const ALL: &[Self] = &[$(Self::$bug,)*];

            /// Returns the bug's name on the command line.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$bug => $name,)*
                }
            }
        }

        #[cfg(feature = "injected-bugs")]
        impl $enum {
            fn flag(self) -> &'static AtomicBool {
                static FLAGS: [AtomicBool; $enum::ALL.len()] = [const { AtomicBool::new(false) }; $enum::ALL.len()];
                &FLAGS[self as usize]
            }

            /// Enables or disables the bug for the whole process.
            pub fn set_injected(self, injected: bool) {
                self.flag().store(injected, Relaxed);
            }

            /// Whether the bug is enabled.
            #[inline]
            pub fn is_injected(self) -> bool {
                self.flag().load(Relaxed)
            }
        }

        #[cfg(not(feature = "injected-bugs"))]
        impl $enum {
            /// Whether the bug is enabled: never, in this build.
            #[inline(always)]
            pub const fn is_injected(self) -> bool {
                false
            }
        }
    };
}

bugs! {
    /// A bug that can be injected. This enum is released, so it gets no new variants.
    pub enum Bug {
        /// An append is reported as flushed before it has been synced to disk.
        AckBeforeSync = "ack-before-fsync",
        /// A vote is granted before it is on disk.
        VoteNotSynced = "vote-not-synced",
        /// A restarted leader keeps leading in its old term, without a new election.
        LeaderRestore = "leader-restore",
        /// A batch gets the offset that the leader guessed at the proposal, instead of one assigned when the batch is
        /// applied.
        OffsetsAtPropose = "offsets-at-propose",
        /// Apply accepts proposals without checking that their numbers within the term are consecutive. The proposal
        /// queue also keeps proposing after Raft rejected a proposal, since its usual backoff would hide the bug.
        Unfenced = "unfenced-proposal",
        /// A partition forgets its producers' sequence numbers at each new term.
        ProducersDropped = "producers-dropped",
        /// A fetch starts to wait for records without checking whether the offset or byte count that it waits for is
        /// already reached.
        ParkBlind = "park-without-compare",
        /// A leader serves records that it has proposed but that are not committed.
        ReadAboveMark = "read-above-watermark",
        /// A leader serves requests without confirming with a quorum that it still leads.
        StaleLeader = "stale-leader",
        /// Checksums of data on disk are not verified.
        CrcIgnored = "crc-ignored",
        /// A node with an empty disk keeps the replica ids that it had.
        WipedKeepsId = "wiped-keeps-id",
        /// The checkpoint from which a state machine restarts is written before the entries that it covers are durable.
        CheckpointAhead = "checkpoint-ahead",
        /// A write-ahead log file is recycled before its live data is stored elsewhere.
        RecycledEarly = "recycled-early",
        /// Offset commits and reports of a consumer group's members are accepted whatever group generation they carry.
        GenerationUnchecked = "generation-unchecked",
        /// Deliveries to a subscription are not charged to its credit (the records and bytes that the consumer has
        /// allowed the broker to send).
        CreditOvershot = "credit-overshot",
        /// Retention trusts the node's wall clock, even if the other nodes' clocks disagree.
        ClockBelieved = "clock-believed",
        /// Peers accept a node whose disk was replaced by an older copy of that disk.
        OldDiskVotes = "old-disk-votes",
        /// A lack of file descriptors counts as a failed disk.
        NoFilesFatal = "no-files-fatal",
        /// A producer sets no timer for a batch whose linger ends between two clock readings.
        LingerForgotten = "linger-forgotten",
        /// A consumer abandons a fetch whose response is still arriving.
        FetchCutShort = "fetch-cut-short",
        /// A consumer discards deliveries that begin before its fetch position.
        OverlapDropped = "overlap-dropped",
        /// A leader that is cut off from its peers keeps acting as leader, and clients keep sending to that leader.
        CutLeaderKept = "cut-leader-kept",
        /// A client that a leader rejected once avoids the partition for seconds, even if it has a new leader.
        FencedTooLong = "fenced-too-long",
        /// A consumer with little buffer space always fetches from the first node, instead of from each node in turn.
        FirstNodeOnly = "first-node-only",
        /// A failed replica is not restarted on time if its back-off ends while another replica is being opened.
        PauseForgotten = "pause-forgotten",
        /// Calls whose responses were sent over a lost connection wait until their deadline.
        AnswersIntoNothing = "answers-into-nothing",
        /// A leader whose own task runs late concludes that its followers have stopped responding.
        LateLeaderGivesUp = "late-leader-gives-up",
        /// Replication to a peer stays in back-off if the failure detector suspected the peer and cleared it again
        /// between two checks.
        SuspicionUnseen = "suspicion-unseen",
        /// Leases (which worker holds which job) of an ordered queue are not written to the log, so they are lost with
        /// the leader.
        LeasesNotLogged = "leases-not-logged",
        /// A worker's request to settle (accept, reject or release) a job is confirmed when it is proposed, before it
        /// is committed.
        SettleNotAwaited = "settle-not-awaited",
        /// A job that its worker releases with an explicit delay does not have that delivery attempt counted.
        AttemptNotCounted = "attempt-not-counted",
        /// A record counts as dead-lettered although copying it to the dead-letter topic failed.
        BuriedWithoutCopy = "buried-without-copy",
        /// Dead letters are appended without a producer sequence number, so a retry duplicates them.
        BurialNotIdempotent = "burial-not-idempotent",
        /// Scheduled records that fall due are appended to their topic without a producer sequence number, so a retry
        /// duplicates them.
        ReleaseNotIdempotent = "release-not-idempotent",
        /// A job that is delivered to a worker is not charged to the worker's credit (the amount of work that it has
        /// requested).
        JobsTakeNoCredit = "jobs-take-no-credit",
        /// A new leader does not mark the records that its predecessor may have delivered as redeliveries.
        RepeatUnmarked = "repeat-unmarked",
        /// A leader does not write its leases to the log before a planned transfer of leadership.
        HandOverSkipped = "hand-over-skipped",
        /// Every record of a lost worker is charged a failed attempt.
        LostWorkerCharged = "lost-worker-charged",
        /// A worker with a filter also gets records that the filter does not match.
        FilterIgnored = "filter-ignored",
        /// A scheduled record that is rewritten in due order stays scheduled at its old offset too.
        RewriteKeepsOriginal = "rewrite-keeps-original",
        /// A scheduled record that was cancelled after it had been rewritten is delivered anyway.
        CancelledCopyDelivered = "cancelled-copy-delivered",
        /// A new leader forwards records again that its predecessor had appended in batches with other boundaries.
        ForwardingRestarts = "forwarding-restarts",
        /// A Kafka produce request with `acks=1` is acknowledged when its records are on the leader's disk only.
        KafkaAcksLeaderOnly = "kafka-acks-leader-only",
        /// A follower counts as in sync however far it lags.
        LagUnreported = "lag-unreported",
        /// A moved replica is removed before its successor has caught up.
        RemovedBeforeCatchUp = "removed-before-catch-up",
        /// Compaction takes the latest record of a key for a superseded one.
        CompactionDropsLatest = "compaction-drops-latest",
        /// Compaction does not apply new keys to the records that it has compacted before.
        CompactionSkipsClean = "compaction-skips-clean",
        /// Compaction removes a tombstone together with the values that it deletes.
        TombstoneDroppedEarly = "tombstone-dropped-early",
        /// Readers of committed records also get those of aborted transactions.
        AbortedRecordsServed = "aborted-records-served",
        /// The outcomes of jobs that a transaction has staged take effect although it aborts.
        AbortKeepsVerdicts = "abort-keeps-verdicts",
        /// A client commits a transaction without waiting for the acknowledgements of its records.
        CommitNotFlushed = "commit-not-flushed",
        /// A client sends a transaction's records for one of its partitions outside the transaction.
        PartitionNotEnlisted = "partition-not-enlisted",
        /// A client commits a consumer group's offsets after their transaction, not in it.
        OffsetsAfterCommit = "offsets-after-commit",
        /// A client commits a transaction although the lease of one of its jobs was lost.
        LostLeaseCommitted = "lost-lease-committed",
        /// A client marks the records that a transaction has consumed as done although it aborts the transaction.
        AbortKeepsOffsets = "abort-keeps-offsets",
        /// A client writes a transaction's first batch for a partition again, under new sequence numbers.
        BatchWrittenTwice = "batch-written-twice",
        /// Parts of a shared WAL file are freed although other replicas' segments still refer to them.
        SharedFreedEarly = "shared-freed-early",
    }
}

bugs! {
    /// A bug in the storage of entries, or in the handling of damage, that can be injected.
    #[non_exhaustive]
    pub enum StorageBug {
        /// A fetch that meets damaged entries continues after them.
        DamageSkipped = "damage-skipped",
        /// A read error is returned to the reader, but does not count as damage.
        ReadErrorIgnored = "read-error-ignored",
        /// Damage in an open segment makes the whole replica faulty.
        OpenSegmentGivenUp = "open-segment-given-up",
        /// The scrubber does not verify payloads in shared files.
        ScrubSkipsShared = "scrub-skips-shared",
        /// A repair accepts payloads in shared files without verifying them, and stores them with a new checksum.
        RepairUnverified = "repair-unverified",
        /// Entries count as lost as soon as one peer has no intact copy of them.
        LostTooEarly = "lost-too-early",
        /// The WAL records that entries were moved to segments, although the sync that they share was skipped.
        SharedSyncSkipped = "shared-sync-skipped",
        /// The WAL does not record the length of an open segment that a repair has rewritten.
        RewriteNotRecorded = "rewrite-not-recorded",
    }
}

bugs! {
    /// Bugs in mirrors, which the simulation of two clusters must detect.
    pub enum MirrorBug {
        /// A switchover promotes the mirror before it has the source's last records.
        PromotedBeforeDrained = "promoted-before-drained",
        /// A partition of the source is sealed while workers still hold its records.
        SealedWithLeases = "sealed-with-leases",
        /// A partition of the source is sealed while a transaction is open in it.
        SealedWithTransactions = "sealed-with-transactions",
        /// The state of work queues is not copied.
        QueuesNotCopied = "queues-not-copied",
        /// A former primary continues as a mirror, although it has records that were never copied.
        DivergenceIgnored = "divergence-ignored",
        /// A topic that is set aside keeps none of its records.
        UnmirroredDropped = "unmirrored-dropped",
        /// A forced promotion leaves the source's open transactions open.
        TransactionsLeftOpen = "transactions-left-open",
    }
}

bugs! {
    /// Bugs in tiered storage, which its simulation must detect.
    pub enum ArchiveBug {
        /// Records leave the disks although they are not in the bucket.
        EvictedBeforeUpload = "evicted-before-upload",
        /// An upload is committed although the store has not confirmed it.
        UploadNotAwaited = "upload-not-awaited",
        /// An object is accepted in a later term than that of its name.
        StaleUploadAccepted = "stale-upload-accepted",
        /// An upload is accepted although compaction has removed some of its records since they were read.
        UploadUndoesCompaction = "upload-undoes-compaction",
        /// An object does not list its aborted transactions.
        AbortsNotArchived = "aborts-not-archived",
        /// Retention by age sees only the local records.
        RetentionIgnoresArchive = "retention-ignores-archive",
        /// A missing object counts as records that retention has removed.
        MissingObjectResets = "missing-object-resets",
        /// Objects of earlier terms are never deleted.
        OrphansKept = "orphans-kept",
        /// An object is deleted although its upload is still to be committed.
        UploadInFlightDeleted = "upload-in-flight-deleted",
        /// An object is deleted although the newest manifest lists it.
        DeletedBeforeManifest = "deleted-before-manifest",
        /// A repair does not take records from the bucket.
        RepairIgnoresBucket = "repair-ignores-bucket",
        /// A restore gives topics the default retention of the new nodes.
        DefaultsNotRestored = "defaults-not-restored",
        /// A cluster deletes objects that one of its descendants uses.
        DescendantsIgnored = "descendants-ignored",
        /// A node saves and sweeps without comparing its state with the bucket.
        BucketNotCompared = "bucket-not-compared",
        /// A restored cluster deletes objects of the original.
        OriginalSwept = "original-swept",
    }
}
