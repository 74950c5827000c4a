//! Records of WAL frames, except appends, which are in `entry`.
//!
//! Records of a group are applied in WAL order to its [`HardState`]. The WAL thread (for the table that starts the
//! next file) and recovery use the same function for that.
//!
//! A WAL file *retires* when its live entries have been moved elsewhere, so that it can be used again. The *purge
//! point* is the last entry that Raft has dropped. The *open* segment is a group's last one, which is still being
//! written.

use super::{Checkpoint, LogId, entry::INDEX_END};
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
    pub(crate) const CARRY: u8 = 2;
    pub(crate) const VOTE: u8 = 3;
    pub(crate) const TRUNCATE: u8 = 4;
    pub(crate) const PURGE: u8 = 5;
    pub(crate) const INSTALL: u8 = 6;
    pub(crate) const CREATE: u8 = 7;
    pub(crate) const REMOVE: u8 = 8;
    pub(crate) const NOTE: u8 = 9;
    pub(crate) const MOVED: u8 = 10;
    pub(crate) const RETIRED: u8 = 11;
    pub(crate) const TABLE: u8 = 12;
    pub(crate) const FAULTY: u8 = 13;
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
    Note {
        key: String,
        value: Bytes,
    },
    Moved(Moved),
    /// Marks the WAL files with a sequence number below `next` as not needed any more.
    Retired {
        next: u64,
    },
    Table(Table),
    /// Marks the group as faulty, with the reason, so that later starts know it without the damaged file.
    Faulty(String),
    /// Records that the group has applied its entries up to this one, so they are committed.
    Applied(LogId),
}

/// Progress of moving applied entries into synced segments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Moved {
    /// Last entry that was moved into a segment.
    pub(super) upto: LogId,
    /// Next record offset after the entry `upto`.
    pub(super) offset: u64,
    /// First index of the open segment.
    pub(super) segment: u64,
    /// Synced length of the open segment in bytes.
    pub(super) segment_len: u64,
    /// Offset at which the open segment begins.
    pub(super) segment_offset: u64,
    /// First entry of each term up to `upto`.
    pub(super) terms: Vec<LogId>,
}

/// Hard state of a group, which must outlast the WAL files that are recycled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Hard {
    pub(super) replica: ReplicaId,
    pub(super) vote: Option<Bytes>,
    pub(super) faulty: Option<String>,
    pub(super) purged: Option<LogId>,
    pub(super) moved: Option<Moved>,
    /// Last entry known to be applied. Not encoded in the table: each WAL file repeats it in an `Applied` record after
    /// the table.
    pub(super) applied: Option<LogId>,
}

/// Table with the hard state of all groups: the first record of each WAL file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Table {
    /// Older WAL files that are still needed (sequence number, end in bytes); bytes past the end are not part of the
    /// log.
    pub(super) files: Vec<(u64, u64)>,
    /// Locations of known damage, as WAL file and byte position of the record (or of the frame, when the frame's list
    /// of records is damaged). The groups concerned are marked as faulty in `groups`.
    pub(super) damages: Vec<(u64, u64)>,
    pub(super) groups: BTreeMap<GroupId, Hard>,
    pub(super) notes: BTreeMap<String, Bytes>,
}

impl Hard {
    /// Last entry that the group is known to have applied.
    pub(super) fn known_applied(&self) -> Option<LogId> {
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
                    self.moved = Some(Moved::restart(*upto, offset));
                }
            }
            Record::Install(checkpoint) => {
                self.purged = Some(checkpoint.last);
                self.moved = Some(Moved::restart(checkpoint.last, checkpoint.offset));
            }
            Record::Moved(moved) => self.moved = Some(moved.clone()),
            Record::Faulty(why) => drop(self.faulty.get_or_insert_with(|| why.clone())),
            Record::Applied(upto) => self.applied = self.applied.max(Some(*upto)),
            Record::Create(replica) => *self = Hard { replica: *replica, ..Hard::default() },
            Record::Truncate { .. }
            | Record::Remove
            | Record::Note { .. }
            | Record::Retired { .. }
            | Record::Table(_) => {}
        }
    }
}

