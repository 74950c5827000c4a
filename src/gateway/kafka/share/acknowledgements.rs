//! Validation of the acknowledgement batches for one partition.

use crate::kafka::error::{ApiError, ErrorCode};
use highwater_broker::operations::Acknowledgement;

/// Acknowledgements of the offsets `first ..= last`: one type for all of them, or one for each.
pub(super) struct AcknowledgementBatch {
    pub(super) first: i64,
    pub(super) last: i64,
    pub(super) types: Vec<i8>,
}

/// Converts batches to ranges `first .. end`. `is_renewal` says whether the request is marked as one that renews locks.
pub(super) fn parse(
    batches: &[AcknowledgementBatch],
    is_renewal: bool,
    allows_renewal: bool,
) -> Result<Vec<(u64, u64, Acknowledgement)>, ApiError> {
    let invalid = |message: &str| ApiError(ErrorCode::InvalidRequest, message.into());
    let mut ranges: Vec<(u64, u64, Acknowledgement)> = Vec::new();
    for AcknowledgementBatch { first, last, types } in batches {
        let previous_end = ranges.last().map_or(0, |(_, end, _)| *end);
        let Some(first) = u64::try_from(*first).ok().filter(|it| *it >= previous_end && *first <= *last) else {
            return Err(invalid("acknowledgements must be in the order of their offsets, and must not overlap"));
        };
        let count = last.unsigned_abs() + 1 - first;
        let step = match types.len() as u64 {
            1 => count,
            len if len == count => 1,
            _ => return Err(invalid("an acknowledgement batch must have one type, or one for each offset")),
        };

        for (index, code) in (0_u64..).zip(types) {
            let acknowledgement = match code {
                1 => Acknowledgement::Accept,
                2 => Acknowledgement::Release,
                // Type 0 says that the client found no record. Only offsets with records are locked, so it is unreadable.
                0 | 3 => Acknowledgement::Reject,
                4 if is_renewal && allows_renewal => Acknowledgement::Renew,
                4 if is_renewal => {
                    let message = "the group's locks cannot be renewed; set share.renew.acknowledge.enable";
                    return Err(ApiError(ErrorCode::InvalidRecordState, message.into()));
                }
                _ => return Err(invalid("unknown acknowledgement type")),
            };
            let start = first + index;
            match ranges.last_mut() {
                Some((_, end, previous)) if (*end, *previous) == (start, acknowledgement) => *end += step,
                _ => ranges.push((start, start + step, acknowledgement)),
            }
        }
    }
    Ok(ranges)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locked_record_that_the_client_did_not_find_is_rejected() {
        let batch = AcknowledgementBatch { first: 4, last: 6, types: vec![1, 1, 0] };
        let expected = vec![(4, 6, Acknowledgement::Accept), (6, 7, Acknowledgement::Reject)];
        assert_eq!(parse(&[batch], false, true), Ok(expected));
    }
}
