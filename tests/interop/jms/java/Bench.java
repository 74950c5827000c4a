import jakarta.jms.*;
import java.util.*;
import java.util.concurrent.*;

/**
 * Arguments: `rates|loops QUEUE SECONDS BROKER…`, where a broker is a list of URLs, or `queues|consumers|temporary-queues
 * QUEUE COUNT`. The first form prints `round BROKER LOAD IN_FLIGHT MESSAGES_PER_SECOND`.
 */
public class Bench extends Suite {
    static final byte[] BODY = noise(1_024);
    static final int ROUNDS = 3;
    static final int WARM_UP_ROUNDS = 4;
    static final int IDLE_CONNECTIONS = 20;

    public static void main(String[] args) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
        if (args[0].equals("rates")) rates(args[1], Double.parseDouble(args[2]), List.of(args).subList(3, args.length));
        else if (args[0].equals("loops")) loops(args[1], Double.parseDouble(args[2]), args[3].split(","));
        else if (args[0].equals("queues")) createQueues(args[1], Integer.parseInt(args[2]));
        else idle(args[0].equals("consumers"), args[1], Integer.parseInt(args[2]));
        Runtime.getRuntime().halt(0);
    }

    static void fail(Throwable error) {
        error.printStackTrace();
        Runtime.getRuntime().halt(1);
    }

    /** Each round connects to the next node of a cluster, so only one of three is at the queue's leader. */
    static void rates(String queue, double seconds, List<String> brokers) throws Exception {
        for (int round = -WARM_UP_ROUNDS; round < ROUNDS; round++) {
            for (int inFlight : round < 0 ? List.of(200) : List.of(1, 64, 1_000)) {
                for (String broker : brokers) {
                    String[] nodes = broker.split(",");
                    var rates = new Measurement(nodes[Math.floorMod(round, nodes.length)], queue, inFlight, seconds).run();
                    rates.forEach((load, rate) -> System.out.println("round " + broker + " " + load + " " + inFlight + " " + rate));
                }
            }
        }
    }

    /** Sends and consumes at each node in turn, 1,000 in flight. Waits for a line on stdin before and after each round. */
    static void loops(String queue, double seconds, String[] nodes) throws Exception {
        for (int round = -WARM_UP_ROUNDS; round < nodes.length; round++) {
            var measurement = new Measurement(nodes[Math.floorMod(round, nodes.length)], queue, 1_000, seconds);
            var received = new Semaphore(0);
            try (var sending = factory(measurement.url()).createContext(); var receiving = measurement.listen(received, 1_000)) {
                sending.start();
                if (round >= 0) pause("ready " + round);
                int count = measurement.send(sending, received);
                if (round >= 0) pause("sent " + round + " " + count);
            }
        }
    }

    static void pause(String line) throws Exception {
        System.out.println(line);
        System.in.read();
    }

    record Measurement(String url, String queue, int inFlight, double seconds) {
        /** Fills the empty queue, consumes that backlog, and then sends and consumes together. Returns each load's rate. */
        Map<String, Double> run() throws Exception {
            var received = new Semaphore(0);
            try (var sending = factory(url).createContext()) {
                // Connects before the measurement starts.
                sending.start();
                long start = System.nanoTime();
                int backlog = send(sending, null);
                double sends = rate(backlog, start);

                start = System.nanoTime();
                try (var receiving = listen(received, inFlight)) {
                    acquire(received, backlog);
                }
                double consumption = rate(backlog, start);

                try (var receiving = listen(received, 1_000)) {
                    start = System.nanoTime();
                    return Map.of("send", sends, "consume", consumption, "loop", rate(send(sending, received), start));
                }
            }
        }

        JMSContext listen(Semaphore received, int prefetch) {
            var context = factory(url + "?jms.prefetchPolicy.all=" + prefetch).createContext();
            context.createConsumer(context.createQueue(queue)).setMessageListener(message -> received.release());
            return context;
        }

        /** Returns the number of sends. A message is in flight until it is confirmed and, with `received`, also received. */
        int send(JMSContext context, Semaphore received) throws Exception {
            var confirmed = new Semaphore(0);
            var destination = context.createQueue(queue);
            var producer = context.createProducer().setAsync(new CompletionListener() {
                public void onCompletion(Message message) { confirmed.release(); }
                public void onException(Message message, Exception error) { fail(error); }
            });
            var completions = received == null ? List.of(confirmed) : List.of(confirmed, received);

            int count = 0;
            for (long start = System.nanoTime(); System.nanoTime() - start < seconds * 1e9; count++) {
                if (count >= inFlight) for (var completed : completions) acquire(completed, 1);
                producer.send(destination, BODY);
            }
            for (var completed : completions) acquire(completed, Math.min(count, inFlight));
            return count;
        }

        static void acquire(Semaphore completed, int count) throws InterruptedException {
            for (int index = 0; index < count; index++) check(completed.tryAcquire(TIMEOUT_MS, TimeUnit.MILLISECONDS), "timed out");
        }

        static double rate(int count, long start) {
            return count * 1e9 / (System.nanoTime() - start);
        }
    }

    /** Sends a message to each of many new queues, one after the other, and prints the seconds that took. */
    static void createQueues(String prefix, int count) {
        try (var context = connect(0)) {
            var producer = context.createProducer();
            producer.send(context.createQueue(prefix), "warm-up");
            long start = System.nanoTime();
            for (int index = 0; index < count; index++) producer.send(context.createQueue(prefix + "-" + index), "x");
            System.out.println("seconds " + (System.nanoTime() - start) / 1e9);
        }
    }

    /** Waits for a line on stdin before it creates the links, and stays connected until it is killed. */
    static void idle(boolean isConsumers, String name, int count) throws Exception {
        var contexts = new ArrayList<JMSContext>();
        for (int index = 0; index < IDLE_CONNECTIONS; index++) contexts.add(connect(0));
        for (var context : contexts) context.createConsumer(context.createQueue(name));
        System.out.println("connected");
        System.in.read();

        for (int index = 0; index < count; index++) {
            var context = contexts.get(index % contexts.size());
            if (isConsumers) context.createConsumer(context.createQueue(name));
            else context.createTemporaryQueue();
        }
        System.out.println("created");
        Thread.currentThread().join();
    }
}
