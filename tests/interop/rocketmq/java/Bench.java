import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.*;
import java.util.function.Consumer;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.*;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.client.producer.*;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;

/**
 * Arguments: `rocketmq|kafka ADDRESSES TOPIC`. Prints `result`, the acknowledged sends per second at 1, 64 and 1,000 in
 * flight, the messages per second at which a new group consumes them, and the number of failed sends.
 */
public class Bench extends Suite {
    static final byte[] BODY = noise(1_000);
    static final long SECOND = 1_000_000_000;
    static final LongAdder ACKNOWLEDGED = new LongAdder();
    static final LongAdder FAILED = new LongAdder();
    static final LongAdder CONSUMED = new LongAdder();

    interface Sender {
        /** Starts a send, and reports whether it was acknowledged. */
        void send(Consumer<Boolean> done) throws Exception;
    }

    public static void main(String[] args) throws Exception {
        boolean isKafka = args[0].equals("kafka");
        Sender sender = isKafka ? kafkaSender(args[1], args[2]) : rocketMqSender(args[1], args[2]);
        sendRate(sender, 64, 12);
        var rates = new ArrayList<Long>();
        for (int inFlight : List.of(1, 64, 1_000)) rates.add(sendRate(sender, inFlight, 6));

        if (isKafka) startKafkaConsumer(args[1], args[2]);
        else startPushConsumer(args[1], args[2]);
        System.out.println("result " + rates.get(0) + " " + rates.get(1) + " " + rates.get(2) + " " + consumeRate() + " " + FAILED);
        Runtime.getRuntime().halt(0);
    }

    static long sendRate(Sender sender, int inFlight, int seconds) throws Exception {
        var permits = new Semaphore(inFlight);
        long before = ACKNOWLEDGED.sum();
        long start = System.nanoTime();
        while (System.nanoTime() - start < seconds * SECOND) {
            permits.acquire();
            sender.send(isAcknowledged -> {
                (isAcknowledged ? ACKNOWLEDGED : FAILED).increment();
                permits.release();
            });
        }
        permits.acquire(inFlight);
        return (ACKNOWLEDGED.sum() - before) * SECOND / (System.nanoTime() - start);
    }

    /** Measures from the first delivery until the backlog is consumed, for at most 8 s. */
    static long consumeRate() throws Exception {
        while (CONSUMED.sum() == 0) Thread.sleep(1);
        long before = CONSUMED.sum();
        long start = System.nanoTime();
        while (CONSUMED.sum() < ACKNOWLEDGED.sum() && System.nanoTime() - start < 8 * SECOND) Thread.sleep(5);
        return (CONSUMED.sum() - before) * SECOND / (System.nanoTime() - start);
    }

    static Sender rocketMqSender(String nameServers, String topic) throws Exception {
        var producer = new DefaultMQProducer(topic);
        producer.setNamesrvAddr(nameServers);
        producer.setSendMsgTimeout(20_000);
        producer.start();
        return done -> producer.send(new Message(topic, BODY), new SendCallback() {
            public void onSuccess(SendResult result) { done.accept(result.getSendStatus() == SendStatus.SEND_OK); }
            public void onException(Throwable error) { done.accept(false); }
        });
    }

    static void startPushConsumer(String nameServers, String topic) throws Exception {
        var consumer = new DefaultMQPushConsumer(topic);
        consumer.setNamesrvAddr(nameServers);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            CONSUMED.add(messages.size());
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
    }

    static Sender kafkaSender(String servers, String topic) {
        // The default linger of 5 ms would limit one send in flight to 200 per second.
        Map<String, Object> config = Map.of("bootstrap.servers", servers, "acks", "all", "linger.ms", 0);
        var producer = new KafkaProducer<>(config, new ByteArraySerializer(), new ByteArraySerializer());
        return done -> producer.send(new ProducerRecord<>(topic, BODY), (metadata, error) -> done.accept(error == null));
    }

    static void startKafkaConsumer(String servers, String topic) {
        Map<String, Object> config = Map.of("bootstrap.servers", servers, "group.id", topic, "auto.offset.reset", "earliest");
        var consumer = new KafkaConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        consumer.subscribe(List.of(topic));
        new Thread(() -> {
            while (true) CONSUMED.add(consumer.poll(Duration.ofMillis(100)).count());
        }).start();
    }
}
