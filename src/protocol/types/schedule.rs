//! The headers that records have only while they wait in a schedule.

/// Prefix of the headers that say when and whom to ask about a record that waits for a commit.
#[doc(hidden)]
pub const SCHEDULE_CHECK_PREFIX: &str = "schedule-check-";

/// Header that marks the copy of a rewritten record. Its value is `ID,OFFSET`: the offset at which the record was first
/// stored, and the offset of the record or earlier copy that this copy replaces.
#[doc(hidden)]
pub const SCHEDULE_COPY_HEADER: &str = "schedule-copy";

/// Parses the value of a [`SCHEDULE_COPY_HEADER`] into the id and the replaced offset.
#[doc(hidden)]
pub fn parse_schedule_copy(value: &[u8]) -> Option<(u64, u64)> {
    let (id, replaces) = str::from_utf8(value).ok()?.split_once(',')?;
    Some((id.parse().ok()?, replaces.parse().ok()?))
}
