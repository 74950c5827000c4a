import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.*;

/** A stream with a consumer group, transactions that a second group copies exactly once, and a compacted topic. */
record Kafka(String servers, String ca, String password) {
    static final Clients.Workload STREAM = new Clients.Workload("KafkaStream");
    static final Clients.Workload TRANSACTIONS = new Clients.Workload("KafkaTransactions");
    static final Clients.Workload COMPACTION = new Clients.Workload("KafkaCompaction");
    static final Duration POLL = Duration.ofSeconds(1);

    void start() {
        STREAM.producer(this::writeStream);
        STREAM.consumer(this::readStream);
        TRANSACTIONS.producer(this::writeTransactions);
        TRANSACTIONS.consumer(this::copyTransactions);
        COMPACTION.producer(this::writePrices);
    }

    Map<String, Object> config(Map<String, Object> own) {
        var login = "org.apache.kafka.common.security.scram.ScramLoginModule required username=\"%s\" password=\"%s\";";
        var config = new HashMap<>(own);
        config.putAll(Map.of("bootstrap.servers", servers, "security.protocol", "SASL_SSL",
            "ssl.truststore.type", "PEM", "ssl.truststore.location", ca, "sasl.mechanism", "SCRAM-SHA-256",
            "sasl.jaas.config", login.formatted(Clients.USER, password), "request.timeout.ms", 10_000));
        return config;
    }

    KafkaProducer<String, String> producer(Map<String, Object> own) {
        return new KafkaProducer<>(config(own), new StringSerializer(), new StringSerializer());
    }

    KafkaProducer<String, String> transactionalProducer(String id) {
        return producer(Map.of("transactional.id", id, "transaction.timeout.ms", 20_000));
    }

    KafkaConsumer<String, String> consumer(String topic, boolean commitsAutomatically) {
        var config = config(Map.of("group.id", topic, "auto.offset.reset", "earliest", "session.timeout.ms", 10_000,
            "isolation.level", "read_committed", "enable.auto.commit", commitsAutomatically));
        var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        return consumer;
    }

    void writeStream() throws Exception {
        long id = Clients.IDS.getAndIncrement();
        try (var producer = producer(Map.of())) {
            for (int partition = 0; Clients.pause(Clients.PAUSE_MS); partition = 1 - partition) {
                long value = STREAM.send(id, partition);
                var stored = producer.send(new ProducerRecord<>("kafka-stream", partition, null, "" + value)).get();
                STREAM.acked(id, partition, value, stored.offset());
            }
        }
    }

    void readStream() {
        try (var consumer = consumer("kafka-stream", true)) {
            while (true) {
                consumer.poll(POLL).forEach(it -> STREAM.delivered(it.partition(), it.offset(), it.value()));
            }
        }
    }

    void writeTransactions() throws Exception {
        try (var producer = transactionalProducer("writer")) {
            producer.initTransactions();
            while (Clients.pause(3 * Clients.PAUSE_MS)) {
                producer.beginTransaction();
                long first = TRANSACTIONS.began(4);
                for (int n = 0; n < 4; n++) {
                    producer.send(new ProducerRecord<>("kafka-input", n % 2, null, "" + (first + n)));
                }
                producer.flush();
                TRANSACTIONS.finish(first, producer::commitTransaction, producer::abortTransaction);
            }
        }
    }

    void copyTransactions() throws Exception {
        try (var producer = transactionalProducer("copier"); var consumer = consumer("kafka-input", false)) {
            producer.initTransactions();
            while (true) {
                var records = consumer.poll(POLL);
                if (records.isEmpty()) continue;

                producer.beginTransaction();
                long first = TRANSACTIONS.began(records.count()), id = first;
                for (var record : records) {
                    TRANSACTIONS.received(record.value());
                    producer.send(new ProducerRecord<>("kafka-copies", id++ + " " + record.value()));
                }
                producer.sendOffsetsToTransaction(records.nextOffsets(), consumer.groupMetadata());
                TRANSACTIONS.finish(first, producer::commitTransaction, () -> {
                    producer.abortTransaction();
                    records.partitions().forEach(it -> consumer.seek(it, records.records(it).get(0).offset()));
                });
            }
        }
    }

    void writePrices() throws Exception {
        var random = new Random();
        try (var producer = producer(Map.of())) {
            while (Clients.pause(Clients.PAUSE_MS)) {
                long write = Clients.IDS.getAndIncrement();
                // Some keys rest for minutes, so that their values have to survive many rounds of compaction.
                int key = random.nextInt(random.nextInt(10) == 0 ? 40 : 5);
                boolean isTombstone = random.nextInt(5) == 0;
                var fields = "'sent':{'write':%d,'key':%d,'is_tombstone':%b}";
                COMPACTION.emit(0, "compaction", fields, write, key, isTombstone);

                var record = new ProducerRecord<>("prices", "" + key, isTombstone ? null : "" + write);
                record.headers().add("write", ("" + write).getBytes());
                COMPACTION.emit(0, "compaction", "'acked':[%d,%d]", producer.send(record).get().offset(), write);
            }
        }
    }
}
