// Apache Kafka's own client. ../clients.py describes the subcommands.
import java.io.*;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.header.Header;
import org.apache.kafka.common.header.internals.RecordHeader;
import org.apache.kafka.common.serialization.*;

public class Interop {
    static final String REQUEST_TIMEOUT_MS = System.getenv().getOrDefault("REQUEST_TIMEOUT_MS", "30000");
    static volatile boolean terminated;

    public static void main(String[] args) throws Exception {
        switch (args[0]) {
            case "produce" -> produce(args[1], args[2], args[3], args[4].equals("idempotent"));
            case "consume" -> consume(args[1], args[2], args[3]);
            default -> admin(args[1], args[2]);
        }
    }

    static void produce(String servers, String topic, String codec, boolean idempotent) throws Exception {
        Map<String, Object> config = Map.of("bootstrap.servers", servers, "compression.type", codec, "enable.idempotence", idempotent,
            "request.timeout.ms", REQUEST_TIMEOUT_MS);
        List<Header> headers = List.of(new RecordHeader("h", "1".getBytes()), new RecordHeader("h", "2".getBytes()));
        try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
            var pairs = new BufferedReader(new InputStreamReader(System.in)).lines().map(line -> line.split("\\|"));
            var sent = pairs.map(pair -> producer.send(new ProducerRecord<>(topic, null, pair[0], pair[1], headers))).toList();
            for (var record : sent) record.get();
        }
    }

    static void consume(String servers, String topics, String group) {
        Map<String, Object> config = Map.of("bootstrap.servers", servers, "group.id", group, "request.timeout.ms", REQUEST_TIMEOUT_MS,
            "auto.offset.reset", "earliest", "heartbeat.interval.ms", 500, "auto.commit.interval.ms", 500);
        var closed = new CompletableFuture<Void>();
        Runtime.getRuntime().addShutdownHook(new Thread(() -> {
            terminated = true;
            closed.join();
        }));
        try (var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(topics.split(",")));
            while (!terminated) {
                for (var record : consumer.poll(Duration.ofMillis(200))) {
                    var headers = new StringJoiner(",");
                    record.headers().forEach(header -> headers.add(header.key() + "=" + new String(header.value())));
                    System.out.println(record.partition() + "|" + headers + "|" + record.key() + "|" + record.value());
                }
            }
        } finally {
            closed.complete(null);
        }
    }

    static void admin(String servers, String name) throws Exception {
        try (var admin = Admin.create(Map.<String, Object>of("bootstrap.servers", servers))) {
            var kept = name + "-kept";
            admin.createTopics(List.of(new NewTopic(name + "-new", 2, (short) 3))).all().get();
            admin.createPartitions(Map.of(kept, NewPartitions.increaseTo(2))).all().get();
            var old = admin.describeTopics(List.of(name + "-old")).allTopicNames().get().get(name + "-old").topicId();
            admin.describeTopics(TopicCollection.ofTopicIds(List.of(old))).allTopicIds().get();
            admin.deleteTopics(TopicCollection.ofTopicIds(List.of(old))).all().get();
            System.out.println(admin.listTopics().names().get());
            var resource = new ConfigResource(ConfigResource.Type.TOPIC, kept);
            System.out.println(admin.describeConfigs(List.of(resource)).all().get().get(resource).get("retention.ms").value());
            System.out.println(admin.listGroups().all().get());

            // Requests that no other client's program sends; each throws on an error code.
            var partition = new TopicPartition(kept, 0);
            var change = new AlterConfigOp(new ConfigEntry("segment.ms", "60000"), AlterConfigOp.OpType.SET);
            admin.incrementalAlterConfigs(Map.of(resource, List.of(change))).all().get();
            admin.describeLogDirs(admin.describeCluster().nodes().get().stream().map(Node::id).toList()).allDescriptions().get();
            admin.describeProducers(List.of(partition)).all().get();
            admin.deleteRecords(Map.of(partition, RecordsToDelete.beforeOffset(0))).all().get();
            admin.deleteConsumerGroupOffsets(name + "-idle", Set.of(partition)).all().get();

            admin.deleteConsumerGroups(List.of(name + "-idle")).all().get();
        }
    }
}
