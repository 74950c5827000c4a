import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.errors.*;
import org.apache.kafka.common.record.TimestampType;
import org.apache.kafka.common.serialization.*;

/** The steps of `kafka_scenarios.py`. */
class KafkaSteps extends Lockstep.Client {
    static final Map<String, Admin> ADMINS = new ConcurrentHashMap<>();
    static final Duration POLL = Duration.ofMillis(30);

    final Map<String, KafkaProducer<String, String>> producers = new HashMap<>();
    final Map<String, KafkaConsumer<String, String>> consumers = new HashMap<>();

    String classify(Throwable error) {
        while (error.getClass() == KafkaException.class && error.getCause() != null) error = error.getCause();
        return error.getClass().getSimpleName();
    }

    Map<String, Object> config(Map<String, String> own) {
        var config = new HashMap<String, Object>(own);
        config.putAll(Map.of("bootstrap.servers", address, "enable.metrics.push", false, "metric.reporters", ""));
        return config;
    }

    Admin admin() {
        return ADMINS.computeIfAbsent(address, it -> Admin.create(config(Map.of())));
    }

    List<TopicPartition> partitions(Lockstep.Step step) throws Exception {
        String topic = step.text("topic");
        var found = admin().describeTopics(List.of(topic)).allTopicNames().get().get(topic);
        return found.partitions().stream().map(it -> new TopicPartition(topic, it.partition())).toList();
    }

    static TopicPartition partition(Lockstep.Step step) {
        return new TopicPartition(step.text("topic"), step.number("partition"));
    }

    /** Kafka's brokers apply a change of topics after its response. */
    void awaitPartitions(Lockstep.Step step) throws Exception {
        for (int attempt = 0; attempt < 200; attempt++, Thread.sleep(100)) {
            try {
                if (listOffsets(step, OffsetSpec.latest()).size() == step.number("partitions")) return;
            } catch (ExecutionException error) {
                if (!(error.getCause() instanceof UnknownTopicOrPartitionException)) throw error;
                if (step.number("partitions") == 0) return;
            }
        }
    }

    void createTopic(Lockstep.Step step) throws Exception {
        var topic = new NewTopic(step.text("topic"), step.number("partitions"), (short) 1);
        admin().createTopics(List.of(topic.configs(step.map("config")))).all().get();
        awaitPartitions(step);
    }

    void addPartitions(Lockstep.Step step) throws Exception {
        var total = NewPartitions.increaseTo(step.number("partitions"));
        admin().createPartitions(Map.of(step.text("topic"), total)).all().get();
        awaitPartitions(step);
    }

    void deleteTopic(Lockstep.Step step) throws Exception {
        admin().deleteTopics(List.of(step.text("topic"))).all().get();
        awaitPartitions(step);
    }

    static ConfigResource resource(Lockstep.Step step) {
        return step.has("group") ? new ConfigResource(ConfigResource.Type.GROUP, step.text("group"))
            : new ConfigResource(ConfigResource.Type.TOPIC, step.text("topic"));
    }

    void alterConfig(Lockstep.Step step) throws Exception {
        var changes = step.map("config").entrySet().stream()
            .map(it -> new AlterConfigOp(new ConfigEntry(it.getKey(), it.getValue()), AlterConfigOp.OpType.SET));
        admin().incrementalAlterConfigs(Map.of(resource(step), changes.toList())).all().get();
    }

    Object describeConfig(Lockstep.Step step) throws Exception {
        var config = admin().describeConfigs(List.of(resource(step))).all().get().get(resource(step));
        var entry = config.get(step.text("name"));
        return entry == null ? null : entry.value();
    }

    Object deleteRecords(Lockstep.Step step) throws Exception {
        var request = Map.of(partition(step), RecordsToDelete.beforeOffset(step.number("offset")));
        return admin().deleteRecords(request).lowWatermarks().get(partition(step)).get().lowWatermark();
    }

    Map<Integer, Long> listOffsets(Lockstep.Step step, OffsetSpec spec) throws Exception {
        var request = new HashMap<TopicPartition, OffsetSpec>();
        partitions(step).forEach(it -> request.put(it, spec));
        var isolation = step.is("committed") ? IsolationLevel.READ_COMMITTED : IsolationLevel.READ_UNCOMMITTED;
        var offsets = new TreeMap<Integer, Long>();
        admin().listOffsets(request, new ListOffsetsOptions(isolation)).all().get()
            .forEach((partition, found) -> offsets.put(partition.partition(), found.offset()));
        return offsets;
    }

