// Apache Kafka's own client, with many logins in one JVM. ../test_security.py sends it one command per line:
// `produce|repeat|consume|follow|topics SERVERS PROPERTIES-FILE [TOPIC]`. It prints the result of each, or the class of its exception.
import java.io.*;
import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.*;

public class Logins {
    static final BufferedReader INPUT = new BufferedReader(new InputStreamReader(System.in));

    public static void main(String[] args) throws Exception {
        for (String line; (line = INPUT.readLine()) != null; ) {
            var words = line.split(" ");
            var config = new Properties();
            config.load(new FileReader(words[2]));
            config.put("bootstrap.servers", words[1]);
            try {
                System.out.println(switch (words[0]) {
                    case "produce" -> produce(config, words[3], false);
                    case "repeat" -> produce(config, words[3], true);
                    case "consume" -> consume(config, words[3], false);
                    case "follow" -> consume(config, words[3], true);
                    default -> topics(config);
                });
            } catch (Exception error) {
                error.printStackTrace();
                Throwable cause = error;
                while (cause.getCause() != null) cause = cause.getCause();
                System.out.println(cause.getClass().getSimpleName());
            }
        }
    }

    // Sends one record, or records until the next line of input.
    static String produce(Properties config, String topic, boolean repeats) throws Exception {
        try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
            do {
                producer.send(new ProducerRecord<>(topic, "k0", "java")).get();
                Thread.sleep(50);
            } while (repeats && !INPUT.ready());
        }
        if (repeats) INPUT.readLine();
        return "ok";
    }

    // Reads in a consumer group that is named like the topic, until it gets a record or, if it follows, an exception.
    static String consume(Properties config, String topic, boolean follows) {
        config.putAll(Map.of("group.id", topic + "-java", "auto.offset.reset", "earliest", "enable.auto.commit", "false"));
        try (var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(topic));
            while (consumer.poll(Duration.ofMillis(200)).isEmpty()) {}
            if (follows) System.out.println("following");
            while (follows) consumer.poll(Duration.ofMillis(200));
        }
        return "ok";
    }

    static String topics(Properties config) throws Exception {
        try (var admin = Admin.create(config)) {
            return String.join(" ", new TreeSet<>(admin.listTopics().names().get()));
        }
    }
}
