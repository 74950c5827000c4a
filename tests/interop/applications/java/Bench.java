import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.*;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.serialization.*;

/** Runs a load of ../driver/bench.py for each line of its input, and prints `result` and the figures. */
public class Bench {
    static final byte[] VALUE = new byte[1024];
    static final double WARM_UP_SECONDS = 1;
    static String servers;
    static String topic;

    public static void main(String[] ignored) throws Exception {
        new Random(1).nextBytes(VALUE);
        for (var input = new Scanner(System.in); input.hasNextLine(); ) {
            var args = input.nextLine().split(" ");
            servers = args[1];
            topic = args[2];
            switch (args[0]) {
                case "transactions" -> transactions(Integer.parseInt(args[3]), Integer.parseInt(args[4]), Double.parseDouble(args[5]));
                case "fill" -> fill(Integer.parseInt(args[3]));
                case "share" -> share(args[3], Integer.parseInt(args[4]), Integer.parseInt(args[5]));
                default -> throw new IllegalArgumentException("unknown load " + args[0]);
            }
        }
    }

    static Producer<byte[], byte[]> producer(Map<String, Object> settings) {
        var config = new HashMap<>(settings);
        config.putAll(Map.of("bootstrap.servers", servers, "batch.size", 256 << 10));
        return new KafkaProducer<>(config, new ByteArraySerializer(), new ByteArraySerializer());
    }

    static void inThreads(int threads, Callable<Void> task) throws Exception {
        var pool = Executors.newFixedThreadPool(threads);
        try {
            for (var future : pool.invokeAll(Collections.nCopies(threads, task))) future.get();
        } finally {
            pool.shutdownNow();
        }
    }

    /** Prints transactions per second, and the median and 99th percentile of `commitTransaction` in milliseconds. */
    static void transactions(int producers, int records, double seconds) throws Exception {
        var latencies = new ConcurrentLinkedQueue<Long>();
        var rate = new DoubleAdder();
        var ready = new CountDownLatch(producers);
        var indexes = new AtomicLong();
        inThreads(producers, () -> {
            long index = indexes.getAndIncrement();
            try (var producer = producer(Map.of("transactional.id", topic + "-" + index))) {
                producer.initTransactions();
                int partition = (int) (index % producer.partitionsFor(topic).size());
                ready.countDown();
                if (!ready.await(60, TimeUnit.SECONDS)) throw new TimeoutException("another producer has not started");

                transact(producer, partition, records, WARM_UP_SECONDS);
                long start = System.nanoTime();
                var commits = transact(producer, partition, records, seconds);
                rate.add(commits.size() * 1e9 / (System.nanoTime() - start));
                latencies.addAll(commits);
                return null;
            }
        });

        var sorted = latencies.stream().sorted().toList();
        System.out.println("result " + rate.sum()
            + " " + sorted.get(sorted.size() / 2) / 1e6 + " " + sorted.get(sorted.size() * 99 / 100) / 1e6);
    }

    /** Commits transactions for this time, and at least one. Returns the duration of each commit in nanoseconds. */
    static List<Long> transact(Producer<byte[], byte[]> producer, int partition, int records, double seconds) {
        var commits = new ArrayList<Long>();
        long start = System.nanoTime();
        do {
            producer.beginTransaction();
            for (int i = 0; i < records; i++) producer.send(new ProducerRecord<>(topic, partition, null, VALUE));
            long committing = System.nanoTime();
            // Otherwise the client now and then sends the commit before the records, which Kafka rejects too.
            producer.flush();
            producer.commitTransaction();
            commits.add(System.nanoTime() - committing);
        } while (System.nanoTime() - start < seconds * 1e9);
        return commits;
    }

    static void fill(int records) throws Exception {
        var sent = new ArrayList<Future<RecordMetadata>>();
        try (var producer = producer(Map.of("linger.ms", 20))) {
            int partitions = producer.partitionsFor(topic).size();
            for (int i = 0; i < records; i++) sent.add(producer.send(new ProducerRecord<>(topic, i % partitions, null, VALUE)));
        }
        for (var record : sent) record.get();
        System.out.println("result");
    }

    /** Prints the records per second that a share group receives and acknowledges, after the first fifth of them. */
    static void share(String group, int consumers, int records) throws Exception {
        var acknowledged = new AtomicLong();
        var started = new CompletableFuture<long[]>();
        var finished = new CompletableFuture<Long>();
        Map<String, Object> config = Map.of("bootstrap.servers", servers, "group.id", group);
        inThreads(consumers, () -> {
            try (var consumer = new KafkaShareConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
                consumer.subscribe(List.of(topic));
                while (!finished.isDone()) {
                    int count = consumer.poll(Duration.ofMillis(100)).count();
                    if (count == 0) continue;
                    for (var error : consumer.commitSync().values()) {
                        if (error.isPresent()) throw error.get();
                    }

                    long total = acknowledged.addAndGet(count);
                    if (total >= records / 5) started.complete(new long[] {System.nanoTime(), total});
                    if (total >= records) finished.complete(System.nanoTime());
                }
            } catch (RuntimeException error) {
                finished.completeExceptionally(error);
            }
            return null;
        });

        long end = finished.get();
        long[] start = started.get();
        System.out.println("result " + (records - start[1]) * 1e9 / (end - start[0]));
    }
}