    Object offsets(Lockstep.Step step) throws Exception {
        return listOffsets(step, switch (step.text("at")) {
            case "earliest" -> OffsetSpec.earliest();
            case "latest" -> OffsetSpec.latest();
            case "maxTimestamp" -> OffsetSpec.maxTimestamp();
            default -> OffsetSpec.forTimestamp(epoch - step.number("ageMs"));
        });
    }

    Object groupOffsets(Lockstep.Step step) throws Exception {
        var offsets = new TreeMap<String, String>();
        admin().listConsumerGroupOffsets(step.text("group")).partitionsToOffsetAndMetadata().get()
            .forEach((partition, it) -> offsets.put(partition.toString(), it.offset() + " " + it.metadata()));
        return offsets;
    }

    void alterOffset(Lockstep.Step step) throws Exception {
        var offset = new OffsetAndMetadata(step.number("offset"), "altered");
        admin().alterConsumerGroupOffsets(step.text("group"), Map.of(partition(step), offset)).all().get();
    }

    void deleteOffset(Lockstep.Step step) throws Exception {
        admin().deleteConsumerGroupOffsets(step.text("group"), Set.of(partition(step))).all().get();
    }

    void deleteGroup(Lockstep.Step step) throws Exception {
        var groups = List.of(step.text("group"));
        (step.is("share") ? admin().deleteShareGroups(groups).all() : admin().deleteConsumerGroups(groups).all()).get();
    }

    void alterShareOffset(Lockstep.Step step) throws Exception {
        admin().alterShareGroupOffsets(step.text("group"), Map.of(partition(step), (long) step.number("offset")))
            .all().get();
    }

    void producer(Lockstep.Step step) {
        var serializer = new StringSerializer();
        var producer = own(new KafkaProducer<>(config(step.map("config")), serializer, serializer));
        producers.put(step.text("producer"), producer);
        if (step.map("config").containsKey("transactional.id")) producer.initTransactions();
    }

    Object produce(Lockstep.Step step) throws Exception {
        var producer = producers.get(step.text("producer"));
        if (step.is("begin")) producer.beginTransaction();
        var sends = new ArrayList<Future<RecordMetadata>>();
        for (var it : step.list("records")) {
            Long timestamp = it.has("ageMs") ? epoch - it.number("ageMs") : null;
            var record = new ProducerRecord<>(
                step.text("topic"), it.number("partition"), timestamp, it.text("key"), Lockstep.body(it));
            for (var header : it.list("headers")) {
                record.headers().add(header.text("name"), Lockstep.bytes(header.text("value")));
            }
            sends.add(producer.send(record));
        }
        producer.flush();
        var offsets = new ArrayList<Long>();
        for (var send : sends) offsets.add(send.get().offset());
        return offsets;
    }

    void endTransaction(Lockstep.Step step) throws Exception {
        var producer = producers.get(step.text("producer"));
        if (step.has("group")) {
            var offsets = Map.of(partition(step), new OffsetAndMetadata(step.number("offset")));
            producer.sendOffsetsToTransaction(offsets, new ConsumerGroupMetadata(step.text("group")));
        }
        if (step.is("commit")) producer.commitTransaction();
        else producer.abortTransaction();

        // The markers take offsets, and are written after the response.
        String id = step.text("id");
        for (int attempt = 0; attempt < 200; attempt++, Thread.sleep(100)) {
            var state = admin().describeTransactions(List.of(id)).description(id).get().state();
            if (state != TransactionState.PREPARE_COMMIT && state != TransactionState.PREPARE_ABORT) return;
        }
    }

    Map<String, Object> describe(ConsumerRecord<String, String> record) {
        var headers = new ArrayList<String>();
        record.headers().forEach(it -> headers.add(it.key() + "=" + Lockstep.text(it.value())));
        // Only the timestamps that a scenario has chosen are the same on both brokers.
        boolean isChosen = record.timestampType() == TimestampType.CREATE_TIME && record.timestamp() < epoch;
        return Lockstep.fields("id", record.value() == null ? "tombstone" : record.value().strip(),
            "offset", record.offset(), "key", record.key(), "size", record.serializedValueSize(), "headers", headers,
            "ageMs", isChosen ? epoch - record.timestamp() : record.timestampType().name,
            "deliveries", record.deliveryCount().orElse(null));
    }

