import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.*;
import org.apache.kafka.common.acl.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.quota.*;
import org.apache.kafka.common.resource.*;

/**
 * Replays Kafka UI 1.5.0 and AKHQ 0.25.1. A case gets the name of a topic with three partitions of ten records, and of a
 * group that has committed offset 4 in each.
 */
public class Consoles extends Replay {
    public static void main(String[] args) throws Exception {
        run(args, 1, Consoles.class);
    }

    static void kafkaUi(String name) throws Exception {
        try (Admin admin = admin()) {
            kafkaUiVersion(admin);
            kafkaUiStatistics(admin, name);
            kafkaUiMessages(admin, name);
            kafkaUiGroup(admin, name);
            kafkaUiTopic(admin, name + "-created");
            kafkaUiBroker(admin, name);
            kafkaUiSecurity(admin, name);
        }
    }

    /** Without a version, Kafka UI hides quotas and cannot edit ACLs. */
    static void kafkaUiVersion(Admin admin) throws Exception {
        Node controller = admin.describeCluster().controller().get();
        equal("true", describe(admin, brokerResource(controller.id())).get("delete.topic.enable").value());
        var level = admin.describeFeatures().featureMetadata().get().finalizedFeatures().get("metadata.version");
        check(level != null, "the feature metadata.version is missing");
        System.out.println("metadata.version " + level.maxVersionLevel());

        var options = new DescribeClusterOptions().includeAuthorizedOperations(true);
        check(admin.describeCluster(options).authorizedOperations().get().contains(AclOperation.ALTER), "ACLs are read-only");
    }

    /** The periodic scrape. Most errors in it make Kafka UI show the cluster as offline. */
    static void kafkaUiStatistics(Admin admin, String name) throws Exception {
        check(admin.describeMetadataQuorum().quorumInfo().get().voters().size() > 0, "no voters");
        requireSizes(admin, name);

        var names = admin.listTopics(new ListTopicsOptions().listInternal(true)).names().get();
        var partitions = partitions(admin.describeTopics(names).allTopicNames().get().values());
        var first = new TopicPartition(name, 0);
        equal(0L, admin.listOffsets(toEach(partitions, OffsetSpec.earliest())).all().get().get(first).offset());
        equal(10L, admin.listOffsets(toEach(partitions, OffsetSpec.latest())).all().get().get(first).offset());
        var options = new DescribeConfigsOptions().includeSynonyms(true).includeDocumentation(true);
        admin.describeConfigs(names.stream().map(Replay::topicResource).toList(), options).all().get();
        equal(1, admin.describeProducers(partitions).all().get().get(first).activeProducers().size());

        var offsets = admin.listConsumerGroupOffsets(toEach(describeGroups(admin, name), new ListConsumerGroupOffsetsSpec()));
        equal(4L, offsets.all().get().get(name).get(first).offset());
    }

    static void kafkaUiMessages(Admin admin, String topic) throws Exception {
        var first = new TopicPartition(topic, 0);
        try (var producer = producer(Map.of())) {
            equal(10L, producer.send(new ProducerRecord<>(topic, 0, "key", "published")).get().offset());
        }
        try (var consumer = consumer(Map.of("auto.offset.reset", "earliest", "enable.auto.commit", "false",
                "allow.auto.create.topics", "false"))) {
            equal(3, consumer.partitionsFor(topic).size());
            equal(0L, consumer.beginningOffsets(List.of(first)).get(first));
            equal(11L, consumer.endOffsets(List.of(first)).get(first));
            equal(0L, consumer.offsetsForTimes(Map.of(first, 1L)).get(first).offset());
            consumer.assign(List.of(first));
            consumer.seek(first, 10);
            equal(List.of("published"), poll(consumer, 1));
        }
        var deleted = admin.deleteRecords(Map.of(first, RecordsToDelete.beforeOffset(11)));
        equal(11L, deleted.lowWatermarks().get(first).get().lowWatermark());
    }

    static void kafkaUiGroup(Admin admin, String name) throws Exception {
        var second = new TopicPartition(name, 1);
        long start = admin.listOffsets(Map.of(second, OffsetSpec.forTimestamp(1))).all().get().get(second).offset();
        admin.alterConsumerGroupOffsets(name, Map.of(second, new OffsetAndMetadata(start))).all().get();
        equal(0L, committed(admin, name).get(second).offset());
        deleteOffsetsAndGroup(admin, name);
    }

