import java.nio.charset.StandardCharsets;
import java.util.*;
import java.util.stream.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.acl.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.quota.*;
import org.apache.kafka.common.resource.*;

/** Replays the entity operators of Strimzi 1.2.0. A reconciliation must find nothing to change after the one before it. */
public class Strimzi extends Replay {
    static final List<String> QUOTAS =
        List.of("producer_byte_rate", "consumer_byte_rate", "request_percentage", "controller_mutation_rate");

    public static void main(String[] args) throws Exception {
        run(args, 1, Strimzi.class);
    }

    static void topicOperator(String topic) throws Exception {
        try (Admin admin = admin()) {
            for (Node node : admin.describeCluster().nodes().get()) {
                Config config = describe(admin, new ConfigResource(ConfigResource.Type.BROKER, node.idString()));
                check(Set.of("true", "false").contains(config.get("auto.create.topics.enable").value()), "not a boolean");
                check(Integer.parseInt(config.get("min.insync.replicas").value()) > 0, "no minimum");
            }

            fails("UnknownTopicOrPartition", () -> describeTopic(admin, topic));
            var spec = Map.of("min.insync.replicas", "1", "retention.ms", "7200000", "segment.bytes", "1073741824");
            var request = List.of(new NewTopic(topic, 1, (short) 3).configs(spec));
            Uuid id = admin.createTopics(request).topicId(topic).get();
            fails("TopicExists", () -> admin.createTopics(request).all().get());
            eventually(() -> equal(id, describeTopic(admin, topic).topicId()));
            eventually(() -> equal(List.of(), changes(admin, topic, spec)));

            for (var edited : List.of(
                    Map.of("cleanup.policy", "compact,delete", "min.cleanable.dirty.ratio", "0.1", "retention.ms", "-1"),
                    Map.of("max.message.bytes", "52428800", "compression.type", "gzip", "min.insync.replicas", "2"),
                    Map.of("max.message.bytes", "1048588", "compression.type", "uncompressed", "retention.bytes", "-1"),
                    Map.<String, String>of())) {
                admin.incrementalAlterConfigs(Map.of(topicResource(topic), changes(admin, topic, edited))).all().get();
                eventually(() -> equal(List.of(), changes(admin, topic, edited)));
            }

            admin.createPartitions(Map.of(topic, NewPartitions.increaseTo(2))).all().get();
            eventually(() -> equal(2, describeTopic(admin, topic).partitions().size()));
            // The operator asks for these when `replicas` differs from the topic's.
            equal(Map.of(), admin.listPartitionReassignments(Set.of(new TopicPartition(topic, 0))).reassignments().get());
            admin.deleteTopics(List.of(topic)).all().get();
            fails("UnknownTopicOrPartition", () -> admin.deleteTopics(List.of(topic)).all().get());
        }
    }

    /** Compares a topic with its `KafkaTopic` as the operator does: values as text, and other own configs are deleted. */
    static List<AlterConfigOp> changes(Admin admin, String topic, Map<String, String> spec) throws Exception {
        var changes = new ArrayList<AlterConfigOp>();
        for (ConfigEntry found : describe(admin, topicResource(topic)).entries()) {
            var wanted = new ConfigEntry(found.name(), spec.get(found.name()));
            if (wanted.value() != null && !wanted.value().equals(found.value())) {
                changes.add(new AlterConfigOp(wanted, AlterConfigOp.OpType.SET));
            } else if (wanted.value() == null && found.source() == ConfigEntry.ConfigSource.DYNAMIC_TOPIC_CONFIG) {
                changes.add(new AlterConfigOp(wanted, AlterConfigOp.OpType.DELETE));
            }
        }
        return changes;
    }

    static void userOperator(String user) throws Exception {
        try (Admin admin = admin()) {
            // The operator sets the password again at every reconciliation, with the same salt.
            var info = new ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, 4096);
            byte[] password = "a-generated-password".getBytes(StandardCharsets.UTF_8);
            byte[] salt = "1f0k2m9x7c4v8b3n6q5w0e1r2t".getBytes(StandardCharsets.UTF_8);
            for (int round = 0; round < 2; round++) {
                admin.alterUserScramCredentials(List.of(new UserScramCredentialUpsertion(user, info, password, salt))).all().get();
            }
            eventually(() -> check(admin.describeUserScramCredentials().users().get().contains(user), "the user is missing"));

            // A user that logs in with a certificate has the second name.
            for (String name : List.of(user, "CN=" + user)) {
                reconcileQuotas(admin, name, Map.of("producer_byte_rate", 1048576.0, "consumer_byte_rate", 2097152.0));
                reconcileQuotas(admin, name, Map.of("consumer_byte_rate", 4096.0));
                reconcileQuotas(admin, name, Map.of());
                reconcileAcls(admin, name);
            }

            List<UserScramCredentialAlteration> deletion = List.of(new UserScramCredentialDeletion(user, info.mechanism()));
            admin.alterUserScramCredentials(deletion).all().get();
            fails("ResourceNotFound", () -> admin.alterUserScramCredentials(deletion).all().get());
        }
    }

    /** The operator names all four quotas, and removes those that the `KafkaUser` lacks. */
    static void reconcileQuotas(Admin admin, String user, Map<String, Double> spec) throws Exception {
        var entity = new ClientQuotaEntity(Map.of(ClientQuotaEntity.USER, user));
        var changes = QUOTAS.stream().map(key -> new ClientQuotaAlteration.Op(key, spec.get(key))).toList();
        admin.alterClientQuotas(List.of(new ClientQuotaAlteration(entity, changes))).all().get();
        eventually(() -> equal(spec, admin.describeClientQuotas(ClientQuotaFilter.all()).entities().get().getOrDefault(entity, Map.of())));
    }

    /** Creates and deletes an ACL for each operation that a `KafkaUser` can name, on each type of resource. */
    static void reconcileAcls(Admin admin, String user) throws Exception {
        var resources = List.of(new ResourcePattern(ResourceType.TOPIC, "orders", PatternType.LITERAL),
            new ResourcePattern(ResourceType.GROUP, "shop-", PatternType.PREFIXED),
            new ResourcePattern(ResourceType.TRANSACTIONAL_ID, "*", PatternType.LITERAL),
            new ResourcePattern(ResourceType.CLUSTER, "kafka-cluster", PatternType.LITERAL));
        var acls = new HashSet<AclBinding>();
        for (String operation : "READ WRITE CREATE DELETE ALTER DESCRIBE CLUSTER_ACTION ALTER_CONFIGS DESCRIBE_CONFIGS IDEMPOTENT_WRITE ALL".split(" ")) {
            var entry = new AccessControlEntry("User:" + user, "*", AclOperation.valueOf(operation), AclPermissionType.ALLOW);
            resources.forEach(resource -> acls.add(new AclBinding(resource, entry)));
        }

        admin.createAcls(acls).all().get();
        eventually(() -> equal(acls, aclsOf(admin, user)));
        admin.deleteAcls(acls.stream().map(AclBinding::toFilter).toList()).all().get();
        eventually(() -> equal(Set.of(), aclsOf(admin, user)));
    }

    static Set<AclBinding> aclsOf(Admin admin, String user) throws Exception {
        var all = admin.describeAcls(AclBindingFilter.ANY).values().get().stream();
        return all.filter(it -> it.entry().principal().equals("User:" + user)).collect(Collectors.toSet());
    }
}
