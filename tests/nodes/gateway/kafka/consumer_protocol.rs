//! Tests of Kafka's consumer protocol (KIP-848), of group configs, and of the internal topic of offsets.

use super::{
    codes::*,
    fixture::{Connection, ORDERS_0, ORDERS_1, on_cluster, on_one_node, records, sleep_ms, topic},
    group_client::Member,
};
use highwater_broker::operations::classic::parse_assignment;
use highwater_client::NewTopic;
use highwater_gateway::kafka::wire::{
    self, ConsumerGroupHeartbeatRequest, consumer_group_describe_response::DescribedGroup,
    consumer_group_heartbeat_request::TopicPartitions, message,
};
use highwater_protocol::types::{GroupName, NodeId};

const FENCED_MEMBER_EPOCH: i16 = 110;
const UNRELEASED_INSTANCE_ID: i16 = 111;
const UNSUPPORTED_ASSIGNOR: i16 = 112;
const STALE_MEMBER_EPOCH: i16 = 113;
const INVALID_REGULAR_EXPRESSION: i16 = 128;
/// The assignment of both partitions of `orders`, with user data of length -1, in the classic protocol.
const BOTH_PARTITIONS: &[u8] = b"\0\0\0\0\0\x01\0\x06orders\0\0\0\x02\0\0\0\0\0\0\0\x01\xff\xff\xff\xff";

type Edit = fn(&mut ConsumerGroupHeartbeatRequest);

/// A member of the group `g`.
struct Consumer {
    member: Member,
    assigned: Vec<TopicPartitions>,
}

impl Consumer {
    fn new(id: &str) -> Self {
        Self { member: Member { id: id.into(), generation: 0, ..Member::outside("g") }, assigned: Vec::new() }
    }

    /// Returns a heartbeat that confirms the last assignment. A join subscribes to `orders`.
    fn request(&self) -> ConsumerGroupHeartbeatRequest {
        let is_join = self.member.generation == 0;
        message!(ConsumerGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: self.member.id.as_str().into(),
            member_epoch: self.member.generation,
            instance_id: self.member.instance.map(Into::into),
            rebalance_timeout_ms: if is_join { 10_000 } else { -1 },
            subscribed_topic_names: is_join.then(|| vec!["orders".into()]),
            topic_partitions: Some(self.assigned.clone()),
        })
    }

    /// Sends a heartbeat, and returns the number of assigned partitions or the error code.
    async fn send(&mut self, kafka: &mut Connection, request: ConsumerGroupHeartbeatRequest) -> Result<usize, i16> {
        let response = kafka.request(1, request).await;
        if response.error_code != 0 {
            return Err(response.error_code);
        }
        self.member.generation = response.member_epoch;
        if let Some(assignment) = response.assignment {
            let topics = assignment.topic_partitions.into_iter();
            self.assigned = topics
                .map(|it| message!(TopicPartitions { topic_id: it.topic_id, partitions: it.partitions }))
                .collect();
        }
        Ok(self.assigned.iter().map(|topic| topic.partitions.len()).sum())
    }

    async fn heartbeat(&mut self, kafka: &mut Connection) -> Result<usize, i16> {
        self.send(kafka, self.request()).await
    }

    async fn with(&mut self, kafka: &mut Connection, edit: Edit) -> Result<usize, i16> {
        let mut request = self.request();
        edit(&mut request);
        self.send(kafka, request).await
    }
}

async fn describe(kafka: &mut Connection) -> DescribedGroup {
    kafka
        .request(1, message!(wire::ConsumerGroupDescribeRequest { group_ids: vec!["g".into()] }))
        .await
        .groups
        .remove(0)
}

impl Connection {
    /// Sets configs of the group `g`, and returns the error code.
    pub(super) async fn set_group_configs(&mut self, configs: &[(&str, &str)]) -> i16 {
        use wire::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
        let config =
            |&(name, value): &(&str, &str)| message!(AlterableConfig { name: name.into(), value: Some(value.into()) });
        let configs = configs.iter().map(config).collect();
        let resources = vec![message!(AlterConfigsResource { resource_type: 32, resource_name: "g".into(), configs })];
        self.request(1, message!(wire::IncrementalAlterConfigsRequest { resources })).await.responses[0].error_code
    }
}