    static void kafkaUiTopic(Admin admin, String topic) throws Exception {
        // The fields of the form for a new topic.
        var configs = Map.of("cleanup.policy", "delete", "retention.ms", "604800000", "retention.bytes", "-1",
            "max.message.bytes", "1000012", "min.insync.replicas", "1");
        admin.createTopics(List.of(new NewTopic(topic, Optional.of(1), Optional.of((short) 1)).configs(configs))).all().get();
        eventually(() -> equal(configs, ownConfigs(admin, topic)));

        var changes = new ArrayList<AlterConfigOp>();
        for (var config : configs.entrySet()) {
            var entry = new ConfigEntry(config.getKey(), config.getValue());
            changes.add(new AlterConfigOp(entry, AlterConfigOp.OpType.DELETE));
        }
        changes.add(new AlterConfigOp(new ConfigEntry("segment.ms", "60000"), AlterConfigOp.OpType.SET));
        admin.incrementalAlterConfigs(Map.of(topicResource(topic), changes)).all().get();
        eventually(() -> equal(Map.of("segment.ms", "60000"), ownConfigs(admin, topic)));

        // Kafka UI raises the replication factor by appending brokers to the replicas.
        var replicas = new LinkedHashSet<>(List.of(describeTopic(admin, topic).partitions().get(0).leader().id()));
        replicas.addAll(brokers(admin));
        var target = Optional.of(new NewPartitionReassignment(List.copyOf(replicas)));
        admin.alterPartitionReassignments(Map.of(new TopicPartition(topic, 0), target)).all().get();
        eventually(() -> equal(replicas.size(), describeTopic(admin, topic).partitions().get(0).isr().size()));
        growAndDelete(admin, topic);
    }

    static void kafkaUiBroker(Admin admin, String topic) throws Exception {
        int broker = describeTopic(admin, topic).partitions().get(0).leader().id();
        var rate = new ConfigEntry("leader.replication.throttled.rate", "50000000");
        for (var operation : List.of(AlterConfigOp.OpType.SET, AlterConfigOp.OpType.DELETE)) {
            admin.incrementalAlterConfigs(Map.of(brokerResource(broker), List.of(new AlterConfigOp(rate, operation)))).all().get();
        }
        String directory = admin.describeLogDirs(List.of(broker)).allDescriptions().get().get(broker).keySet().iterator().next();
        admin.alterReplicaLogDirs(Map.of(new TopicPartitionReplica(topic, 0, broker), directory)).all().get();
    }

    static void kafkaUiSecurity(Admin admin, String name) throws Exception {
        var acl = readAcl(name);
        admin.createAcls(List.of(acl)).all().get();
        eventually(() -> check(admin.describeAcls(AclBindingFilter.ANY).values().get().contains(acl), "the ACL is missing"));
        equal(List.of(acl), List.copyOf(admin.deleteAcls(List.of(acl.toFilter())).all().get()));

        var entity = new ClientQuotaEntity(Map.of(ClientQuotaEntity.USER, name, ClientQuotaEntity.CLIENT_ID, "shop"));
        var filter = ClientQuotaFilter.containsOnly(List.of(ClientQuotaFilterComponent.ofEntity(ClientQuotaEntity.USER, name),
            ClientQuotaFilterComponent.ofEntity(ClientQuotaEntity.CLIENT_ID, "shop")));
        for (Double limit : Arrays.asList(1e6, null)) {
            var change = new ClientQuotaAlteration.Op("consumer_byte_rate", limit);
            admin.alterClientQuotas(List.of(new ClientQuotaAlteration(entity, List.of(change)))).all().get();
            var expected = limit == null ? null : Map.of("consumer_byte_rate", limit);
            for (var each : List.of(ClientQuotaFilter.all(), filter)) {
                eventually(() -> equal(expected, admin.describeClientQuotas(each).entities().get().get(entity)));
            }
        }
    }

    static void akhq(String name) throws Exception {
        try (Admin admin = admin()) {
            check(!admin.describeCluster().clusterId().get().isEmpty(), "no cluster id");
            admin.describeConfigs(brokers(admin).stream().map(Consoles::brokerResource).toList()).all().get();
            requireSizes(admin, name);
            for (String group : describeGroups(admin, name)) {
                committed(admin, group);
            }

            var acl = readAcl(name);
            admin.createAcls(List.of(acl)).all().get();
            var ofTopic = new ResourcePatternFilter(ResourceType.TOPIC, name, PatternType.MATCH);
            var filter = new AclBindingFilter(ofTopic, AccessControlEntryFilter.ANY);
            eventually(() -> equal(List.of(acl), List.copyOf(admin.describeAcls(filter).values().get())));

            akhqMessages(admin, name);
            akhqTopic(admin, name + "-created");
            deleteOffsetsAndGroup(admin, name);
        }
    }

