//! DescribeCluster: the nodes, and the node to send administrative requests to.

use super::{
    answer::Serve,
    client::{Client, id_of},
    error::ErrorCode,
    metadata, operations,
    wire::{
        DescribeClusterRequest, DescribeClusterResponse, describe_cluster_response::DescribeClusterBroker, message,
    },
};

/// Kafka's code for the endpoint type of brokers; the other type is for tools that talk to KRaft controllers.
const BROKERS: i8 = 1;

impl Serve for DescribeClusterRequest {
    async fn serve(self, client: &Client, _: i16) -> DescribeClusterResponse {
        if self.endpoint_type != BROKERS {
            let error_message =
                Some("this is a broker endpoint, not a controller endpoint; use --bootstrap-server".into());
            let error_code = ErrorCode::MismatchedEndpointType.into();
            return message!(DescribeClusterResponse { error_code, error_message });
        }

        let cluster_authorized_operations =
            operations::allowed(client, operations::CLUSTER, self.include_cluster_authorized_operations);
        let nodes = client.nodes();
        let controller_id = metadata::controller(client, &nodes);
        let broker = |(node, endpoint)| {
            let super::client::Endpoint { host, port } = endpoint;
            let rack = client.broker.rack_of(node).map(Into::into);
            message!(DescribeClusterBroker { broker_id: id_of(node), host, port, rack })
        };

        message!(DescribeClusterResponse {
            cluster_id: metadata::cluster_id(client),
            controller_id,
            cluster_authorized_operations,
            brokers: nodes.into_iter().map(broker).collect(),
        })
    }
}
