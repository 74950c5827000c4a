//! Records of WAL frames, except appends, which are in `entry`.
//!
//! Records of a group are applied in WAL order to its [`HardState`]. The WAL thread (for the table that starts the
//! next file) and recovery use the same function for that.
//!
//! A WAL file *retires* when its live entries have been moved elsewhere, so that it can be used again. The *purge
//! point* is the last entry that Raft has dropped. The *open* segment is a group's last one, which is still being
//! written.

use super::{Checkpoint, LogId, entry::INDEX_UPPER_BOUND, outline::Outline};
use crate::{GroupId, ReplicaId};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::collections::BTreeMap;

/// The group number of records that belong to the directory as a whole.
pub(super) const NO_GROUP: u64 = u64::MAX;

/// Numbers that identify the kinds of records on disk.
pub(super) mod kind {
    pub(crate) const APPEND: u8 = 1;
    /// Kind of a record with entries copied from an older WAL file that retires. They replace the entries at their own
    /// indexes and no others.
    pub(crate) const CARRIED_FORWARD_ENTRIES: u8 = 2;
    pub(crate) const VOTE: u8 = 3;
    pub(crate) const TRUNCATE: u8 = 4;
    pub(crate) const PURGE: u8 = 5;
    pub(crate) const INSTALL_CHECKPOINT: u8 = 6;
    pub(crate) const CREATE: u8 = 7;
    pub(crate) const REMOVE: u8 = 8;
    pub(crate) const METADATA: u8 = 9;
    pub(crate) const MOVED_TO_SEGMENTS: u8 = 10;
    pub(crate) const WAL_FILES_RETIRED: u8 = 11;
    pub(crate) const HARD_STATE_TABLE: u8 = 12;
    pub(crate) const GROUP_FAULTY: u8 = 13;
    pub(crate) const APPLIED: u8 = 14;
}

/// A record that is not an append.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Record {
    Vote(Bytes),
    /// Removes the group's entries from index `next` on.
    Truncate {
        next: u64,
    },
    /// Moves the purge point to `upto`. With `skip` the purge point passes unapplied entries: they are dropped, and the
    /// segments start afresh after `upto`.
    Purge {
        upto: LogId,
        skip: bool,
    },
    Install(Checkpoint),
    Create(ReplicaId),
    Remove,
    Metadata {
        key: String,
        value: Bytes,
    },
    MovedToSegments(SegmentProgress),
    /// Marks the WAL files with a sequence number below `next` as not needed any more.
    Retired {
        next: u64,
    },
    Table(StateTable),
    /// Marks the group as faulty, with the reason, so that later starts know it without the damaged file.
    Faulty(String),
    /// Records that the group has applied its entries up to this one, so they are committed.
    Applied(LogId),
}

/// Progress of moving applied entries into synced segments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SegmentProgress {
    /// Last entry that was moved into a segment.
    pub(super) upto: LogId,
    /// Next record offset after the entry `upto`.
    pub(super) offset: u64,
    /// First index of the open segment.
    pub(super) segment_first: u64,
    /// Synced length of the open segment in bytes.
    pub(super) segment_len: u64,
    /// Offset at which the open segment begins.
    pub(super) segment_offset: u64,
    /// First entry of each term up to `upto`.
    pub(super) terms: Vec<LogId>,
}

/// Hard state of a group, which must outlast the WAL files that are recycled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct HardState {
    pub(super) replica: ReplicaId,
    pub(super) vote: Option<Bytes>,
    pub(super) faulty: Option<String>,
    pub(super) purged: Option<LogId>,
    pub(super) moved: Option<SegmentProgress>,
    /// Last entry known to be applied. Not encoded in the table: each WAL file repeats it in an `Applied` record after
    /// the table.
    pub(super) applied: Option<LogId>,
    /// Not encoded in the table, but in a [summary](super::summary).
    pub(super) outline: Outline,
}