    static void akhqMessages(Admin admin, String name) throws Exception {
        var first = new TopicPartition(name, 0);
        var defaults = Map.of("max.poll.records", "25000", "isolation.level", "read_committed",
            "enable.auto.commit", "false", "default.api.timeout.ms", "15000");
        try (var consumer = consumer(defaults); var producer = producer(Map.of())) {
            // The list of topics finds each start by the timestamp 0, also in internal topics.
            var names = admin.listTopics(new ListTopicsOptions().listInternal(true)).names().get();
            var partitions = partitions(admin.describeTopics(names).allTopicNames().get().values());
            equal(0L, consumer.offsetsForTimes(toEach(partitions, 0L)).get(first).offset());
            equal(10L, consumer.endOffsets(partitions).get(first));
            admin.describeConfigs(names.stream().map(Replay::topicResource).toList()).all().get();

            // A record, and the tombstone with which AKHQ deletes it.
            producer.send(new ProducerRecord<>(name, 0, "key", "published")).get();
            producer.send(new ProducerRecord<>(name, 0, "key", null)).get();
            consumer.assign(List.of(first));
            consumer.seek(first, 10);
            equal(Arrays.asList("published", null), poll(consumer, 2));
        }
        equal(12L, admin.deleteRecords(Map.of(first, RecordsToDelete.beforeOffset(12))).lowWatermarks().get(first).get().lowWatermark());

        var inGroup = new HashMap<>(defaults);
        inGroup.put("group.id", name);
        try (var consumer = consumer(inGroup)) {
            consumer.commitSync(Map.of(first, new OffsetAndMetadata(12)));
        }
        equal(12L, committed(admin, name).get(first).offset());
    }

    /** AKHQ changes one config by sending it with all that the topic sets, in an AlterConfigs. */
    @SuppressWarnings("deprecation")
    static void akhqTopic(Admin admin, String topic) throws Exception {
        var configs = new HashMap<>(Map.of("cleanup.policy", "compact", "retention.ms", "86400000"));
        admin.createTopics(List.of(new NewTopic(topic, 1, (short) 1).configs(configs))).all().get();
        eventually(() -> equal(configs, ownConfigs(admin, topic)));

        configs.put("min.compaction.lag.ms", "1000");
        var entries = configs.entrySet().stream().map(it -> new ConfigEntry(it.getKey(), it.getValue())).toList();
        admin.alterConfigs(Map.of(topicResource(topic), new Config(entries))).all().get();
        eventually(() -> equal(configs, ownConfigs(admin, topic)));
        admin.alterConfigs(Map.of(brokerResource(brokers(admin).get(0)), new Config(List.of()))).all().get();
        growAndDelete(admin, topic);
    }

    static void requireSizes(Admin admin, String topic) throws Exception {
        eventually(() -> {
            var brokers = admin.describeLogDirs(brokers(admin)).allDescriptions().get().values();
            var replicas = brokers.stream().flatMap(it -> it.values().stream()).flatMap(it -> it.replicaInfos().entrySet().stream());
            equal(3L * brokers.size(), replicas.filter(it -> it.getKey().topic().equals(topic) && it.getValue().size() > 0).count());
        });
    }

    /** Describes all groups in one call, which fails if one of them does. Returns their ids. */
    static List<String> describeGroups(Admin admin, String empty) throws Exception {
        var groups = admin.listConsumerGroups().all().get().stream().map(ConsumerGroupListing::groupId).toList();
        equal(ConsumerGroupState.EMPTY, admin.describeConsumerGroups(groups).all().get().get(empty).state());
        return groups;
    }

    static void deleteOffsetsAndGroup(Admin admin, String name) throws Exception {
        admin.deleteConsumerGroupOffsets(name, Set.of(new TopicPartition(name, 2))).all().get();
        equal(2, committed(admin, name).size());
        admin.deleteConsumerGroups(List.of(name)).all().get();
        equal(Map.of(), committed(admin, name));
    }

    static void growAndDelete(Admin admin, String topic) throws Exception {
        admin.createPartitions(Map.of(topic, NewPartitions.increaseTo(2))).all().get();
        eventually(() -> equal(2, describeTopic(admin, topic).partitions().size()));
        admin.deleteTopics(List.of(topic)).all().get();
        eventually(() -> check(!admin.listTopics().names().get().contains(topic), "the deleted topic is listed"));
    }

    static Map<TopicPartition, OffsetAndMetadata> committed(Admin admin, String group) throws Exception {
        return admin.listConsumerGroupOffsets(group).partitionsToOffsetAndMetadata().get();
    }

    static AclBinding readAcl(String topic) {
        return new AclBinding(new ResourcePattern(ResourceType.TOPIC, topic, PatternType.LITERAL),
            new AccessControlEntry("User:reader", "*", AclOperation.READ, AclPermissionType.ALLOW));
    }

    static List<Integer> brokers(Admin admin) throws Exception {
        return admin.describeCluster().nodes().get().stream().map(Node::id).toList();
    }

    static ConfigResource brokerResource(int broker) {
        return new ConfigResource(ConfigResource.Type.BROKER, String.valueOf(broker));
    }
}
