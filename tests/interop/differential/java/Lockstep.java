import com.google.gson.*;
import java.lang.reflect.InvocationTargetException;
import java.nio.file.*;
import java.util.*;
import java.util.concurrent.*;

/**
 * Runs scenarios concurrently, each step on both brokers before the next, and prints a JSON line of observations for
 * each scenario. Arguments: the class of the client, the file of scenarios, the number of jobs, and both addresses.
 *
 * <p>No model predicts how many messages a read gets. A read ends when both brokers have delivered the same number and
 * stay quiet, so a slow broker is not mistaken for one that loses messages.
 */
public class Lockstep {
    static final Gson GSON = new GsonBuilder().serializeNulls().serializeSpecialFloatingPointValues().create();
    static final long QUIET_MS = 1_500;
    /** How long a read waits without progress for a broker that lags or is not ready. */
    static final long TIMEOUT_MS = 40_000;

    /** The clients of one scenario on one broker. A step calls the method that its `op` names. */
    abstract static class Client {
        final Deque<AutoCloseable> resources = new ArrayDeque<>();
        String address;
        /** The start of the scenario, which is the same for both brokers. */
        long epoch;

        /** Returns the part of an error that applications branch on. */
        abstract String classify(Throwable error);

        /** Closes a resource when the scenario ends. */
        <T extends AutoCloseable> T own(T resource) {
            atEnd(resource);
            return resource;
        }

        void atEnd(AutoCloseable action) {
            resources.push(action);
        }
    }

    /** The result of a step that observes a broker over time. */
    abstract static class Reading {
        /** Order is compared within a lane, and not between lanes. */
        private final Map<String, List<Object>> lanes = new TreeMap<>();
        volatile int count;

        /** Makes progress without blocking for long, and returns whether the reading may end. */
        abstract boolean poll() throws Exception;

        void finish() throws Exception {}

        synchronized void add(Object lane, Map<String, Object> message) {
            lanes.computeIfAbsent(lane.toString(), it -> new ArrayList<>()).add(message);
            count++;
        }

        synchronized Object observation() {
            return GSON.toJsonTree(Map.of("messages", lanes));
        }
    }

    /** A JSON object of a scenario. Absent fields are null, 0, false or empty. */
    record Step(JsonObject json) {
        boolean has(String name) {
            return json.has(name) && !json.get(name).isJsonNull();
        }

        String text(String name) {
            return has(name) ? json.get(name).getAsString() : null;
        }

        int number(String name) {
            return has(name) ? json.get(name).getAsInt() : 0;
        }

        boolean is(String name) {
            return has(name) && json.get(name).getAsBoolean();
        }

        List<Step> list(String name) {
            if (!has(name)) return List.of();
            return json.getAsJsonArray(name).asList().stream().map(it -> new Step(it.getAsJsonObject())).toList();
        }

        Map<String, String> map(String name) {
            var map = new LinkedHashMap<String, String>();
            if (has(name)) json.getAsJsonObject(name).asMap().forEach((key, it) -> map.put(key, it.getAsString()));
            return map;
        }
    }

    /** The `detail` is for the report, and is not compared. */
    record Failure(String error, String detail) {}

    public static void main(String[] args) throws Exception {
        var jobs = Executors.newFixedThreadPool(Integer.parseInt(args[2]));
        var lines = Files.readAllLines(Path.of(args[1]));
        for (String line : lines) {
            jobs.execute(() -> {
                try {
                    var scenario = new Step(JsonParser.parseString(line).getAsJsonObject());
                    var observations = run(scenario, Class.forName(args[0]), args[3], args[4]);
                    var result = fields("seed", scenario.number("seed"), "observations", observations);
                    System.out.println("result " + GSON.toJson(result));
                } catch (Throwable error) {
                    error.printStackTrace();
                    Runtime.getRuntime().halt(2);
                }
            });
            // Clients that all start at once miss their own timeouts.
            Thread.sleep(300);
        }
        jobs.shutdown();
        jobs.awaitTermination(1, TimeUnit.DAYS);
        Runtime.getRuntime().halt(0);
    }