impl Moved {
    /// Returns the progress of a log whose segments start afresh after `upto`, as after the install of a
    /// checkpoint.
    pub(super) fn restart(upto: LogId, offset: u64) -> Self {
        Self { upto, offset, segment: upto.index + 1, segment_len: 0, segment_offset: offset, terms: vec![upto] }
    }
}

impl Record {
    pub(super) fn kind(&self) -> u8 {
        match self {
            Record::Vote(_) => kind::VOTE,
            Record::Truncate { .. } => kind::TRUNCATE,
            Record::Purge { .. } => kind::PURGE,
            Record::Install(_) => kind::INSTALL,
            Record::Create(_) => kind::CREATE,
            Record::Remove => kind::REMOVE,
            Record::Note { .. } => kind::NOTE,
            Record::Moved(_) => kind::MOVED,
            Record::Retired { .. } => kind::RETIRED,
            Record::Table(_) => kind::TABLE,
            Record::Faulty(_) => kind::FAULTY,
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
            Record::Note { key, value } => {
                put_bytes(&mut out, key.as_bytes());
                put_bytes(&mut out, value);
            }
            Record::Moved(moved) => put_moved(&mut out, moved),
            Record::Table(table) => put_table(&mut out, table),
            Record::Faulty(why) => put_bytes(&mut out, why.as_bytes()),
            Record::Applied(upto) => put_id(&mut out, *upto),
        }
        out.freeze()
    }

    /// Decodes a record; `None` when the bytes are not a valid record of this kind.
    pub(super) fn decode(kind: u8, bytes: Bytes) -> Option<Self> {
        if kind == kind::VOTE {
            return Some(Record::Vote(bytes));
        }
        let mut from = Take(bytes);

        let record = match kind {
            kind::TRUNCATE => Record::Truncate { next: from.u64()? },
            kind::PURGE => Record::Purge { upto: from.id()?, skip: from.u8()? != 0 },
            kind::INSTALL => Record::Install(take_checkpoint(&mut from)?),
            kind::CREATE => Record::Create(ReplicaId(from.u64()?)),
            kind::REMOVE => Record::Remove,
            kind::NOTE => Record::Note { key: from.text()?, value: from.bytes()? },
            kind::MOVED => Record::Moved(take_moved(&mut from)?),
            kind::RETIRED => Record::Retired { next: from.u64()? },
            kind::TABLE => Record::Table(take_table(&mut from)?),
            kind::FAULTY => Record::Faulty(from.text()?),
            kind::APPLIED => Record::Applied(from.id()?),
            _ => return None,
        };
        from.0.is_empty().then_some(record)
    }
}

fn put_id(out: &mut BytesMut, id: LogId) {
    out.put_u64_le(id.term);
    out.put_u64_le(id.index);
}

fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32_le(u32::try_from(bytes.len()).expect("field length fits in u32"));
    out.extend_from_slice(bytes);
}

fn put_option<T>(out: &mut BytesMut, value: Option<&T>, put: impl FnOnce(&mut BytesMut, &T)) {
    out.put_u8(u8::from(value.is_some()));
    if let Some(value) = value {
        put(out, value);
    }
}

fn put_count(out: &mut BytesMut, count: usize) {
    out.put_u32_le(u32::try_from(count).expect("count fits in u32"));
}

fn put_moved(out: &mut BytesMut, moved: &Moved) {
    put_id(out, moved.upto);
    out.put_u64_le(moved.offset);
    out.put_u64_le(moved.segment);
    out.put_u64_le(moved.segment_len);
    out.put_u64_le(moved.segment_offset);
    put_count(out, moved.terms.len());
    moved.terms.iter().for_each(|id| put_id(out, *id));
}

fn take_moved(from: &mut Take) -> Option<Moved> {
    let upto = from.id()?;
    let offset = from.u64()?;
    let segment = from.u64()?;
    let segment_len = from.u64()?;
    let segment_offset = from.u64()?;
    let count = from.u32()?;
    let terms = (0..count).map(|_| from.id()).collect::<Option<_>>()?;
    Some(Moved { upto, offset, segment, segment_len, segment_offset, terms })
}

