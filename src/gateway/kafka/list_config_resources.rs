//! ListConfigResources: the resources that have configs.

use super::{
    answer::Serve,
    client::Client,
    describe_configs::{BROKER, TOPIC},
    wire::{
        ListConfigResourcesRequest, ListConfigResourcesResponse, StrBytes,
        list_config_resources_response::ConfigResource, message,
    },
};

impl Serve for ListConfigResourcesRequest {
    async fn serve(self, client: &Client, version: i16) -> ListConfigResourcesResponse {
        // The oldest version asks for client metrics resources only, of which there are none.
        let is_wanted = |kind| version > 0 && (self.resource_types.is_empty() || self.resource_types.contains(&kind));
        let resource = |name: StrBytes, kind| message!(ConfigResource { resource_name: name, resource_type: kind });
        let mut config_resources = Vec::new();
        if is_wanted(TOPIC) {
            let topics = client.topics(None).await.unwrap_or_default();
            config_resources.extend(topics.iter().map(|topic| resource(topic.name.as_str().into(), TOPIC)));
        }
        if is_wanted(BROKER) {
            config_resources.extend(client.nodes().into_keys().map(|node| resource(node.to_string().into(), BROKER)));
        }
        message!(ListConfigResourcesResponse { config_resources })
    }
}