#[test]
fn partition_moves_to_a_new_consumer_only_after_its_owner_has_given_it_up() {
    on_one_node(async |fixture| {
        let kafka = &mut fixture.connect();
        let (mut a, mut b) = (Consumer::new("a+/="), Consumer::new("b"));
        assert_eq!((a.heartbeat(kafka).await, b.heartbeat(kafka).await), (Ok(2), Ok(0)));
        let first_epoch = a.member.clone();

        assert_eq!((a.heartbeat(kafka).await, b.heartbeat(kafka).await), (Ok(1), Ok(0)));
        assert_eq!(kafka.list_groups(&[], &["consumer"]).await, ["g Reconciling consumer consumer"]);
        assert_eq!(kafka.commit(&a.member, &[(ORDERS_0, 1), (ORDERS_1, 2)]).await, [0, 0]);
        assert_eq!((a.heartbeat(kafka).await, b.heartbeat(kafka).await), (Ok(1), Ok(1)));

        assert_eq!(kafka.commit(&first_epoch, &[(ORDERS_0, 3)]).await, [0], "the member still owns the partition");
        assert_eq!(kafka.commit(&first_epoch, &[(ORDERS_1, 9)]).await, [STALE_MEMBER_EPOCH]);
        assert_eq!(kafka.commit(&Member::outside("g"), &[(ORDERS_1, 9)]).await, [UNKNOWN_MEMBER_ID]);
        assert_eq!(kafka.committed("g").await, [3, 2, -1, -1]);
        for (member_epoch, code) in [(first_epoch.generation, STALE_MEMBER_EPOCH), (a.member.generation, 0)] {
            let member_id = Some(a.member.id.as_str().into());
            let group = message!(wire::offset_fetch_request::OffsetFetchRequestGroup {
                group_id: "g".into(),
                member_id,
                member_epoch
            });
            let response = kafka.request(10, message!(wire::OffsetFetchRequest { groups: vec![group] })).await;
            assert_eq!(response.groups[0].error_code, code);
        }

        let group = describe(kafka).await;
        assert_eq!((&*group.group_state, &*group.assignor_name, group.group_epoch), ("Stable", "uniform", 2));
        assert_eq!(&*group.members[0].member_id, "a+/=");
        assert!(group.members.iter().all(|it| it.assignment == it.target_assignment && it.member_type == 1));
        let native = fixture.native.admin().describe_group(&GroupName::from_static("g")).await.unwrap();
        assert!(native.members.len() == 2 && native.partitions.iter().all(|it| it.member.is_some()));

        assert_eq!(kafka.delete_offsets("g", &[ORDERS_0, ("refunds", 0)]).await, [0, GROUP_SUBSCRIBED_TO_TOPIC, 0]);
        assert_eq!(kafka.delete_groups(&["g"]).await, [NON_EMPTY_GROUP]);
        assert!(a.with(kafka, |it| it.member_epoch = -1).await.is_ok());
        assert_eq!(b.heartbeat(kafka).await, Ok(2));
    });
}

#[test]
fn invalid_consumer_heartbeats_get_kafkas_error_codes() {
    on_one_node(async |fixture| {
        let kafka = &mut fixture.connect();
        let mut a = Consumer::new("a");
        let invalid: [(Edit, i16); 10] = [
            (|it| it.member_id = "".into(), INVALID_REQUEST),
            (|it| it.member_id = "m".repeat(600).into(), INVALID_REQUEST),
            (|it| it.rebalance_timeout_ms = -1, INVALID_REQUEST),
            (|it| it.topic_partitions = None, INVALID_REQUEST),
            (|it| it.subscribed_topic_names = None, INVALID_REQUEST),
            (|it| it.member_epoch = -3, INVALID_REQUEST),
            (|it| it.member_epoch = 1, GROUP_ID_NOT_FOUND),
            (|it| it.server_assignor = Some("sticky".into()), UNSUPPORTED_ASSIGNOR),
            (|it| it.subscribed_topic_regex = Some("a)|(b".into()), INVALID_REGULAR_EXPRESSION),
            (|it| it.subscribed_topic_regex = Some("(a{999}){999}".into()), INVALID_REGULAR_EXPRESSION),
        ];
        for (index, (edit, code)) in invalid.into_iter().enumerate() {
            assert_eq!(a.with(kafka, edit).await, Err(code), "case {index}");
        }
        assert_eq!(describe(kafka).await.error_code, GROUP_ID_NOT_FOUND);

        assert_eq!(a.heartbeat(kafka).await, Ok(2));
        assert_eq!(a.with(kafka, |it| it.member_epoch += 1).await, Err(FENCED_MEMBER_EPOCH));
        assert_eq!(a.with(kafka, |it| it.member_id = "b".into()).await, Err(UNKNOWN_MEMBER_ID));
        assert_eq!(a.heartbeat(&mut fixture.connect_as(Some("other"))).await, Err(GROUP_AUTHORIZATION_FAILED));
    });
}

