//! A Kafka client. Its requests have several topics and partitions wherever the protocol allows that.

/// Lists the partitions of a response, each with its key, its error code and a value.
macro_rules! items {
    ($topics:expr, $name:ident, $partitions:ident, $index:ident, $code:ident, |$item:ident| $value:expr) => {{
        let mut items = Vec::new();
        for topic in $topics {
            for $item in topic.$partitions {
                items.push(((topic.$name.to_string(), $item.$index.cast_unsigned()), $item.$code, $value));
            }
        }
        items
    }};
}

mod connection;
mod groups;
mod mixed;
mod records;
mod security;

use super::{
    Client, for_each_item,
    native::convert::{OPERATIONS, RESOURCES, acl_of_words, acl_words, spelling},
    transaction_ids,
};
use crate::{
    spec::{
        NODES,
        access::{Acl, AclQuery, User},
        groups::{Commit, Consume, TopicPartition},
        leases::{Acquire, Delivery, LeaseId, Verdict},
        logic::Answer,
        logins::{Account, UserChange},
        moves::{Move, Moves},
        producing::{Message, Receipt},
        quotas::{QuotaChange, Quotas},
        reading::{Offsets, Position, Read},
        record::Stored,
        settings::Change,
        topics::{Description, NewTopic},
        transactions::{Ending, TransactionId, Work},
    },
    testbed::Testbed,
};
use connection::{Connections, by_topic, check};
use highwater_gateway::kafka::wire::{self, StrBytes, Uuid, message};
use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

/// The settings that Kafka's clients can set: their native names and Kafka's.
const SETTINGS: [(&str, &str); 10] = [
    ("cleanup.policy", "cleanup.policy"),
    ("retention.ms", "retention.ms"),
    ("retention.bytes", "retention.bytes"),
    ("delete.retention.ms", "delete.retention.ms"),
    ("min.compaction.lag.ms", "min.compaction.lag.ms"),
    ("max.compaction.lag.ms", "max.compaction.lag.ms"),
    ("message.timestamp.type", "message.timestamp.type"),
    ("message.timestamp.after.max.ms", "message.timestamp.after.max.ms"),
    ("max.batch.bytes", "max.message.bytes"),
    ("compression", "compression.type"),
];
const TOPIC_RESOURCE: i8 = 2;

pub struct Kafka {
    pub nodes: Connections,
    transactions: BTreeMap<TransactionId, records::Session>,
    sharers: Vec<groups::Sharer>,
}

/// Returns a setting as Kafka's clients write it, if they can.
pub fn config((name, value): &Change) -> Option<(StrBytes, Option<StrBytes>)> {
    // Kafka's clients may ask for larger batches than the native setting takes.
    if name == "max.batch.bytes" && value.as_deref() == Some("33554433") {
        return None;
    }
    // Kafka's clients may name codecs that the native producer does not have.
    let (_, name) = SETTINGS.into_iter().find(|(native, _)| native == name && value.as_deref() != Some("gzip"))?;
    Some((name.into(), value.as_deref().map(|value| value.replace("unlimited", "-1").as_str().into())))
}

/// Returns the principal, and the codes of the resource type, the pattern type, the operation and the effect.
fn acl_codes(acl: &Acl) -> (StrBytes, [i8; 4]) {
    let (resource, operation) = (spelling(&RESOURCES, &acl.resource).1, spelling(&OPERATIONS, &acl.operation).1);
    let principal = format!("User:{}", acl_words(acl)[0]);
    (principal.as_str().into(), [resource, 3 + i8::from(acl.is_prefix), operation, 2 + i8::from(acl.allows)])
}

impl Kafka {
    pub fn new(bed: &Rc<Testbed>) -> Self {
        let nodes = Connections { bed: bed.clone(), streams: BTreeMap::new() };
        Self { nodes, transactions: BTreeMap::new(), sharers: Vec::new() }
    }

    /// Returns a topic's id and its partitions.
    async fn partitions(&mut self, topic: &str) -> Answer<(Uuid, Vec<TopicPartition>)> {
        use wire::metadata_request::MetadataRequestTopic;
        let topics = Some(vec![message!(MetadataRequestTopic { name: Some(topic.into()) })]);
        let found =
            self.nodes.call(12, message!(wire::MetadataRequest { topics }), |it| it.topics[0].error_code).await?;
        let partitions = found.topics[0].partitions.iter().map(|it| (topic.into(), it.partition_index.cast_unsigned()));
        Ok((found.topics[0].topic_id, partitions.collect()))
    }

