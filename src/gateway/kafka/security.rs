//! Changes of users, ACLs and quotas, as Kafka's requests make them: in batches, with a result for each item.

use super::{
    client::Client,
    error::{ApiError, ErrorCode},
};
use highwater_protocol::{api::AlterSecurity, limits, types::security::SecurityChange};

/// The changes that one item of a request asks for, or the reason why it is invalid.
pub(super) type Item = Result<Vec<SecurityChange>, ApiError>;

pub(super) fn invalid_request(reason: impl ToString) -> ApiError {
    ApiError(ErrorCode::InvalidRequest, reason.to_string())
}

/// Checks a change's values; `code` is the error code for invalid ones.
pub(super) fn validated(change: SecurityChange, code: ErrorCode) -> Result<SecurityChange, ApiError> {
    change.validate_request().map_err(|error| ApiError(code, error.to_string()))?;
    Ok(change)
}

/// Applies the valid items, and returns the error of each item. After a failure some changes may have been applied;
/// all are safe to repeat.
pub(super) async fn apply(client: &Client, items: Vec<Item>) -> Vec<Option<ApiError>> {
    let changes: Vec<_> = items.iter().flatten().flatten().cloned().collect();
    let mut failure = None;
    for changes in changes.chunks(limits::SECURITY_CHANGES_MAX) {
        if let Err(error) = client.call_broker(AlterSecurity { changes: changes.to_vec() }).await {
            failure = Some(ApiError::for_cluster(error));
            break;
        }
    }
    items.into_iter().map(|item| item.err().or_else(|| failure.clone())).collect()
}