/// Table with the hard state of all groups: the first record of each WAL file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StateTable {
    /// Older WAL files that are still needed (sequence number, end in bytes); bytes past the end are not part of the
    /// log.
    pub(super) files: Vec<(u64, u64)>,
    /// Locations of known damage, as WAL file and byte position of the record (or of the frame, when the frame's list
    /// of records is damaged). The groups concerned are marked as faulty in `groups`.
    pub(super) damage_locations: Vec<(u64, u64)>,
    pub(super) groups: BTreeMap<GroupId, HardState>,
    pub(super) metadata: BTreeMap<String, Bytes>,
}

impl HardState {
    /// Returns the index after the last entry in segments.
    pub(super) fn moved_end(&self) -> u64 {
        self.moved.as_ref().map_or(0, |moved| moved.upto.index + 1)
    }

    /// Last entry that the group is known to have applied.
    pub(super) fn last_known_applied(&self) -> Option<LogId> {
        self.applied.max(self.moved.as_ref().map(|moved| moved.upto))
    }

    /// Updates the hard state with a WAL record of this group.
    pub(super) fn apply(&mut self, record: &Record) {
        match record {
            Record::Vote(vote) => self.vote = Some(vote.clone()),
            Record::Purge { upto, skip } => {
                self.purged = self.purged.max(Some(*upto));
                if *skip {
                    let offset = self.moved.as_ref().map_or(0, |m| m.offset);
                    self.moved = Some(SegmentProgress::reset_after(*upto, offset));
                }
            }
            Record::Install(checkpoint) => {
                self.purged = Some(checkpoint.last);
                self.moved = Some(SegmentProgress::reset_after(checkpoint.last, checkpoint.offset));
            }
            Record::MovedToSegments(moved) => {
                self.moved = Some(moved.clone());
                self.outline.forget_before(moved.upto.index);
            }
            Record::Faulty(reason) => drop(self.faulty.get_or_insert_with(|| reason.clone())),
            Record::Applied(upto) => self.applied = self.applied.max(Some(*upto)),
            Record::Create(replica) => *self = HardState { replica: *replica, ..HardState::default() },
            Record::Truncate { next } => self.outline.truncate(*next),
            Record::Remove | Record::Metadata { .. } | Record::Retired { .. } | Record::Table(_) => {}
        }
    }
}

impl SegmentProgress {
    /// Returns the progress of a log whose segments start afresh after `upto`, as after the install of a
    /// checkpoint.
    pub(super) fn reset_after(upto: LogId, offset: u64) -> Self {
        Self { upto, offset, segment_first: upto.index + 1, segment_len: 0, segment_offset: offset, terms: vec![upto] }
    }
}

impl Record {
    pub(super) fn kind(&self) -> u8 {
        match self {
            Record::Vote(_) => kind::VOTE,
            Record::Truncate { .. } => kind::TRUNCATE,
            Record::Purge { .. } => kind::PURGE,
            Record::Install(_) => kind::INSTALL_CHECKPOINT,
            Record::Create(_) => kind::CREATE,
            Record::Remove => kind::REMOVE,
            Record::Metadata { .. } => kind::METADATA,
            Record::MovedToSegments(_) => kind::MOVED_TO_SEGMENTS,
            Record::Retired { .. } => kind::WAL_FILES_RETIRED,
            Record::Table(_) => kind::HARD_STATE_TABLE,
            Record::Faulty(_) => kind::GROUP_FAULTY,
            Record::Applied(_) => kind::APPLIED,
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Record::Vote(vote) => out.extend_from_slice(vote),
            Record::Truncate { next } | Record::Retired { next } => out.put_u64_le(*next),
            Record::Purge { upto, skip } => {
                put_id(&mut out, *upto);
                out.put_u8(u8::from(*skip));
            }
            Record::Install(checkpoint) => put_checkpoint(&mut out, checkpoint),
            Record::Create(replica) => out.put_u64_le(replica.0),
            Record::Remove => {}
            Record::Metadata { key, value } => {
                put_bytes(&mut out, key.as_bytes());
                put_bytes(&mut out, value);
            }
            Record::MovedToSegments(moved) => put_segment_progress(&mut out, moved),
            Record::Table(table) => put_table(&mut out, table),
            Record::Faulty(reason) => put_bytes(&mut out, reason.as_bytes()),
            Record::Applied(upto) => put_id(&mut out, *upto),
        }
        out.freeze()
    }