    /// Counts a topic's partitions, one on each page.
    async fn count_partitions(&mut self, topic: &str) -> Answer<u32> {
        use wire::describe_topic_partitions_request::{Cursor, TopicRequest};
        let (mut count, mut cursor) = (0, None);
        loop {
            let topics = vec![message!(TopicRequest { name: topic.into() })];
            let request =
                message!(wire::DescribeTopicPartitionsRequest { topics, response_partition_limit: 1, cursor });
            let page = self.nodes.call(0, request, |it| it.topics[0].error_code).await?;
            count += u32::try_from(page.topics[0].partitions.len()).unwrap();
            let Some(next) = page.next_cursor else { return Ok(count) };
            cursor = Some(message!(Cursor { topic_name: next.topic_name, partition_index: next.partition_index }));
        }
    }

    pub async fn alter_configs(
        &mut self,
        resource_type: i8,
        name: &str,
        configs: Vec<(StrBytes, Option<StrBytes>)>,
    ) -> Answer {
        use wire::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
        let alterable = |(name, value): (_, Option<_>)| {
            message!(AlterableConfig { name, config_operation: value.is_none().into(), value })
        };
        let configs = configs.into_iter().map(alterable).collect();
        let resources = vec![message!(AlterConfigsResource { resource_type, resource_name: name.into(), configs })];
        let request =
            message!(wire::IncrementalAlterConfigsRequest { resources, validate_only: self.nodes.bed.is_dry_run() });
        self.nodes.call(1, request, |it| it.responses[0].error_code).await.map(drop)
    }

    /// Sets the targets of partitions; `None` cancels a move.
    async fn reassign(&mut self, targets: Vec<(TopicPartition, Option<Vec<i32>>)>) -> Answer {
        use wire::alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic};
        let partition =
            |number: u32, replicas| message!(ReassignablePartition { partition_index: number.cast_signed(), replicas });
        let topic = |name: &str, partitions| message!(ReassignableTopic { name: name.into(), partitions });
        let topics = by_topic(&targets, |((topic, number), nodes)| (topic, partition(*number, nodes.clone())), topic);
        let request = message!(wire::AlterPartitionReassignmentsRequest { timeout_ms: 10_000, topics });
        let response = self.nodes.call(0, request, |it| it.error_code).await?;
        // A move can end just before it is cancelled. The next observation shows whether it has.
        const NO_REASSIGNMENT_IN_PROGRESS: i16 = 85;
        let codes = response.responses.iter().flat_map(|topic| &topic.partitions).map(|partition| partition.error_code);
        codes.filter(|code| *code != NO_REASSIGNMENT_IN_PROGRESS).try_for_each(check)
    }
}

impl Client for Kafka {
    fn disconnect(&mut self) {
        self.nodes.streams.clear();
    }

    async fn create_topics(&mut self, topics: &[NewTopic]) -> Vec<Answer> {
        use wire::create_topics_request::{CreatableTopic, CreatableTopicConfig};
        let creatable = |topic: &NewTopic| {
            let configs = topic.settings.iter().map(|setting| config(setting).unwrap());
            message!(CreatableTopic {
                name: topic.name.as_str().into(),
                num_partitions: topic.partitions.cast_signed(),
                replication_factor: topic.replicas.try_into().unwrap(),
                configs: configs.map(|(name, value)| message!(CreatableTopicConfig { name, value })).collect(),
            })
        };
        let validate_only = self.nodes.bed.is_dry_run();
        let request = |names: &[String]| {
            let topics = topics.iter().filter(|topic| names.contains(&topic.name)).map(creatable).collect();
            message!(wire::CreateTopicsRequest { topics, timeout_ms: 10_000, validate_only })
        };
        let split = |it: wire::CreateTopicsResponse| {
            it.topics.iter().map(|it| (it.name.to_string(), it.error_code, ())).collect()
        };
        self.nodes.gather(7, &Vec::from_iter(topics.iter().map(|topic| topic.name.clone())), request, split).await
    }