/// Encodes a checkpoint for install records and checkpoint files.
pub(super) fn put_checkpoint(out: &mut BytesMut, checkpoint: &Checkpoint) {
    put_id(out, checkpoint.last);
    out.put_u64_le(checkpoint.offset);
    put_bytes(out, &checkpoint.membership);
    put_bytes(out, &checkpoint.machine);
}

pub(super) fn take_checkpoint(from: &mut Take) -> Option<Checkpoint> {
    Some(Checkpoint { last: from.id()?, offset: from.u64()?, membership: from.bytes()?, machine: from.bytes()? })
}

fn put_table(out: &mut BytesMut, table: &Table) {
    for pairs in [&table.files, &table.damages] {
        put_count(out, pairs.len());
        for (file, position) in pairs {
            out.put_u64_le(*file);
            out.put_u64_le(*position);
        }
    }

    put_count(out, table.groups.len());
    for (group, hard) in &table.groups {
        out.put_u64_le(group.0);
        out.put_u64_le(hard.replica.0);
        put_option(out, hard.vote.as_ref(), |out, vote| put_bytes(out, vote));
        put_option(out, hard.faulty.as_ref(), |out, why| put_bytes(out, why.as_bytes()));
        put_option(out, hard.purged.as_ref(), |out, id| put_id(out, *id));
        put_option(out, hard.moved.as_ref(), put_moved);
    }

    put_count(out, table.notes.len());
    for (key, value) in &table.notes {
        put_bytes(out, key.as_bytes());
        put_bytes(out, value);
    }
}

fn take_table(from: &mut Take) -> Option<Table> {
    let files = from.pairs()?;
    let damages = from.pairs()?;

    let mut groups = BTreeMap::new();
    for _ in 0..from.u32()? {
        let group = GroupId(from.u64()?);
        let replica = ReplicaId(from.u64()?);
        let vote = from.option(Take::bytes)?;
        let faulty = from.option(Take::text)?;
        let purged = from.option(Take::id)?;
        let moved = from.option(take_moved)?;
        groups.insert(group, Hard { replica, vote, faulty, purged, moved, applied: None });
    }

    let mut notes = BTreeMap::new();
    for _ in 0..from.u32()? {
        notes.insert(from.text()?, from.bytes()?);
    }
    Some(Table { files, damages, groups, notes })
}

/// Reader of encoded fields; its methods return `None` when the bytes end too early.
pub(super) struct Take(pub(super) Bytes);

impl Take {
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
        (id.index < INDEX_END).then_some(id)
    }
    pub(super) fn bytes(&mut self) -> Option<Bytes> {
        let len = self.u32()? as usize;
        (len <= self.0.len()).then(|| self.0.split_to(len))
    }
    fn text(&mut self) -> Option<String> {
        String::from_utf8(self.bytes()?.into()).ok()
    }
    fn pairs(&mut self) -> Option<Vec<(u64, u64)>> {
        (0..self.u32()?).map(|_| Some((self.u64()?, self.u64()?))).collect()
    }
    fn option<T>(&mut self, take: impl FnOnce(&mut Self) -> Option<T>) -> Option<Option<T>> {
        Some(if self.u8()? == 0 { None } else { Some(take(self)?) })
    }
}

#[cfg(test)]
mod tests {
    use super::{super::fuzz::samples, *};

    #[test]
    fn records_read_back_and_refuse_every_cut() {
        for record in samples() {
            let bytes = record.encode();
            assert_eq!(Record::decode(record.kind(), bytes.clone()), Some(record.clone()));
            if matches!(record, Record::Vote(_)) {
                continue;
            }
            for cut in 0..bytes.len() {
                assert_eq!(
                    Record::decode(record.kind(), bytes.slice(..cut)),
                    None,
                    "{record:?} truncated to {cut} bytes"
                );
            }
        }
    }
}
