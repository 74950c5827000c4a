//! ListConfigResources: the resources that have configs.

use super::{
    client::Client,
    describe_configs::{RESOURCE_BROKER, RESOURCE_TOPIC},
    group_configs::RESOURCE_GROUP,
    group_id,
    handler::SimpleHandler,
    wire::{
        ListConfigResourcesRequest, ListConfigResourcesResponse, StrBytes,
        list_config_resources_response::ConfigResource, message,
    },
};
use highwater_broker::security::auth::Resource;
use highwater_protocol::types::security::Operation;

impl SimpleHandler for ListConfigResourcesRequest {
    async fn handle(self, client: &Client, version: i16) -> ListConfigResourcesResponse {
        if let Err(denied) = client.check(Operation::DescribeConfigs, Resource::Cluster) {
            return message!(ListConfigResourcesResponse { error_code: denied.0.into() });
        }

        // The oldest version asks for client metrics resources only, of which there are none.
        let is_requested = |resource_type| {
            version > 0 && (self.resource_types.is_empty() || self.resource_types.contains(&resource_type))
        };
        let resource = |name: StrBytes, resource_type| message!(ConfigResource { resource_name: name, resource_type });
        let mut config_resources = Vec::new();
        if is_requested(RESOURCE_TOPIC) {
            let topics = client.describe_topics(None);
            config_resources.extend(topics.iter().map(|topic| resource(topic.name.as_str().into(), RESOURCE_TOPIC)));
        }
        if is_requested(RESOURCE_BROKER) {
            config_resources.extend(
                client.live_brokers().into_keys().map(|node| resource(node.to_string().into(), RESOURCE_BROKER)),
            );
        }
        if is_requested(RESOURCE_GROUP) {
            let groups = client.broker.groups_with_settings();
            config_resources
                .extend(groups.iter().map(|it| resource(group_id::from_group_name(it).into(), RESOURCE_GROUP)));
        }
        message!(ListConfigResourcesResponse { config_resources })
    }
}