    static List<Object[]> run(Step scenario, Class<?> type, String... addresses) throws Exception {
        long epoch = System.currentTimeMillis();
        var clients = new Client[2];
        for (int side = 0; side < 2; side++) {
            clients[side] = (Client) type.getDeclaredConstructor().newInstance();
            clients[side].address = addresses[side];
            clients[side].epoch = epoch;
        }

        var observations = new ArrayList<Object[]>();
        for (Step step : scenario.list("steps")) {
            var results = new Object[2];
            for (int side = 0; side < 2; side++) {
                Client client = clients[side];
                var method = type.getDeclaredMethod(step.text("op"), Step.class);
                results[side] = attempt(client, () -> method.invoke(client, step));
            }
            boolean haveSameCount = await(step, clients, results);
            observations.add(results);
            // The states have diverged, so later steps would only show consequences.
            if (!haveSameCount || results[0] instanceof Failure != results[1] instanceof Failure) break;
            Thread.sleep(step.number("thenWaitMs"));
        }

        for (Client client : clients) {
            for (AutoCloseable resource : client.resources) attempt(client, Executors.callable(() -> close(resource)));
        }
        return observations;
    }

    /**
     * Polls the readings among `results` until they end, and replaces them with their observations. Returns whether
     * both have the same number of messages.
     */
    static boolean await(Step step, Client[] clients, Object[] results) throws InterruptedException {
        long quiet = Math.max(QUIET_MS, step.number("quietMs"));
        long changed = System.nanoTime();
        var last = List.<Object>of();
        while (results[0] instanceof Reading original && results[1] instanceof Reading highwater) {
            boolean isReady = true;
            for (int side = 0; side < 2; side++) {
                Object polled = attempt(clients[side], ((Reading) results[side])::poll);
                if (polled instanceof Failure) results[side] = polled;
                isReady &= polled.equals(true);
            }

            var state = List.<Object>of(original.count, highwater.count, isReady);
            if (!state.equals(last)) changed = System.nanoTime();
            last = state;
            long idle = TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - changed);
            if (idle > (isReady && original.count == highwater.count ? quiet : TIMEOUT_MS)) break;
            // A broker that redelivers without end never becomes quiet.
            if (Math.abs(original.count - highwater.count) > 2_000) break;
            Thread.sleep(idle < 300 ? 20 : 200);
        }

        var counts = new int[2];
        for (int side = 0; side < 2; side++) {
            if (!(results[side] instanceof Reading reading)) continue;
            results[side] = attempt(clients[side], () -> {
                reading.finish();
                return reading.observation();
            });
            counts[side] = reading.count;
        }
        return counts[0] == counts[1];
    }

    static Object attempt(Client client, Callable<?> call) {
        try {
            return call.call();
        } catch (Exception thrown) {
            Throwable error = thrown;
            while (error instanceof InvocationTargetException || error instanceof ExecutionException) {
                error = error.getCause();
            }
            // A bug of the test would be the same on both brokers, and so would pass.
            if (error instanceof NullPointerException || error instanceof Error) throw new AssertionError(error);
            return new Failure(client.classify(error), Runner.describe(error));
        }
    }

    static void close(AutoCloseable resource) {
        try {
            resource.close();
        } catch (Exception error) {
            error.printStackTrace();
        }
    }

    /** Builds a map from names and values, and leaves out nulls. */
    static Map<String, Object> fields(Object... pairs) {
        var map = new LinkedHashMap<String, Object>();
        for (int at = 0; at < pairs.length; at += 2) {
            if (pairs[at + 1] != null) map.put((String) pairs[at], pairs[at + 1]);
        }
        return map;
    }

    /** A body is its message's id, padded with spaces. */
    static String body(Step message) {
        return message.has("id") ? message.text("id") + " ".repeat(message.number("padding")) : null;
    }

    static byte[] bytes(String text) {
        return text == null ? null : text.getBytes();
    }

    static String text(byte[] bytes) {
        return bytes == null ? null : new String(bytes);
    }
}