#[test]
fn regular_expression_matches_whole_names_and_follows_new_topics() {
    on_one_node(async |fixture| {
        let kafka = &mut fixture.connect();
        let mut a = Consumer::new("a");
        let join = |it: &mut ConsumerGroupHeartbeatRequest| {
            it.subscribed_topic_names = None;
            it.subscribed_topic_regex = Some("(^ref.*)|(order)".into());
        };
        assert_eq!(a.with(kafka, join).await, Ok(2));

        fixture.native.admin().create_topic(NewTopic::new(topic("referrals")).partitions(3)).await.unwrap();
        sleep_ms(100).await;
        assert_eq!(a.heartbeat(kafka).await, Ok(5));
        fixture.native.admin().delete_topic(&topic("refunds")).await.unwrap();
        assert_eq!(a.heartbeat(kafka).await, Ok(3));
        a.with(kafka, |it| it.subscribed_topic_regex = Some("".into())).await.unwrap();
        assert_eq!(a.heartbeat(kafka).await, Ok(0));
    });
}

#[test]
fn static_consumer_keeps_its_partitions_while_it_restarts() {
    on_one_node(async |fixture| {
        let kafka = &mut fixture.connect();
        let [mut old, mut new] = ["old", "new"].map(Consumer::new);
        (old.member.instance, new.member.instance) = (Some("i"), Some("i"));
        assert_eq!((old.heartbeat(kafka).await, new.heartbeat(kafka).await), (Ok(2), Err(UNRELEASED_INSTANCE_ID)));

        let epoch = old.member.generation;
        old.with(kafka, |it| (it.member_epoch, it.instance_id) = (-2, None)).await.unwrap();
        assert_eq!(describe(kafka).await.members[0].member_epoch, -2);
        assert_eq!((new.heartbeat(kafka).await, new.member.generation), (Ok(2), epoch));
        assert_eq!(old.with(kafka, |it| it.member_epoch = 1).await, Err(FENCED_INSTANCE_ID));

        let by_instance = Member { instance: Some("i"), ..Member::outside("g") };
        assert_eq!(kafka.leave(&[&by_instance]).await, [0, 0]);
        assert_eq!(kafka.list_groups(&[], &[]).await, ["g Empty consumer consumer"]);
    });
}

#[test]
fn consumer_expires_when_it_is_silent_or_does_not_give_up_partitions() {
    on_one_node(async |fixture| {
        let kafka = &mut fixture.connect();
        assert_eq!(kafka.set_group_configs(&[("consumer.session.timeout.ms", "6000")]).await, 0);
        let [mut a, mut b] = ["a", "b"].map(Consumer::new);
        assert_eq!((a.heartbeat(kafka).await, b.heartbeat(kafka).await), (Ok(2), Ok(0)));

        // The rebalance timeout is 10 s.
        for _ in 0..4 {
            assert_eq!(
                (a.with(kafka, |it| it.topic_partitions = None).await, b.heartbeat(kafka).await),
                (Ok(1), Ok(0))
            );
            sleep_ms(3_000).await;
        }
        assert_eq!((a.heartbeat(kafka).await, b.heartbeat(kafka).await), (Err(UNKNOWN_MEMBER_ID), Ok(2)));
        sleep_ms(6_100).await;
        assert_eq!(b.heartbeat(kafka).await, Err(UNKNOWN_MEMBER_ID));
    });
}

