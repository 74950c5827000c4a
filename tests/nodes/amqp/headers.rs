//! The headers of other protocols in JMS messages, and the reverse.

use super::fixture::{Cluster, run};
use highwater_client::Record;
use highwater_gateway::amqp::{message::TestMessage, protocol::Value};
use highwater_protocol::{batch::RecordHeader, filter::Filter, types::TopicName};

const ORDERS: TopicName = TopicName::from_static("orders");
const NAMES: [&str; 6] = ["priority", "target-queue", "expires-at-ms", "deliver-at-ms", "content-type", "reply-id"];

fn properties(message: &TestMessage) -> Vec<(&str, Value<'_>)> {
    message.properties.iter().collect()
}

#[test]
fn headers_of_other_protocols_hide_no_message_and_are_its_properties() {
    run(1, async |cluster: &Cluster| {
        cluster.create_topic("orders", 1).await;
        let record = NAMES.into_iter().fold(Record::new(ORDERS, "a"), |record, name| record.header(name, "1"));
        cluster.native(1).publish(record).await.unwrap();

        let client = cluster.connect(1).await;
        let link = client.receiver("orders", "queue").await.unwrap();
        let received = client.drain(link, 10).await.unwrap().pop().expect("the message should be delivered");
        let expected = NAMES.into_iter().fold(TestMessage::text("a"), |it, name| it.property(name, Value::String("1")));
        assert_eq!((properties(&received.message), received.message.ttl_ms), (properties(&expected), None));

        let selector = Filter::from_selector("priority = 'high'").unwrap();
        assert!(selector.matches(&[RecordHeader::new("priority", "high")]));
    });
}

#[test]
fn properties_with_reserved_names_are_headers_without_a_meaning() {
    run(1, async |cluster: &Cluster| {
        let message = NAMES.into_iter().fold(TestMessage::text("a"), |it, name| it.property(name, Value::String("1")));
        let client = cluster.connect(1).await;
        client.send(client.sender("orders", "queue").await.unwrap(), &message, None).await.unwrap();

        let record = cluster.records("orders").await.remove(0);
        for name in NAMES {
            assert_eq!(record.header_text(&format!("amqp-{name}-property")), Some("1"), "{name}");
        }
        let link = client.receiver("orders", "queue").await.unwrap();
        assert_eq!(properties(&client.drain(link, 10).await.unwrap()[0].message), properties(&message));
    });
}
