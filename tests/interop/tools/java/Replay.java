import java.time.Duration;
import java.util.*;
import java.util.stream.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.*;

/** What the replays of Java tools share. The system property `servers` names the brokers. */
public class Replay extends Runner {
    interface Step {
        void run() throws Exception;
    }

    static Map<String, Object> config(Map<String, ?> own) {
        var config = new HashMap<String, Object>(own);
        config.put("bootstrap.servers", System.getProperty("servers"));
        return config;
    }

    static Admin admin() {
        return Admin.create(config(Map.of()));
    }

    static KafkaConsumer<String, String> consumer(Map<String, ?> own) {
        return new KafkaConsumer<>(config(own), new StringDeserializer(), new StringDeserializer());
    }

    static KafkaProducer<String, String> producer(Map<String, ?> own) {
        return new KafkaProducer<>(config(own), new StringSerializer(), new StringSerializer());
    }

    /** Repeats a step until its checks pass. Kafka's nodes learn of a change after its response. */
    static void eventually(Step step) throws Exception {
        for (long deadline = System.currentTimeMillis() + TIMEOUT_MS; System.currentTimeMillis() < deadline; ) {
            try {
                step.run();
                return;
            } catch (Exception | AssertionError failure) {
                Thread.sleep(300);
            }
        }
        step.run();
    }

    /** Polls until it has `count` records, and returns their values. */
    static List<String> poll(KafkaConsumer<String, String> consumer, int count) throws Exception {
        var values = new ArrayList<String>();
        eventually(() -> {
            consumer.poll(Duration.ofSeconds(1)).forEach(record -> values.add(record.value()));
            equal(count, values.size());
        });
        return values;
    }

    static ConfigResource topicResource(String topic) {
        return new ConfigResource(ConfigResource.Type.TOPIC, topic);
    }

    static Config describe(Admin admin, ConfigResource resource) throws Exception {
        return admin.describeConfigs(List.of(resource)).all().get().get(resource);
    }

    /** Returns the configs that a topic sets itself. */
    static Map<String, String> ownConfigs(Admin admin, String topic) throws Exception {
        return describe(admin, topicResource(topic)).entries().stream()
            .filter(it -> it.source() == ConfigEntry.ConfigSource.DYNAMIC_TOPIC_CONFIG)
            .collect(Collectors.toMap(ConfigEntry::name, ConfigEntry::value));
    }

    static TopicDescription describeTopic(Admin admin, String topic) throws Exception {
        return admin.describeTopics(List.of(topic)).allTopicNames().get().get(topic);
    }

    static List<TopicPartition> partitions(Collection<TopicDescription> topics) {
        return topics.stream()
            .flatMap(topic -> topic.partitions().stream().map(it -> new TopicPartition(topic.name(), it.partition())))
            .toList();
    }

    static <K, V> Map<K, V> toEach(Collection<K> keys, V value) {
        return keys.stream().collect(Collectors.toMap(key -> key, key -> value));
    }
}