#[test]
fn consumer_has_the_full_rebalance_timeout_for_each_of_consecutive_revocations() {
    on_one_node(async |fixture| {
        let kafka = &mut fixture.connect();
        let join = |it: &mut ConsumerGroupHeartbeatRequest| {
            it.subscribed_topic_names = Some(vec!["orders".into(), "refunds".into()]);
        };
        let mut a = Consumer::new("a");
        assert_eq!(a.with(kafka, join).await, Ok(4));
        Consumer::new("b").with(kafka, join).await.unwrap();
        assert_eq!(a.heartbeat(kafka).await, Ok(2));

        // The rebalance timeout is 10 s.
        for id in ["c", "d"] {
            Consumer::new(id).with(kafka, join).await.unwrap();
        }
        for _ in 0..2 {
            sleep_ms(6_000).await;
            assert_eq!(a.heartbeat(kafka).await, Ok(1));
        }
    });
}

#[test]
fn running_group_migrates_to_the_consumer_protocol_and_back() {
    on_one_node(async |fixture| {
        let kafka = &mut fixture.connect();
        let classic = Member::outside("g").after(&kafka.join(&Member::outside("g"), &["orders"]).await);
        let mut new = Consumer::new("new");
        assert_eq!(new.heartbeat(kafka).await, Err(14), "the classic group is rebalancing");
        let assignment = message!(wire::sync_group_request::SyncGroupRequestAssignment {
            member_id: classic.id.as_str().into(),
            assignment: BOTH_PARTITIONS.into(),
        });
        let sync = message!(wire::SyncGroupRequest {
            group_id: "g".into(),
            generation_id: classic.generation,
            member_id: classic.id.as_str().into(),
            assignments: vec![assignment],
        });
        assert_eq!(kafka.request(5, sync).await.error_code, 0);

        assert_eq!(new.heartbeat(kafka).await, Ok(0));
        assert_eq!(kafka.commit(&classic, &[(ORDERS_1, 4)]).await, [0]);
        assert_eq!(kafka.heartbeat(&classic).await, REBALANCE_IN_PROGRESS);
        let classic = classic.after(&kafka.join(&classic, &["orders"]).await);
        let (code, assignment) = kafka.sync(&classic, &[]).await;
        assert_eq!((code, parse_assignment(&assignment)), (0, Some(vec![("orders", vec![0])])));
        assert_eq!((new.heartbeat(kafka).await, kafka.heartbeat(&classic).await), (Ok(1), 0));
        let members = describe(kafka).await.members;
        assert!(members.len() == 2 && members.iter().all(|it| it.member_type == i8::from(&*it.member_id == "new")));

        new.with(kafka, |it| it.member_epoch = -1).await.unwrap();
        assert_eq!(kafka.heartbeat(&classic).await, REBALANCE_IN_PROGRESS);
        let classic = kafka.join_alone(classic, &["orders"]).await;
        assert_eq!(kafka.list_groups(&[], &[]).await, ["g Stable consumer classic"]);
        assert_eq!(Consumer::new("new").heartbeat(kafka).await, Err(GROUP_ID_NOT_FOUND), "the assignment is opaque");

        assert_eq!(kafka.leave(&[&classic]).await, [0, 0]);
        sleep_ms(100).await;
        assert_eq!(Consumer::new("new").heartbeat(kafka).await, Ok(2));
        assert_eq!(kafka.committed("g").await, [-1, 4, -1, -1]);
    });
}

#[test]
fn consumer_keeps_its_epoch_and_partitions_when_the_coordinator_fails() {
    on_cluster(
        3,
        |_| (),
        async |fixture| {
            let mut a = Consumer::new("a");
            let mut coordinator = NodeId(1);
            while a.heartbeat(&mut fixture.connect_to(coordinator)).await != Ok(2) {
                coordinator = NodeId(coordinator.0 % 3 + 1);
                sleep_ms(100).await;
            }

            let epoch = a.member.generation;
            fixture.cluster.kill(coordinator);
            sleep_ms(10_000).await;
            let mut results = Vec::new();
            for node in (1..=3).map(NodeId).filter(|node| *node != coordinator) {
                results.push(a.heartbeat(&mut fixture.connect_to(node)).await);
            }
            results.sort_unstable();
            assert_eq!((results, a.member.generation), (vec![Ok(2), Err(NOT_COORDINATOR)], epoch));
        },
    );
}

