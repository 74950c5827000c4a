import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

final String TOPIC = "java-orders";
final List<String> ITEMS = List.of("apples", "pears", "plums");

Map<String, Object> config(Map<String, Object> settings) {
    var config = new HashMap<>(settings);
    config.put("bootstrap.servers", "127.0.0.1:9092");
    return config;
}

void produce() throws Exception {
    try (var producer = new KafkaProducer<>(config(Map.of()), new StringSerializer(), new StringSerializer())) {
        for (var item : ITEMS) {
            producer.send(new ProducerRecord<>(TOPIC, item)).get();
        }
    }
    IO.println("produced " + ITEMS.size() + " orders");
}

void readStream() {
    var config = config(Map.of("group.id", "billing", "auto.offset.reset", "earliest", "enable.auto.commit", false));
    try (var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
        consumer.subscribe(List.of(TOPIC));
        for (int billed = 0; billed < ITEMS.size(); ) {
            for (var order : consumer.poll(Duration.ofSeconds(1))) {
                IO.println("billed " + order.value());
                billed++;
            }
            consumer.commitSync();
        }
    }
}

void workOnQueue() {
    var config = config(Map.of("group.id", "shipping", "share.acknowledgement.mode", "explicit"));
    try (var worker = new KafkaShareConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
        worker.subscribe(List.of(TOPIC));
        for (int shipped = 0; shipped < ITEMS.size(); ) {
            for (var job : worker.poll(Duration.ofSeconds(1))) {
                if (job.value().equals("pears") && job.deliveryCount().orElseThrow() == 1) {
                    IO.println("failed to ship " + job.value());
                    worker.acknowledge(job, AcknowledgeType.RELEASE);
                } else {
                    IO.println("shipped " + job.value());
                    worker.acknowledge(job, AcknowledgeType.ACCEPT);
                    shipped++;
                }
            }
            for (var error : worker.commitSync().values()) {
                if (error.isPresent()) throw error.get();
            }
        }
    }
}

void main() throws Exception {
    produce();
    readStream();
    workOnQueue();
}
