//! Requests for several topics, of the kinds that the other operations make for one.

use super::Kafka;
use crate::spec::access::Operation;
use highwater_gateway::kafka::wire::{self, message};
use std::collections::BTreeMap;

const TOPIC_AUTHORIZATION_FAILED: i16 = 29;

impl Kafka {
    /// Makes one request that needs a right on each of some topics, and returns whether each was denied. It asks to
    /// change only those that are marked as forbidden.
    pub async fn try_topics(&mut self, right: Operation, topics: &[(String, bool)]) -> BTreeMap<String, bool> {
        let bed = self.nodes.bed.clone();

        /// Takes the request with its list, an item of that, and the response's list with a name and an error code.
        macro_rules! call {
            (
                $version:literal $request:ident.$list:ident, |$name:ident, $is_forbidden:pat_param| $item:expr,
                $results:ident, |$result:ident| $outcome:expr
            ) => {{
                let items = topics.iter().map(|(name, is_forbidden)| {
                    let ($name, $is_forbidden) = (wire::StrBytes::from(name.as_str()), *is_forbidden);
                    $item
                });
                let request = message!(wire::$request { $list: items.collect() });
                let response = self.nodes.call_node(bed.endpoint().1, $version, &request).await;
                let outcomes = response.$results.iter().map(|$result| $outcome);
                outcomes.map(|(name, code)| (name.to_string(), code == TOPIC_AUTHORIZATION_FAILED)).collect()
            }};
        }

        use wire::{
            create_partitions_request::CreatePartitionsTopic,
            delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic},
            describe_configs_request::DescribeConfigsResource,
            fetch_request::{FetchPartition, FetchTopic},
            incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig},
            list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
        };
        let resource_type = super::TOPIC_RESOURCE;
        match right {
            Operation::Read => call!(
                12 FetchRequest.topics,
                |topic, _| message!(FetchTopic { topic, partitions: vec![FetchPartition::default()] }),
                responses, |result| (&result.topic, result.partitions[0].error_code)
            ),
            Operation::Describe => call!(
                7 ListOffsetsRequest.topics,
                |name, _| message!(ListOffsetsTopic { name, partitions: vec![ListOffsetsPartition::default()] }),
                topics, |result| (&result.name, result.partitions[0].error_code)
            ),
            Operation::DescribeConfigs => call!(
                4 DescribeConfigsRequest.resources,
                |resource_name, _| message!(DescribeConfigsResource { resource_type, resource_name }),
                results, |result| (&result.resource_name, result.error_code)
            ),
            Operation::AlterConfigs => call!(
                1 IncrementalAlterConfigsRequest.resources,
                |resource_name, is_forbidden| {
                    let config = message!(AlterableConfig { name: "retention.ms".into(), value: Some("77777".into()) });
                    let configs = Vec::from_iter(is_forbidden.then_some(config));
                    message!(AlterConfigsResource { resource_type, resource_name, configs })
                },
                responses, |result| (&result.resource_name, result.error_code)
            ),
            Operation::Alter => call!(
                3 CreatePartitionsRequest.topics,
                |name, is_forbidden| {
                    let count = bed.partition_count(&name).unwrap().cast_signed() + i32::from(is_forbidden);
                    message!(CreatePartitionsTopic { name, count, assignments: None })
                },
                results, |result| (&result.name, result.error_code)
            ),
            Operation::Delete => call!(
                2 DeleteRecordsRequest.topics,
                |name, is_forbidden| {
                    // The offset -1 stands for the high watermark.
                    let partitions = vec![message!(DeleteRecordsPartition { offset: -i64::from(is_forbidden) })];
                    message!(DeleteRecordsTopic { name, partitions })
                },
                topics, |result| (&result.name, result.partitions[0].error_code)
            ),
            _ => panic!("the requests that need {right:?} have several topics in other steps"),
        }
    }
}
