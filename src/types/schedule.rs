//! The header that marks the copies of rewritten scheduled records. Nodes write it, and clients read it to list them.

/// Name of the header. Its value is `ID,OFFSET`: the offset at which the record was first stored, and the offset of the
/// record or earlier copy that this copy replaces.
pub(crate) const SCHEDULE_COPY_HEADER: &str = "schedule-copy";

/// Parses the value of a [`SCHEDULE_COPY_HEADER`] into the id and the replaced offset.
pub(crate) fn parse_schedule_copy(value: &[u8]) -> Option<(u64, u64)> {
    let (id, replaces) = str::from_utf8(value).ok()?.split_once(',')?;
    Some((id.parse().ok()?, replaces.parse().ok()?))
}
