//! The headers that records have only while they wait in a schedule.

/// Header with the time from which the producer of a record that waits for a commit may be asked for its decision, in
/// milliseconds since 1970.
#[cfg(feature = "node-core")]
pub(crate) const SCHEDULE_CHECK_HEADER: &str = "schedule-check-at-ms";

/// Header that marks the copy of a rewritten record. Its value is `ID,OFFSET`: the offset at which the record was first
/// stored, and the offset of the record or earlier copy that this copy replaces.
pub(crate) const SCHEDULE_COPY_HEADER: &str = "schedule-copy";

/// Parses the value of a [`SCHEDULE_COPY_HEADER`] into the id and the replaced offset.
pub(crate) fn parse_schedule_copy(value: &[u8]) -> Option<(u64, u64)> {
    let (id, replaces) = str::from_utf8(value).ok()?.split_once(',')?;
    Some((id.parse().ok()?, replaces.parse().ok()?))
}
