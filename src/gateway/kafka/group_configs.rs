//! The configs of consumer groups and share groups, for the requests that describe and alter configs.

use super::{
    alter_configs::{ConfigEdit, DELETE, SET},
    client::Client,
    describe_configs::{DescribedConfigs, SOURCE_DEFAULT},
    error::{ApiError, ErrorCode, ErrorScope},
    group_id,
    wire::{
        describe_configs_response::{DescribeConfigsResourceResult, DescribeConfigsSynonym},
        message,
    },
};
use highwater_broker::operations::GROUP_SETTINGS;

/// Kafka's code for a group as a resource with configs.
pub(super) const RESOURCE_GROUP: i8 = 32;
/// Kafka's code for the source of a value that the group has set.
const SOURCE_DYNAMIC_GROUP: i8 = 8;

pub(super) fn describe(client: &Client, id: &str, with_synonyms: bool) -> DescribedConfigs {
    let group = group_id::parse(id).map_err(|_| (ErrorCode::InvalidRequest, "the group id is empty"))?;
    let settings = client.broker.describe_group_settings(&group).map_err(|error| {
        (ErrorCode::from_broker(&error, ErrorScope::Group), "not authorized to describe these configs")
    })?;

    let configs = GROUP_SETTINGS.iter().map(|setting| {
        let own = settings.0.get(setting.name).map(|value| (value.as_str(), SOURCE_DYNAMIC_GROUP));
        let default = (setting.default, SOURCE_DEFAULT);
        let (value, config_source) = own.unwrap_or(default);
        let synonyms = own.into_iter().chain([default]).filter(|_| with_synonyms).map(|(value, source)| {
            message!(DescribeConfigsSynonym { name: setting.name.into(), value: Some(value.into()), source })
        });
        message!(DescribeConfigsResourceResult {
            name: setting.name.into(),
            value: Some(value.into()),
            config_source,
            synonyms: synonyms.collect(),
            config_type: setting.config_type().into(),
        })
    });
    Ok(configs.collect())
}

pub(super) async fn alter(
    client: &Client,
    id: &str,
    edits: Vec<ConfigEdit<'_>>,
    validate_only: bool,
) -> Result<(), ApiError> {
    let group = group_id::parse(id).map_err(|error| ApiError(ErrorCode::InvalidRequest, error.to_string()))?;
    let change = |(name, operation, value): ConfigEdit<'_>| match operation {
        SET => Ok((name.to_owned(), value.map(str::to_owned))),
        DELETE => Ok((name.to_owned(), None)),
        _ => Err(ApiError(ErrorCode::InvalidConfig, format!("invalid operation on {name}; use SET or DELETE"))),
    };
    let changes = edits.into_iter().map(change).collect::<Result<_, _>>()?;

    let altered = client.broker.alter_group_settings(group, changes, validate_only).await;
    altered.map_err(|error| match ApiError::for_cluster(error) {
        // The listener does not accept administrative requests.
        ApiError(ErrorCode::ClusterAuthorizationFailed, text) => ApiError(ErrorCode::GroupAuthorizationFailed, text),
        error => error,
    })
}
