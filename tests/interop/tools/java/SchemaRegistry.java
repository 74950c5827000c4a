import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.util.*;
import org.apache.kafka.clients.GroupRebalanceConfig;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.internals.*;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.message.JoinGroupRequestData.*;
import org.apache.kafka.common.message.JoinGroupResponseData.JoinGroupResponseMember;
import org.apache.kafka.common.metrics.Metrics;
import org.apache.kafka.common.utils.*;
import org.apache.kafka.common.utils.internals.LogContext;

/** Replays Confluent Schema Registry 8.3.1: its store in a compacted topic, and its election in a group of its own type. */
public class SchemaRegistry extends Replay {
    static final String NOOP_KEY = "{\"keytype\":\"NOOP\",\"magic\":0}";

    public static void main(String[] args) throws Exception {
        run(args, 1, SchemaRegistry.class);
    }

    static void schemaRegistry(String name) throws Exception {
        try (Admin admin = admin()) {
            check(!admin.listTopics().names().get().contains(name), "the topic exists");
            short replicas = (short) Math.min(3, admin.describeCluster().nodes().get().size());
            admin.createTopics(List.of(new NewTopic(name, 1, replicas).configs(Map.of("cleanup.policy", "compact")))).all().get();
            // A second instance refuses to start unless these hold.
            eventually(() -> equal(1, describeTopic(admin, name).partitions().size()));
            eventually(() -> equal("compact", describe(admin, topicResource(name)).get("cleanup.policy").value()));
        }
        store(name);

        var second = new Instance(name, "host-2");
        eventually(() -> equal("host-2", second.leader));
        var first = new Instance(name, "host-1");
        eventually(() -> equal(List.of("host-1", "host-1"), List.of(first.leader, second.leader)));
        first.leave();
        eventually(() -> equal("host-2", second.leader));
        second.leave();
    }

    /** An instance finds the end of the topic by writing a tombstone, and reads until it gets that offset. */
    static void store(String topic) throws Exception {
        var partition = List.of(new TopicPartition(topic, 0));
        var reader = Map.of("group.id", "schema-registry-host-1-8081", "client.id", "KafkaStore-reader-" + topic,
            "auto.offset.reset", "earliest", "enable.auto.commit", "false");
        try (var producer = producer(Map.of("acks", "-1", "enable.idempotence", "true")); var consumer = consumer(reader)) {
            equal(1, consumer.partitionsFor(topic).size());
            consumer.assign(partition);
            consumer.seekToBeginning(partition);
            for (long version = 0; version < 3; version++) {
                equal(2 * version, producer.send(new ProducerRecord<>(topic, 0, NOOP_KEY, null)).get().offset());
                equal(Arrays.asList((String) null), poll(consumer, 1));
                String key = "{\"keytype\":\"SCHEMA\",\"subject\":\"orders-value\",\"version\":" + version + ",\"magic\":1}";
                producer.send(new ProducerRecord<>(topic, 0, key, "schema " + version)).get();
                equal(List.of("schema " + version), poll(consumer, 1));
            }
        }
    }

    /** A member of the group. The one that assigns names the lowest host as the leader of the registry. */
    static class Instance extends AbstractCoordinator {
        final String host;
        final Thread thread = new Thread(this::takePart);
        volatile String leader = "";
        volatile boolean isClosing;

        Instance(String group, String host) throws Exception {
            super(new GroupRebalanceConfig(10_000, 300_000, 3_000, group, Optional.empty(), "", 100, 1_000),
                new LogContext(), networkClient(), new Metrics(), "registry", Time.SYSTEM);
            this.host = host;
            thread.start();
        }

        /** Borrows the network client of an idle consumer, which is shorter than building one. */
        static ConsumerNetworkClient networkClient() throws Exception {
            Object owner = consumer(Map.of());
            for (String name : List.of("delegate", "client")) {
                var field = owner.getClass().getDeclaredField(name);
                field.setAccessible(true);
                owner = field.get(owner);
            }
            return (ConsumerNetworkClient) owner;
        }

        void takePart() {
            while (!isClosing) {
                ensureActiveGroup();
                pollHeartbeat(time.milliseconds());
                client.poll(time.timer(100));
            }
        }

        @Override
        protected String protocolType() {
            return "sr";
        }

        @Override
        protected JoinGroupRequestProtocolCollection metadata() {
            var protocols = new JoinGroupRequestProtocolCollection();
            protocols.add(new JoinGroupRequestProtocol().setName("v0").setMetadata(host.getBytes(StandardCharsets.UTF_8)));
            return protocols;
        }

        @Override
        protected boolean onJoinPrepare(org.apache.kafka.common.utils.Timer timer, int generation, String member) {
            return true;
        }

        @Override
        protected Map<String, ByteBuffer> onLeaderElected(String own, String protocol, List<JoinGroupResponseMember> members, boolean skip) {
            byte[] lowest = members.stream().map(JoinGroupResponseMember::metadata).min(Arrays::compare).orElseThrow();
            var assignments = new HashMap<String, ByteBuffer>();
            members.forEach(member -> assignments.put(member.memberId(), ByteBuffer.wrap(lowest)));
            return assignments;
        }

        @Override
        protected void onJoinComplete(int generation, String member, String protocol, ByteBuffer assignment) {
            leader = StandardCharsets.UTF_8.decode(assignment).toString();
        }

        void leave() throws InterruptedException {
            isClosing = true;
            thread.join();
            close();
        }
    }
}