    async fn alter_topic(&mut self, topic: &str, changes: &[Change]) -> Answer {
        use wire::alter_configs_request::{AlterConfigsResource, AlterableConfig};
        // The older request replaces all configs, so a client first reads those that it does not change.
        // The model does not know those of tiering.
        let is_older = self.nodes.bed.call.get().node < 3 && !self.nodes.bed.is_tiered(topic);
        let current = if is_older { self.describe_topic(topic).await.ok() } else { None };
        let Some(current) = current else {
            return self
                .alter_configs(TOPIC_RESOURCE, topic, changes.iter().map(|it| config(it).unwrap()).collect())
                .await;
        };

        let all = BTreeMap::from_iter(current.settings.into_iter().chain(changes.to_vec()));
        let configs = all.into_iter().filter(|(_, value)| value.is_some()).map(|change| config(&change).unwrap());
        let configs = configs.map(|(name, value)| message!(AlterableConfig { name, value })).collect();
        let resources = vec![message!(AlterConfigsResource {
            resource_type: TOPIC_RESOURCE,
            resource_name: topic.into(),
            configs
        })];
        let request = message!(wire::AlterConfigsRequest { resources, validate_only: self.nodes.bed.is_dry_run() });
        self.nodes.call(2, request, |it| it.responses[0].error_code).await.map(drop)
    }

    async fn add_partitions(&mut self, topic: &str, total: u32) -> Answer {
        use wire::create_partitions_request::CreatePartitionsTopic;
        let topics =
            vec![message!(CreatePartitionsTopic { name: topic.into(), count: total.cast_signed(), assignments: None })];
        let request = message!(wire::CreatePartitionsRequest {
            topics,
            timeout_ms: 10_000,
            validate_only: self.nodes.bed.is_dry_run()
        });
        self.nodes.call(3, request, |it| it.results[0].error_code).await.map(drop)
    }

    async fn delete_topics(&mut self, topics: &[String]) -> Vec<Answer> {
        let request = |names: &[String]| {
            let topic_names = names.iter().map(|name| name.as_str().into()).collect();
            message!(wire::DeleteTopicsRequest { topic_names, timeout_ms: 10_000 })
        };
        let split = |it: wire::DeleteTopicsResponse| {
            it.responses.into_iter().map(|it| (it.name.unwrap().to_string(), it.error_code, ())).collect()
        };
        self.nodes.gather(5, topics, request, split).await
    }

    async fn list_topics(&mut self) -> Answer<BTreeSet<String>> {
        let response =
            self.nodes.call(12, message!(wire::MetadataRequest { topics: None }), |it| it.error_code).await?;
        Ok(response.topics.into_iter().map(|topic| topic.name.unwrap().to_string()).collect())
    }

    async fn describe_topic(&mut self, topic: &str) -> Answer<Description> {
        use wire::describe_configs_request::DescribeConfigsResource;
        const SET_FOR_TOPIC: i8 = 1;
        let partitions = self.count_partitions(topic).await?;
        let resource = message!(DescribeConfigsResource {
            resource_type: TOPIC_RESOURCE,
            resource_name: topic.into(),
            configuration_keys: None
        });
        let request = message!(wire::DescribeConfigsRequest { resources: vec![resource] });
        let configs = self.nodes.call(4, request, |it| it.results[0].error_code).await?.results.remove(0).configs;

        let setting = |(native, name): (&str, &str)| {
            let config = configs.iter().find(|it| it.name.as_str() == name && it.config_source == SET_FOR_TOPIC);
            (native.into(), config.and_then(|it| Some(it.value.as_ref()?.replace("-1", "unlimited"))))
        };
        Ok(Description { partitions, settings: SETTINGS.map(setting).into() })
    }