    /// Decodes a record; `None` when the bytes are not a valid record of this kind.
    pub(super) fn decode(kind: u8, bytes: Bytes) -> Option<Self> {
        if kind == kind::VOTE {
            return Some(Record::Vote(bytes));
        }
        let mut reader = FieldReader(bytes);

        let record = match kind {
            kind::TRUNCATE => Record::Truncate { next: reader.u64()? },
            kind::PURGE => Record::Purge { upto: reader.id()?, skip: reader.u8()? != 0 },
            kind::INSTALL_CHECKPOINT => Record::Install(read_checkpoint(&mut reader)?),
            kind::CREATE => Record::Create(ReplicaId(reader.u64()?)),
            kind::REMOVE => Record::Remove,
            kind::METADATA => Record::Metadata { key: reader.string()?, value: reader.bytes()? },
            kind::MOVED_TO_SEGMENTS => Record::MovedToSegments(read_segment_progress(&mut reader)?),
            kind::WAL_FILES_RETIRED => Record::Retired { next: reader.u64()? },
            kind::HARD_STATE_TABLE => Record::Table(read_table(&mut reader)?),
            kind::GROUP_FAULTY => Record::Faulty(reader.string()?),
            kind::APPLIED => Record::Applied(reader.id()?),
            _ => return None,
        };
        reader.0.is_empty().then_some(record)
    }
}

pub(super) fn put_id(out: &mut BytesMut, id: LogId) {
    out.put_u64_le(id.term);
    out.put_u64_le(id.index);
}

pub(super) fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32_le(u32::try_from(bytes.len()).expect("field length fits in u32"));
    out.extend_from_slice(bytes);
}

pub(super) fn put_option<T>(out: &mut BytesMut, value: Option<&T>, put: impl FnOnce(&mut BytesMut, &T)) {
    out.put_u8(u8::from(value.is_some()));
    if let Some(value) = value {
        put(out, value);
    }
}

pub(super) fn put_count(out: &mut BytesMut, count: usize) {
    out.put_u32_le(u32::try_from(count).expect("count fits in u32"));
}

fn put_segment_progress(out: &mut BytesMut, moved: &SegmentProgress) {
    put_id(out, moved.upto);
    out.put_u64_le(moved.offset);
    out.put_u64_le(moved.segment_first);
    out.put_u64_le(moved.segment_len);
    out.put_u64_le(moved.segment_offset);
    put_count(out, moved.terms.len());
    moved.terms.iter().for_each(|id| put_id(out, *id));
}

fn read_segment_progress(reader: &mut FieldReader) -> Option<SegmentProgress> {
    let upto = reader.id()?;
    let offset = reader.u64()?;
    let segment = reader.u64()?;
    let segment_len = reader.u64()?;
    let segment_offset = reader.u64()?;
    let count = reader.u32()?;
    let terms = (0..count).map(|_| reader.id()).collect::<Option<_>>()?;
    Some(SegmentProgress { upto, offset, segment_first: segment, segment_len, segment_offset, terms })
}

/// Encodes a checkpoint for install records and checkpoint files.
pub(super) fn put_checkpoint(out: &mut BytesMut, checkpoint: &Checkpoint) {
    put_id(out, checkpoint.last);
    out.put_u64_le(checkpoint.offset);
    put_bytes(out, &checkpoint.membership);
    put_bytes(out, &checkpoint.machine);
}

pub(super) fn read_checkpoint(reader: &mut FieldReader) -> Option<Checkpoint> {
    Some(Checkpoint {
        last: reader.id()?,
        offset: reader.u64()?,
        membership: reader.bytes()?,
        machine: reader.bytes()?,
    })
}