    KafkaConsumer<String, String> newConsumer(Map<String, String> config) {
        return own(new KafkaConsumer<>(config(config), new StringDeserializer(), new StringDeserializer()));
    }

    void consumer(Lockstep.Step step) throws Exception {
        var consumer = newConsumer(step.map("config"));
        consumers.put(step.text("consumer"), consumer);
        if (step.map("config").containsKey("group.id")) consumer.subscribe(List.of(step.text("topic")));
        else consumer.assign(partitions(step));
    }

    void closeConsumer(Lockstep.Step step) {
        consumers.remove(step.text("consumer")).close();
    }

    /** Reads to the end. Commits `all` of it, or `half` of each partition's records. */
    Object read(Lockstep.Step step) {
        var consumer = consumers.get(step.text("consumer"));
        var offsets = new HashMap<TopicPartition, List<Long>>();
        return new Lockstep.Reading() {
            boolean poll() {
                for (var it : consumer.poll(POLL)) {
                    add(it.partition(), describe(it));
                    offsets.computeIfAbsent(new TopicPartition(it.topic(), it.partition()), key -> new ArrayList<>())
                        .add(it.offset());
                }
                var assigned = consumer.assignment();
                return !assigned.isEmpty() && assigned.stream().allMatch(it -> consumer.currentLag(it).isPresent());
            }

            void finish() {
                if (!step.has("commit")) return;
                boolean isAll = step.text("commit").equals("all");
                var commits = new HashMap<TopicPartition, OffsetAndMetadata>();
                offsets.forEach((partition, read) -> commits.put(partition,
                    new OffsetAndMetadata(read.get(isAll ? read.size() - 1 : read.size() / 2) + 1, "é")));
                consumer.commitSync(commits);
            }
        };
    }

    /** Reads with a new member of a share group. It rejects some records, and releases others a number of times. */
    Object share(Lockstep.Step step) {
        String group = step.text("group");
        var config = config(Map.of("group.id", group, "share.acknowledgement.mode", "explicit"));
        var consumer = own(new KafkaShareConsumer<>(config, new StringDeserializer(), new StringDeserializer()));
        consumer.subscribe(List.of(step.text("topic")));
        return new Lockstep.Reading() {
            boolean isAssigned;

            boolean poll() throws Exception {
                for (var it : consumer.poll(POLL)) {
                    add(it.partition() + ":" + it.offset(), describe(it));
                    boolean isReleased = it.offset() % 3 == 1 && it.deliveryCount().get() <= step.number("releases");
                    boolean isRejected = it.offset() % 5 == 2 && step.is("rejects");
                    consumer.acknowledge(it, isReleased ? AcknowledgeType.RELEASE
                        : isRejected ? AcknowledgeType.REJECT : AcknowledgeType.ACCEPT);
                }
                for (var error : consumer.commitSync().values()) if (error.isPresent()) throw error.get();
                return isAssigned = isAssigned || hasAssignment(group);
            }

            void finish() {
                consumer.close();
            }
        };
    }

    boolean hasAssignment(String group) throws Exception {
        try {
            return admin().describeShareGroups(List.of(group)).all().get().get(group).members().stream()
                .anyMatch(it -> !it.assignment().topicPartitions().isEmpty());
        } catch (ExecutionException error) {
            if (error.getCause() instanceof GroupIdNotFoundException) return false;
            throw error;
        }
    }

    /** Waits until retention or compaction has left at most `records` records. */
    Object awaitCleanup(Lockstep.Step step) throws Exception {
        var consumer = newConsumer(Map.of("auto.offset.reset", "earliest", "fetch.max.wait.ms", "50"));
        var partitions = partitions(step);
        consumer.assign(partitions);
        return new Lockstep.Reading() {
            boolean isDone;

            boolean poll() throws Exception {
                if (isDone) return true;
                Thread.sleep(500);
                consumer.seekToBeginning(partitions);
                var ends = consumer.endOffsets(partitions);
                int left = 0;
                long deadline = System.currentTimeMillis() + Lockstep.TIMEOUT_MS;
                while (partitions.stream().anyMatch(it -> consumer.position(it) < ends.get(it))) {
                    if (System.currentTimeMillis() > deadline) throw new IllegalStateException("the read stalls");
                    left += consumer.poll(POLL).count();
                }
                return isDone = left <= step.number("records");
            }

            Object observation() {
                return isDone;
            }
        };
    }
}
