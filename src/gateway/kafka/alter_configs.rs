//! AlterConfigs, which replaces all configs of a topic, and IncrementalAlterConfigs, which changes some.

use super::{
    answer::{Serve, repeated},
    client::Client,
    configs::{self, Changes, SETTINGS, Type},
    describe_configs::TOPIC,
    error::{About, ErrorCode, Refusal},
    wire::{
        AlterConfigsRequest, AlterConfigsResponse, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
        StrBytes, alter_configs_response, incremental_alter_configs_response, message,
    },
};
use crate::{api, types::TopicName};

/// Kafka's codes for operations on a config.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// A requested change of one config: its name, Kafka's code of the operation, and the value.
type Edit<'a> = (&'a str, i8, Option<&'a str>);

impl Serve for AlterConfigsRequest {
    async fn serve(self, client: &Client, _: i16) -> AlterConfigsResponse {
        let mut responses = Vec::new();
        for resource in self.resources {
            let named = resource.configs.iter().map(|config| (&*config.name, SET, config.value.as_deref()));
            // Configs that the request omits are reset to their defaults.
            let others = SETTINGS.iter().filter(|setting| named.clone().all(|(name, ..)| name != setting.name));
            let edits = named.clone().chain(others.map(|setting| (setting.name, DELETE, None))).collect();
            let changed = alter(client, resource.resource_type, &resource.resource_name, edits, self.validate_only);
            let (code, said) = told(changed.await);
            responses.push(message!(alter_configs_response::AlterConfigsResourceResponse {
                error_code: code.into(),
                error_message: said,
                resource_type: resource.resource_type,
                resource_name: resource.resource_name,
            }));
        }
        message!(AlterConfigsResponse { responses })
    }
}

impl Serve for IncrementalAlterConfigsRequest {
    async fn serve(self, client: &Client, _: i16) -> IncrementalAlterConfigsResponse {
        let mut responses = Vec::new();
        for resource in self.resources {
            let edits =
                resource.configs.iter().map(|one| (&*one.name, one.config_operation, one.value.as_deref())).collect();
            let changed = alter(client, resource.resource_type, &resource.resource_name, edits, self.validate_only);
            let (code, said) = told(changed.await);
            responses.push(message!(incremental_alter_configs_response::AlterConfigsResourceResponse {
                error_code: code.into(),
                error_message: said,
                resource_type: resource.resource_type,
                resource_name: resource.resource_name,
            }));
        }
        message!(IncrementalAlterConfigsResponse { responses })
    }
}

fn told(changed: Result<(), Refusal>) -> (ErrorCode, Option<StrBytes>) {
    match changed {
        Ok(()) => (ErrorCode::None, None),
        Err(Refusal(code, said)) => (code, Some(said.into())),
    }
}

async fn alter(client: &Client, kind: i8, name: &str, edits: Vec<Edit<'_>>, only_checks: bool) -> Result<(), Refusal> {
    let bad = |said| Refusal(ErrorCode::InvalidConfig, said);
    if kind != TOPIC {
        let said = "only topic configs can be altered; change broker configs in the node's config file";
        return Err(Refusal(ErrorCode::InvalidRequest, said.into()));
    }

    let unknown = || Refusal(ErrorCode::UnknownTopicOrPartition, "topic does not exist".into());
    let topic: TopicName = name.parse().map_err(|_| unknown())?;
    let found =
        client.topics(Some(vec![topic.clone()])).await.map_err(|refused| Refusal::of(refused, About::Cluster))?;

    let settings: Vec<_> = changes(&found.first().ok_or_else(unknown)?.settings, edits)?.into_iter().collect();
    for (name, value) in &settings {
        configs::check(&client.broker, name, value.as_deref()).map_err(bad)?;
    }

    let alter = api::AlterTopic { name: topic, settings, partitions: 0 };
    if only_checks || alter.settings.is_empty() {
        return client.may(alter);
    }
    client.ask(alter).await.map(drop).map_err(|refused| Refusal::of(refused, About::Cluster))
}

/// Translates Kafka's edits into changes of a topic whose present settings are `current`.
fn changes(current: &[(String, String)], edits: Vec<Edit<'_>>) -> Result<Changes, Refusal> {
    if !repeated(edits.iter().map(|(name, ..)| *name)).is_empty() {
        return Err(Refusal(ErrorCode::InvalidRequest, "duplicate config key in request".into()));
    }

    let bad = |said| Refusal(ErrorCode::InvalidConfig, said);
    let mut changes = Changes::new();
    for (name, operation, value) in edits {
        let setting = configs::named(name).map_err(bad)?;
        let value = match (operation, value) {
            (SET, _) => value.map(str::to_owned),
            (DELETE, _) => None,
            (APPEND | SUBTRACT, Some(items)) if setting.kind == Type::List => {
                let before = setting.value_in(current).unwrap_or(setting.default).split(',');
                let others = before.filter(|old| !old.is_empty() && items.split(',').all(|item| item != *old));
                Some(others.chain((operation == APPEND).then_some(items)).collect::<Vec<_>>().join(","))
            }
            _ => return Err(bad(format!("invalid operation on {name}: APPEND and SUBTRACT require a list config"))),
        };
        setting.change(value.as_deref(), &mut changes).map_err(bad)?;
    }
    Ok(changes)
}