pub(super) fn put_table(out: &mut BytesMut, table: &StateTable) {
    for pairs in [&table.files, &table.damage_locations] {
        put_count(out, pairs.len());
        for (file, position) in pairs {
            out.put_u64_le(*file);
            out.put_u64_le(*position);
        }
    }

    put_count(out, table.groups.len());
    for (group, hard_state) in &table.groups {
        out.put_u64_le(group.0);
        out.put_u64_le(hard_state.replica.0);
        put_option(out, hard_state.vote.as_ref(), |out, vote| put_bytes(out, vote));
        put_option(out, hard_state.faulty.as_ref(), |out, reason| put_bytes(out, reason.as_bytes()));
        put_option(out, hard_state.purged.as_ref(), |out, id| put_id(out, *id));
        put_option(out, hard_state.moved.as_ref(), put_segment_progress);
    }

    put_count(out, table.metadata.len());
    for (key, value) in &table.metadata {
        put_bytes(out, key.as_bytes());
        put_bytes(out, value);
    }
}

pub(super) fn read_table(reader: &mut FieldReader) -> Option<StateTable> {
    let files = reader.pairs()?;
    let damage_locations = reader.pairs()?;

    let mut groups = BTreeMap::new();
    for _ in 0..reader.u32()? {
        let group = GroupId(reader.u64()?);
        let replica = ReplicaId(reader.u64()?);
        let vote = reader.option(FieldReader::bytes)?;
        let faulty = reader.option(FieldReader::string)?;
        let purged = reader.option(FieldReader::id)?;
        let moved = reader.option(read_segment_progress)?;
        groups.insert(group, HardState { replica, vote, faulty, purged, moved, ..HardState::default() });
    }

    let mut metadata = BTreeMap::new();
    for _ in 0..reader.u32()? {
        metadata.insert(reader.string()?, reader.bytes()?);
    }
    Some(StateTable { files, damage_locations, groups, metadata })
}

/// Reader of encoded fields; its methods return `None` when the bytes end too early.
pub(super) struct FieldReader(pub(super) Bytes);

impl FieldReader {
    pub(super) fn u8(&mut self) -> Option<u8> {
        self.0.try_get_u8().ok()
    }
    pub(super) fn u32(&mut self) -> Option<u32> {
        self.0.try_get_u32_le().ok()
    }
    pub(super) fn u64(&mut self) -> Option<u64> {
        self.0.try_get_u64_le().ok()
    }
    pub(super) fn id(&mut self) -> Option<LogId> {
        let id = LogId { term: self.u64()?, index: self.u64()? };
        (id.index < INDEX_UPPER_BOUND).then_some(id)
    }
    pub(super) fn bytes(&mut self) -> Option<Bytes> {
        let len = self.u32()? as usize;
        (len <= self.0.len()).then(|| self.0.split_to(len))
    }
    fn string(&mut self) -> Option<String> {
        String::from_utf8(self.bytes()?.into()).ok()
    }
    fn pairs(&mut self) -> Option<Vec<(u64, u64)>> {
        (0..self.u32()?).map(|_| Some((self.u64()?, self.u64()?))).collect()
    }
    pub(super) fn option<T>(&mut self, read_value: impl FnOnce(&mut Self) -> Option<T>) -> Option<Option<T>> {
        Some(if self.u8()? == 0 { None } else { Some(read_value(self)?) })
    }
}

#[cfg(test)]
mod tests {
    use super::{super::fuzz::sample_records, *};

    #[test]
    fn wal_records_decode_when_complete_and_are_rejected_when_truncated() {
        for record in sample_records() {
            let bytes = record.encode();
            assert_eq!(Record::decode(record.kind(), bytes.clone()), Some(record.clone()));
            if matches!(record, Record::Vote(_)) {
                continue;
            }
            for len in 0..bytes.len() {
                assert_eq!(
                    Record::decode(record.kind(), bytes.slice(..len)),
                    None,
                    "{record:?} truncated to {len} bytes"
                );
            }
        }
    }
}