    async fn delete_records(&mut self, topic: &str, offsets: &Offsets) -> Vec<Answer> {
        use wire::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};
        let partition = |(_, number): &TopicPartition| {
            message!(DeleteRecordsPartition {
                partition_index: number.cast_signed(),
                offset: offsets[number].cast_signed()
            })
        };
        let request = |keys: &[TopicPartition]| {
            let topics = vec![message!(DeleteRecordsTopic {
                name: topic.into(),
                partitions: keys.iter().map(partition).collect()
            })];
            message!(wire::DeleteRecordsRequest { topics, timeout_ms: 10_000 })
        };
        let split = |response: wire::DeleteRecordsResponse| {
            items!(response.topics, name, partitions, partition_index, error_code, |_it| ())
        };
        self.nodes
            .gather(2, &Vec::from_iter(offsets.keys().map(|number| (topic.into(), *number))), request, split)
            .await
    }

    async fn send(&mut self, messages: &[Message]) -> Vec<Answer<Receipt>> {
        let answers = async {
            let session = self.init_producer(None).await?;
            Ok(self.produce(&session, messages).await)
        };
        for_each_item(messages.len(), answers.await)
    }

    async fn read(&mut self, read: &Read) -> Answer<Vec<Stored>> {
        self.fetch(read).await
    }

    async fn offsets(&mut self, topic: &str, position: Position) -> Answer<Offsets> {
        self.list_offsets(topic, position).await
    }

    async fn consume(&mut self, requests: &[Consume]) -> Answer<Vec<BTreeMap<String, Vec<Stored>>>> {
        Ok(vec![self.run_member(&requests[0]).await?])
    }

    async fn commit(&mut self, group: &str, commits: &[Commit]) -> Vec<Answer> {
        self.commit_as(&groups::Member::default(), group, commits).await
    }

    async fn committed(&mut self, group: &str, topic: &str) -> Answer<Offsets> {
        if self.nodes.bed.call.get().node > 1 {
            return self.committed_among_groups(group, topic).await;
        }
        let request = message!(wire::OffsetFetchRequest { group_id: group.into(), topics: None });
        let topics = self.nodes.call(7, request, |it| it.error_code).await?.topics;
        let partitions = topics.iter().filter(|it| it.name.as_str() == topic).flat_map(|topic| &topic.partitions);
        Ok(partitions.map(|it| (it.partition_index.cast_unsigned(), it.committed_offset.cast_unsigned())).collect())
    }

    async fn delete_offsets(&mut self, group: &str, partitions: &[TopicPartition]) -> Vec<Answer> {
        use wire::offset_delete_request::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic};
        if self.nodes.bed.call.get().node == 1 && self.nodes.bed.user() == User::Admin {
            // Committing a negative offset deletes the committed one.
            let commit = |(topic, partition): &TopicPartition| Commit {
                topic: topic.clone(),
                partition: *partition,
                offset: u64::MAX,
                metadata: String::new(),
            };
            return self.commit(group, &Vec::from_iter(partitions.iter().map(commit))).await;
        }

        let partition = |number: u32| message!(OffsetDeleteRequestPartition { partition_index: number.cast_signed() });
        let topic = |name: &str, partitions| message!(OffsetDeleteRequestTopic { name: name.into(), partitions });
        let topics = by_topic(partitions, |(topic, number)| (topic, partition(*number)), topic);
        let response = self
            .nodes
            .call(0, message!(wire::OffsetDeleteRequest { group_id: group.into(), topics }), |it| it.error_code)
            .await;

        let answers = response.map(|response| {
            let items = items!(response.topics, name, partitions, partition_index, error_code, |_it| ());
            partitions.iter().map(|key| check(items.iter().find(|item| item.0 == *key).unwrap().1)).collect()
        });
        for_each_item(partitions.len(), answers)
    }

    async fn delete_group(&mut self, group: &str) -> Answer {
        let request = message!(wire::DeleteGroupsRequest { groups_names: vec![group.into()] });
        self.nodes.call(2, request, |it| it.results[0].error_code).await.map(drop)
    }

    async fn acquire(&mut self, request: &Acquire) -> Answer<Vec<Delivery>> {
        self.share_fetch(request).await
    }

    async fn settle(&mut self, leases: &[LeaseId], verdict: Verdict) -> Vec<Answer> {
        vec![self.share_acknowledge(leases, verdict).await; leases.len()]
    }

    async fn begin(&mut self, id: TransactionId, work: &Work) -> Answer {
        let session = self.init_producer(Some(format!("transaction-{id}").as_str().into())).await?;
        if let Err(refusal) = self.write(&session, &work.messages, &work.commits).await {
            self.end_session(&session, Ending::Abandon).await?;
            return Err(refusal);
        }
        self.transactions.insert(id, session);
        Ok(())
    }

    async fn end(&mut self, id: TransactionId, ending: Ending) -> Answer {
        let session = self.transactions.remove(&id).unwrap();
        self.end_session(&session, ending).await
    }

    async fn create_acls(&mut self, acls: &[Acl]) -> Answer {
        let creation = |acl: &Acl| {
            let (principal, [resource_type, resource_pattern_type, operation, permission_type]) = acl_codes(acl);
            let (resource_name, host) = (acl.name.as_str().into(), "*".into());
            message!(wire::create_acls_request::AclCreation {
                resource_type,
                resource_name,
                resource_pattern_type,
                principal,
                host,
                operation,
                permission_type
            })
        };
        let request = message!(wire::CreateAclsRequest { creations: acls.iter().map(creation).collect() });
        self.nodes.call(3, request, |it| it.results.iter().map(|it| it.error_code).max().unwrap()).await.map(drop)
    }

    async fn delete_acls(&mut self, acls: &[Acl]) -> Answer {
        let filter = |acl: &Acl| {
            let (principal, [resource_type_filter, pattern_type_filter, operation, permission_type]) = acl_codes(acl);
            let (resource_name_filter, principal_filter) = (Some(acl.name.as_str().into()), Some(principal));
            message!(wire::delete_acls_request::DeleteAclsFilter {
                resource_type_filter,
                resource_name_filter,
                pattern_type_filter,
                principal_filter,
                host_filter: None,
                operation,
                permission_type,
            })
        };
        let request = message!(wire::DeleteAclsRequest { filters: acls.iter().map(filter).collect() });
        self.nodes
            .call(3, request, |it| it.filter_results.iter().map(|it| it.error_code).max().unwrap())
            .await
            .map(drop)
    }

    async fn list_groups(&mut self) -> Answer<BTreeSet<String>> {
        let mut groups = BTreeSet::new();
        for node in 1..=NODES {
            let response = self.nodes.call_node(node, 4, &wire::ListGroupsRequest::default()).await;
            groups.extend(response.groups.iter().map(|group| group.group_id.to_string()));
        }
        Ok(groups)
    }

    async fn list_transactions(&mut self) -> Answer<Vec<TransactionId>> {
        let request = message!(wire::ListTransactionsRequest { state_filters: vec!["Ongoing".into()] });
        let mut states = Vec::new();
        for node in 1..=NODES {
            states.extend(self.nodes.call_node(node, 1, &request).await.transaction_states);
        }
        Ok(transaction_ids(states.iter().map(|state| state.transactional_id.as_str())))
    }

    async fn list_acls(&mut self, query: &AclQuery) -> Answer<BTreeSet<Acl>> {
        const ANY: i8 = 1;
        let request = message!(wire::DescribeAclsRequest {
            resource_type_filter: query.resource.map_or(ANY, |resource| spelling(&RESOURCES, &resource).1),
            resource_name_filter: query.name.as_deref().map(StrBytes::from),
            pattern_type_filter: ANY + i8::from(query.matches_patterns),
            principal_filter: query.user.map(|user| format!("User:{}", user.name()).as_str().into()),
            host_filter: None,
            operation: query.operation.map_or(ANY, |operation| spelling(&OPERATIONS, &operation).1),
            permission_type: query.allows.map_or(ANY, |allows| 2 + i8::from(allows)),
        });

        let mut acls = BTreeSet::new();
        for resource in self.nodes.call(3, request, |it| it.error_code).await?.resources {
            let kind = RESOURCES.iter().find(|row| row.2 == resource.resource_type).unwrap().1;
            let pattern = if resource.pattern_type == 4 { "prefixed" } else { "literal" };
            for acl in &resource.acls {
                let operation = OPERATIONS.iter().find(|row| row.2 == acl.operation).unwrap().1;
                let effect = if acl.permission_type == 3 { "allow" } else { "deny" };
                acls.insert(acl_of_words([&acl.principal, effect, operation, kind, pattern, &resource.resource_name]));
            }
        }
        Ok(acls)
    }

    async fn alter_users(&mut self, changes: &[UserChange]) -> Answer {
        self.alter_password(&changes[0]).await
    }

    async fn list_users(&mut self) -> Answer<BTreeMap<String, Account>> {
        self.describe_passwords().await
    }

    async fn set_quotas(&mut self, changes: &[QuotaChange]) -> Vec<Answer> {
        self.alter_quotas(changes).await
    }

    async fn list_quotas(&mut self) -> Answer<Quotas> {
        self.describe_quotas().await
    }

    async fn start_moves(&mut self, moves: &[Move], _: Option<u64>) -> Answer {
        let target =
            |it: &Move| ((it.topic.clone(), it.partition), Some(it.to.iter().map(|node| node.cast_signed()).collect()));
        self.reassign(moves.iter().map(target).collect()).await
    }

    async fn cancel_moves(&mut self, partitions: &[TopicPartition]) -> Answer {
        self.reassign(partitions.iter().map(|key| (key.clone(), None)).collect()).await
    }

    async fn list_moves(&mut self) -> Answer<Moves> {
        let request = message!(wire::ListPartitionReassignmentsRequest { timeout_ms: 10_000, topics: None });
        let mut moves = Moves::new();
        for topic in self.nodes.call(0, request, |it| it.error_code).await?.topics {
            for it in topic.partitions {
                let to = it
                    .replicas
                    .iter()
                    .filter(|node| !it.removing_replicas.contains(node))
                    .map(|node| node.cast_unsigned());
                moves.insert((topic.name.to_string(), it.partition_index.cast_unsigned()), to.collect());
            }
        }
        Ok(moves)
    }
}
