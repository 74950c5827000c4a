//! Tests of transactions in a cluster that has a node of an older release.

use super::{
    super::{KafkaClient, batch, run_local, test_node},
    Commit, Producer, Protocol,
};
use highwater_broker::security::auth::Caller;
use highwater_gateway::kafka::wire::{self, message};
use highwater_protocol::{
    api::{self, Code, Message},
    types::{ProducerId, TopicPartition, TransactionalProducer},
};

const UNSUPPORTED_VERSION: i16 = 35;

#[tokio::test(start_paused = true)]
async fn transactions_are_refused_until_all_nodes_are_upgraded_and_other_producers_continue() {
    run_local(async {
        let node = test_node().await;
        let mut client = KafkaClient::new(&node);
        node.register_second_node(api::TRANSACTIONS_SINCE - 1).await;

        let find = || message!(wire::FindCoordinatorRequest { key: "shop".into(), key_type: 1 });
        assert_eq!(client.request(3, find()).await.error_code, UNSUPPORTED_VERSION);

        let broker = node.gateway.broker().for_caller(Caller::in_process());
        let topic = node.controller.metadata().topics.values().next().unwrap().id;
        let producer = TransactionalProducer { id: "shop".parse().unwrap(), producer: ProducerId(1), epoch: 0 };
        let partitions = vec![TopicPartition { topic, partition: 0 }];
        let requests: [Message; 3] = [
            api::InitTransactions { id: producer.id.clone(), timeout_ms: 1_000, current: None }.into(),
            api::EnlistPartitions { producer: producer.clone(), partitions }.into(),
            api::EndTransaction { producer, outcome: Commit, wait: false }.into(),
        ];
        for request in requests {
            assert_eq!(broker.clone().handle_request(request).await.unwrap_err().code, Code::Unsupported);
        }

        // An older replica rejects this batch too, so both assign the same offset to the next.
        let transactional = Producer::unknown("shop", Protocol::First).next_batch(super::ORDERS_0, "x");
        assert_ne!(client.produce(transactional).await.error_code, 0);
        let plain = client.produce(batch(1)).await;
        assert_eq!((plain.error_code, plain.base_offset), (0, 0));
        assert!(node.controller.feature_level() < api::TRANSACTIONS_SINCE);

        node.controller
            .replica_health()
            .set_feature_level(highwater_protocol::types::NodeId(2), api::TRANSACTIONS_SINCE);
        assert_ne!(client.request(3, find()).await.error_code, UNSUPPORTED_VERSION);
        assert_eq!(node.controller.feature_level(), api::TRANSACTIONS_SINCE);
    })
    .await;
}