#[test]
fn group_configs_are_validated_described_and_used() {
    on_one_node(async |fixture| {
        let kafka = &mut fixture.connect();
        for config in [
            ("consumer.session.timeout.ms", "4000"),
            ("consumer.session.timeout.ms", "99999999999"),
            ("share.auto.offset.reset", "none"),
            ("errors.deadletterqueue.topic.name", "__x"),
            ("retention.ms", "1"),
        ] {
            assert_eq!(kafka.set_group_configs(&[config]).await, INVALID_CONFIG, "{config:?}");
        }
        let interval = [("consumer.heartbeat.interval.ms", "700")];
        assert_eq!(fixture.connect_as(None).set_group_configs(&interval).await, GROUP_AUTHORIZATION_FAILED);
        assert_eq!(kafka.set_group_configs(&interval).await, 0);
        assert_eq!(kafka.list_groups(&[], &[]).await, [""; 0]);

        let resource = message!(wire::describe_configs_request::DescribeConfigsResource {
            resource_type: 32,
            resource_name: "g".into(),
            configuration_keys: Some(vec![interval[0].0.into(), "share.auto.offset.reset".into()]),
        });
        let described = kafka.request(4, message!(wire::DescribeConfigsRequest { resources: vec![resource] })).await;
        let configs = described.results[0].configs.iter().map(|it| (it.value.as_deref().unwrap(), it.config_source));
        assert_eq!(configs.collect::<Vec<_>>(), [("700", 8), ("latest", 5)]);
        let listed = kafka.request(1, message!(wire::ListConfigResourcesRequest { resource_types: vec![32] })).await;
        assert_eq!(&*listed.config_resources[0].resource_name, "g");
        assert_eq!(kafka.request(1, Consumer::new("a").request()).await.heartbeat_interval_ms, 700);
    });
}

#[test]
fn internal_topic_of_offsets_is_listed_and_read_only() {
    on_one_node(async |fixture| {
        const OFFSETS_0: (&str, i32) = ("__consumer_offsets", 0);
        fixture.announce_listeners().await;
        let kafka = &mut fixture.connect();
        let metadata = kafka.request(12, message!(wire::MetadataRequest { topics: None })).await;
        let listed = metadata.topics.iter().find(|it| it.name.as_deref() == Some(OFFSETS_0.0)).unwrap();
        assert!(listed.is_internal && !listed.partitions.is_empty());
        assert!(
            listed.partitions.iter().all(|it| (it.error_code, it.leader_id, &it.isr_nodes[..]) == (0, 1, &[1][..]))
        );

        let offsets = kafka.list_offsets(&[(OFFSETS_0, -1), ((OFFSETS_0.0, 99), -1)]).await;
        assert_eq!(offsets, [(0, 0, -1), (UNKNOWN_TOPIC_OR_PARTITION, -1, -1)]);
        assert_eq!(kafka.read(&[OFFSETS_0]).await, [""]);
        let (name, partition_indexes) = (OFFSETS_0.0.into(), vec![0]);
        let topics = vec![message!(wire::describe_producers_request::TopicRequest { name, partition_indexes })];
        let producers = kafka.request(0, message!(wire::DescribeProducersRequest { topics })).await;
        assert_eq!(producers.topics[0].partitions[0].error_code, 0);
        assert_eq!(kafka.produce(&[(OFFSETS_0, records("a"))]).await, [(INVALID_TOPIC_EXCEPTION, -1)]);
        let topics = vec![message!(wire::create_topics_request::CreatableTopic { name: OFFSETS_0.0.into() })];
        let created = kafka.request(7, message!(wire::CreateTopicsRequest { topics })).await;
        assert_eq!(created.topics[0].error_code, TOPIC_ALREADY_EXISTS);
        assert_eq!(fixture.topics().await, ["orders/2", "refunds/2"]);
    });
}

#[test]
fn internal_topic_of_offsets_is_assigned_and_accepts_commits() {
    on_one_node(async |fixture| {
        let kafka = &mut fixture.connect();
        let mut a = Consumer::new("a");
        let assigned = a.with(kafka, |it| it.subscribed_topic_regex = Some("__.*".into())).await.unwrap();
        assert!(assigned > 2 && a.assigned.len() == 2, "{assigned} partitions of {} topics", a.assigned.len());

        let offsets = [(("__consumer_offsets", 0), 0), (("__consumer_offsets", 99), 0), (ORDERS_0, 1)];
        assert_eq!(kafka.commit(&a.member, &offsets).await, [0, UNKNOWN_TOPIC_OR_PARTITION, 0]);
        let native = fixture.native.admin().describe_group(&GroupName::from_static("g")).await.unwrap();
        assert!(native.partitions.iter().all(|it| it.topic == "orders"));
    });
}
