import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Instant;
import java.util.*;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicLong;

/**
 * The Kafka, RocketMQ and JMS clients of `highwater-chaos rehearse`; its module `java` describes the input and output.
 * Arguments: the number of earlier starts, the CA's file, and the addresses for each of the three protocols.
 */
public class Clients {
    interface Task {
        void run() throws Exception;
    }

    static final String USER = "shop";
    static final long PAUSE_MS = 500;
    static final List<Thread> PRODUCERS = new CopyOnWriteArrayList<>();
    /** The ids of records and producers. Each start has its own range. */
    static final AtomicLong IDS = new AtomicLong();
    static volatile boolean isStopping;

    public static void main(String[] args) throws Exception {
        IDS.set((Long.parseLong(args[0]) + 1) * 10_000_000);
        var password = Files.readString(Path.of("secrets/shop.password"));
        var key = Files.readString(Path.of("secrets/shop.key")).split(" ");
        new Kafka(args[2], args[1], password).start();
        new RocketMq(args[3].replace(',', ';'), key[0], key[1]).start();
        new Jms(args[4], password).start();

        var input = new Scanner(System.in);
        while (input.hasNextLine()) {
            input.nextLine();
            isStopping = true;
            for (var producer : PRODUCERS) producer.join();
            System.out.println("stopped");
        }
        Runtime.getRuntime().halt(0);
    }

    /** Pauses a producer, and returns whether it goes on. */
    static boolean pause(long ms) throws InterruptedException {
        Thread.sleep(ms);
        return !isStopping;
    }

    /** Whether the transaction that begins with this record is rolled back on purpose. */
    static boolean isAborted(long first) {
        return first % 7 == 0;
    }

    /** The clients of one history. After an exception, a client starts over with new connections. */
    record Workload(String name) {
        void producer(Task task) {
            PRODUCERS.add(start(task, true));
        }

        void consumer(Task task) {
            start(task, false);
        }

        private Thread start(Task task, boolean stops) {
            var thread = new Thread(() -> {
                while (!(stops && isStopping)) {
                    try {
                        Thread.sleep(PAUSE_MS);
                        task.run();
                    } catch (Exception error) {
                        log(error);
                    }
                }
            });
            thread.start();
            return thread;
        }

        void log(Exception error) {
            System.err.println(Instant.now() + " " + name + ": " + error + ", caused by " + error.getCause());
        }

        /** Prints an event. Its fields are JSON with single quotes. */
        void emit(long process, String kind, String fields, Object... values) {
            var event = String.format(Locale.ROOT, fields, values);
            var line = "['" + name + "'," + process + ",{'e':'" + kind + "'," + event + "}]";
            System.out.println(line.replace('\'', '"'));
        }

        long send(long producer, int partition) {
            long value = IDS.getAndIncrement();
            emit(producer, "send", "'partition':%d,'value':%d", partition, value);
            return value;
        }

        void acked(long producer, int partition, long value, long offset) {
            emit(producer, "send_ok", "'partition':%d,'value':%d,'offset':%d,'epoch':0", partition, value, offset);
        }

        /** These protocols do not mark the records that they deliver again. */
        void delivered(int partition, long offset, String value) {
            var fields = "'group':1,'partition':%d,'offset':%d,'value':%s,'epoch':0,'redelivered':true";
            emit(0, "given", fields, partition, offset, value);
        }

        /** Returns the id of the transaction's first record. */
        long began(int records) {
            long first = IDS.getAndAdd(records);
            emit(0, "transaction", "'step':'began','first':%d,'records':%d", first, records);
            return first;
        }

        void ended(long first, boolean isCommitted) {
            emit(0, "transaction", "'step':'ended','first':%d,'is_committed':%b", first, isCommitted);
        }

        void received(String id) {
            emit(0, "transaction", "'step':'received','id':%s", id);
        }

        /** Commits a transaction, or rolls it back. If that throws, its outcome stays unknown. */
        void finish(long first, Task commit, Task abort) throws Exception {
            if (isAborted(first)) {
                ended(first, false);
                abort.run();
            } else {
                commit.run();
                ended(first, true);
            }
        }
    }
}
