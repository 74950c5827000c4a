//! DescribeCluster: the nodes, and the node to send administrative requests to.

use super::{
    client::{Client, to_broker_id},
    error::ErrorCode,
    handler::SimpleHandler,
    metadata, operations,
    wire::{
        DescribeClusterRequest, DescribeClusterResponse, describe_cluster_response::DescribeClusterBroker, message,
    },
};
use highwater_broker::security::auth::Resource;

/// Kafka's code for the endpoint type of brokers; the other type is for tools that talk to KRaft controllers.
const ENDPOINT_TYPE_BROKER: i8 = 1;

impl SimpleHandler for DescribeClusterRequest {
    async fn handle(self, client: &Client, _: i16) -> DescribeClusterResponse {
        if self.endpoint_type != ENDPOINT_TYPE_BROKER {
            let error_message =
                Some("this is a broker endpoint, not a controller endpoint; use --bootstrap-server".into());
            let error_code = ErrorCode::MismatchedEndpointType.into();
            return message!(DescribeClusterResponse { error_code, error_message });
        }

        let cluster_authorized_operations =
            operations::authorized(client, Resource::Cluster, self.include_cluster_authorized_operations);
        let nodes = client.live_brokers();
        let controller_id = metadata::advertised_controller(client, &nodes);
        let broker = |(node, endpoint)| {
            let super::client::Endpoint { host, port } = endpoint;
            let rack = client.broker.rack_of(node).map(Into::into);
            message!(DescribeClusterBroker { broker_id: to_broker_id(node), host, port, rack })
        };

        message!(DescribeClusterResponse {
            cluster_id: metadata::cluster_id(client),
            controller_id,
            cluster_authorized_operations,
            brokers: nodes.into_iter().map(broker).collect(),
        })
    }
}
