import java.io.*;
import java.nio.charset.StandardCharsets;
import java.nio.file.*;
import java.util.*;
import java.util.regex.*;
import org.apache.rocketmq.common.message.*;
import org.apache.rocketmq.tools.command.MQAdminStartup;

/** Cases of `mqadmin`. Its commands run one at a time in this JVM, through its own main class. */
public class MqAdmin extends Tools {
    /** The output of the command that the current thread runs. */
    static final ThreadLocal<OutputStream> CAPTURED = new ThreadLocal<>();

    static class Startup extends MQAdminStartup {
        static synchronized void execute(String[] args) {
            // A command object can run only once.
            SUB_COMMANDS.clear();
            main0(args, SIGNER);
        }
    }

    public static void main(String[] args) throws Exception {
        System.setProperty("tls.enable", String.valueOf(SIGNER != null));
        System.setOut(capturing(System.out));
        System.setErr(capturing(System.err));
        findBroker();
        run(args, 4, MqAdmin.class);
    }

    static PrintStream capturing(PrintStream original) {
        return new PrintStream(new OutputStream() {
            public void write(int value) throws IOException {
                Objects.requireNonNullElse(CAPTURED.get(), original).write(value);
            }
        }, true, StandardCharsets.UTF_8);
    }

    /** Runs a command line, and returns its output with single spaces. Like the script, it reports failures only there. */
    static String attempt(String format, Object... values) throws IOException {
        String line = format.formatted(values) + " -n " + NAME_SERVERS;
        var captured = new ByteArrayOutputStream();
        CAPTURED.set(captured);
        try {
            Startup.execute(line.split(" "));
        } finally {
            CAPTURED.remove();
        }

        String output = captured.toString(StandardCharsets.UTF_8).replaceAll(" +", " ").replace(" \n", "\n");
        System.err.println("$ mqadmin " + line + "\n" + output);
        for (String file : matches(output, "^Message Body Path: (.*)")) Files.deleteIfExists(Path.of(file));
        return output;
    }

    /** Like `attempt`, for a command that must not fail. */
    static String mqadmin(String format, Object... values) throws IOException {
        String output = attempt(format, values);
        if (output.contains("\tat ") || output.contains("usage: ")) throw new IOException(format + ": " + output.lines().limit(3).toList());
        return output;
    }

    /** Returns each match of a pattern, or its group if it has one. */
    static List<String> matches(String output, String pattern) {
        return Pattern.compile(pattern, Pattern.MULTILINE).matcher(output).results().map(it -> it.group(it.groupCount())).toList();
    }

    /** Checks that the output has each pattern exactly once. */
    static void shows(String output, String... patterns) {
        for (String pattern : patterns) check(matches(output, pattern).size() == 1, "expected one " + pattern + " in " + output);
    }

    /** Repeats a command until its output has a pattern, and returns that output. */
    static String eventually(String pattern, String format, Object... values) throws Exception {
        var output = new String[1];
        await(pattern + " from " + format, () -> {
            output[0] = attempt(format, values);
            if (!matches(output[0], pattern).isEmpty()) return true;
            Thread.sleep(1_000);
            return false;
        });
        return output[0];
    }

    /**
     * Repeats a query until it lists a pattern `count` times. A node recognizes the query that a client sends to both brokers
     * of a route by its request number, and the other clients in this JVM can take numbers in between.
     */
    static String query(int count, String pattern, String format, Object... values) throws Exception {
        for (int attempt = 1; ; attempt++) {
            String output = mqadmin(format, values);
            int found = matches(output, pattern).size();
            if (found == count) return output;
            check(found == 2 * count && attempt < 10, "expected " + count + " of " + pattern + " in " + output);
        }
    }

    static void cluster(String topic) throws Exception {
        String list = mqadmin("clusterList");
        shows(list, "^DefaultCluster " + brokerName + " 0 127.0.0.1:\\d+ .* true$");
        check(!list.contains("null"), list);
        shows(mqadmin("clusterList -m"), "^DefaultCluster " + brokerName + "( \\d+){4}$");
        shows(mqadmin("brokerStatus -b %s", brokerAddress), "^brokerActive : true", "^putTps : \\d");
        shows(mqadmin("brokerStatus -c %s", CLUSTER), "brokerVersionDesc : \\S");
        shows(mqadmin("getBrokerConfig -c %s", CLUSTER), "^brokerName = " + brokerName, "^flushDiskType = SYNC_FLUSH", "^maxMessageSize = 4194304");
    }

    static void topics(String name) throws Exception {
        String topic = name + "-new";
        for (int queues : List.of(2, 3)) {
            shows(mqadmin("updateTopic -c %s -t %s -r %d -w %3$d -a +message.type=NORMAL", CLUSTER, topic, queues), "success");
            eventually("^DefaultCluster " + brokerName + " \\S+ " + queues + " " + queues + " 6", "topicRoute -l -t %s", topic);
        }
        shows(mqadmin("topicList"), "^" + topic + "$");
        shows(mqadmin("topicList -c"), "^DefaultCluster " + topic + "$");
        shows(mqadmin("topicClusterList -t %s", topic), "^DefaultCluster$");

        shows(mqadmin("sendMessage -t %s -p hello -b %s -i 2", topic, brokerName), " 2 SEND_OK ");
        shows(eventually(" 2 0 1 \\d{4}-", "topicStatus -t %s", topic), " 0 0 0$", " 1 0 0$");

        shows(mqadmin("updateTopic -c %s -t %s-fifo -o true -a +message.type=FIFO", CLUSTER, name), "set cluster orderConf");

        shows(mqadmin("deleteTopic -c %s -t %s", CLUSTER, topic), "from NameServer success");
        eventually("CODE: 17", "topicRoute -t %s", topic);
    }

    static void groups(String topic) throws Exception {
        shows(mqadmin("updateSubGroup -c %s -g %s -r 3", CLUSTER, topic), "success");
        shows(mqadmin("getConsumerConfig -g %s", topic), "^retryMaxTimes = 3$");

        send(producer(topic), topic, "paid", "order-1", "poison");
        var consumer = consumer(topic, topic);
        rejectFirst(consumer);
        String deadLetters = "%DLQ%" + topic;
        String offsetId = matches(eventually("^OffsetID", "queryMsgByOffset -t %s -b %s -i 0 -o 0", deadLetters, brokerName), "^OffsetID: (.*)").get(0);
        shows(mqadmin("queryMsgById -t %s -i %s -f UTF-8", deadLetters, local(offsetId)), "^Message Body: poison");
        consumer.shutdown();

        shows(mqadmin("deleteSubGroup -c %s -g %s -r true", CLUSTER, topic), "success");
        equal(List.of(), matches(mqadmin("topicList"), "^%(?:DLQ|RETRY)%" + topic + "$"));
        equal("", mqadmin("getConsumerConfig -g %s", topic));
    }

    static void progress(String topic) throws Exception {
        var producer = producer(topic);
        sendNumbers(producer, topic, 0, 6);
        var consumer = consumer(topic, topic);
        awaitCount(collect(consumer), 6);
        awaitCommitted(admin(), topic, 6);
        shows(mqadmin("consumerProgress -g %s -s true", topic), "^" + topic + " \\S+ 0 3 3 127.0.0.1 0 0 \\d{4}-");
        eventually("^Consume TPS: (?!0\\.00)", "consumerProgress -g %s", topic);
        consumer.shutdown();

        sendNumbers(producer, topic, 6, 10);
        eventually("Diff Total: 4$", "consumerProgress -g %s", topic);
        shows(mqadmin("consumerProgress"), "^" + topic + " 0 OFFLINE \\d+ 4$");
        shows(mqadmin("getConsumerConfig -g %s", topic), "^groupName = " + topic);
        String row = "^" + topic + " " + topic + " " + brokerName;
        shows(mqadmin("brokerConsumeStats -b %s", brokerAddress), row + " 0 5 3 2 \\d{4}-", row + " 1 5 3 2 \\d{4}-");
        eventually("^" + topic + " " + topic + " 4 \\S+ \\S+ 10 6$", "statsAll -t %s", topic);

        mqadmin("updateSubGroup -c %s -g %s-clone", CLUSTER, topic);
        mqadmin("cloneGroupOffset -s %s -d %1$s-clone -t %1$s", topic);
        eventually("Diff Total: 4$", "consumerProgress -g %s-clone -t %1$s", topic);
    }

    static void resets(String topic) throws Exception {
        sendNumbers(producer(topic), topic, 0, 6);
        var consumer = consumer(topic, topic);
        var received = collect(consumer);
        var admin = admin();
        awaitCommitted(admin, topic, 6);
        shows(mqadmin("resetOffsetByTime -g %s -t %1$s -s 1", topic), "^" + brokerName + " 0 0$", "^" + brokerName + " 1 0$");
        holdsNumbers(awaitCount(received, 12).subList(6, 12), 0, 6);
        awaitCommitted(admin, topic, 6);
        consumer.shutdown();

        mqadmin("resetOffsetByTime -g %s -t %1$s -s 1", topic);
        awaitCommitted(admin, topic, 0);
        mqadmin("resetOffsetByTime -g %s -t %1$s -s now -b %s -q 1 -o 2", topic, brokerAddress);
        awaitCommitted(admin, topic, 2);
        mqadmin("skipAccumulatedMessage -g %s -t %1$s", topic);
        awaitCommitted(admin, topic, 6);
    }

    static void connections(String topic) throws Exception {
        var producer = producer(topic);
        var sent = send(producer, topic, "paid", "order-1", "hello");
        var consumer = consumer(topic, topic);
        var received = collect(consumer);
        awaitCount(received, 1);
        String id = consumer.buildMQClientId();

        shows(mqadmin("consumerConnection -g %s", topic), "^" + id + " 127.0.0.1:\\d+ JAVA V5_5_1", "^" + topic + " \\*", "CONSUME_PASSIVELY");
        shows(mqadmin("consumerStatus -g %s -i %s -s", topic, id), "^consumerGroup : " + topic, "#Consumer Offset#", "#Consumer jstack#");
        shows(attempt("consumerStatus -g %s -i nobody", topic), "not online");
        shows(mqadmin("queryMsgById -t %s -i %s -g %1$s -d %s", topic, local(sent.getOffsetMsgId()), id), "CR_SUCCESS");
        equal(List.of("hello", "hello"), received.stream().map(Remoting::body).toList());

        // A producer is known from its next heartbeat on.
        String producerId = producer.buildMQClientId();
        shows(eventually("^0001 ", "producerConnection -g %s -t %1$s", topic), "^\\d+ " + producerId + " 127.0.0.1:\\d+ JAVA V5_5_1");
        shows(mqadmin("producer -b %s", brokerAddress), "^producer group \\(" + topic + "\\) instance : clientId=" + producerId);
        producer.shutdown();
        eventually("DESC: .*producer group", "producerConnection -g %s -t %1$s", topic);
    }

    static void lookup(String topic) throws Exception {
        var producer = producer(topic);
        var paid = send(producer, topic, "paid", "order-1 customer-7", "first");
        var open = send(producer, topic, "open", "order-11", "second");
        var consumer = consumer(topic, topic);
        consumer.subscribe(topic, "paid");
        collect(consumer);
        awaitCommitted(admin(), topic, 2);

        String[] first = {"^Tags: \\[paid]", "^Keys: \\[order-1 customer-7]", "^Message Body: first"};
        shows(mqadmin("queryMsgById -t %s -i %s -f UTF-8", topic, local(paid.getOffsetMsgId())), first);
        shows(mqadmin("queryMsgById -t %s -i %s -f UTF-8", topic, local(paid.getMsgId())), first);
        int queue = paid.getMessageQueue().getQueueId();
        shows(mqadmin("queryMsgByOffset -t %s -b %s -i %d -o 0 -f UTF-8", topic, brokerName, queue), first);
        shows(query(1, first[0], "queryMsgByUniqueKey -a -t %s -i %s", topic, local(paid.getMsgId())), "trackType=CONSUMED,");
        shows(mqadmin("queryMsgByUniqueKey -t %s -i %s", topic, local(open.getMsgId())), "trackType=CONSUMED_BUT_FILTERED");
        for (String key : List.of("order-1", "customer-7")) {
            shows(query(1, "^\\w{32} ", "queryMsgByKey -t %s -k %s", topic, key), "^" + paid.getMsgId());
        }
        shows(attempt("queryMsgByKey -t %s -k order", topic), "no message");

        shows(mqadmin("printMsg -t %s", topic), "BODY: first", "BODY: second");
        equal(List.of("second"), matches(mqadmin("printMsg -t %s -s open", topic), "BODY: (.*)"));
        shows(mqadmin("printMsgByQueue -t %s -a %s -i %d -p true -d true", topic, brokerName, queue), "BODY: first");
        shows(mqadmin("consumeMessage -t %s", topic), "BODY: first", "BODY: second");
    }

    static void trace(String topic) throws Exception {
        var received = collect(tracingConsumer(topic));
        var sent = send(tracingProducer(topic + "-producer"), topic, "paid", "order-1", "hello");
        awaitCount(received, 1);
        eventually("^Pub (?s:.*)^Sub ", "queryMsgTraceById -i %s", local(sent.getMsgId()));
        String trace = query(1, "^Pub ", "queryMsgTraceById -i %s", local(sent.getMsgId()));
        shows(trace, "^Pub " + topic + "-producer .* success", "^Sub " + topic + " .* success");
    }

    static void alternatives(String topic) throws Exception {
        var alternatives = Map.of(
            "updateTopicPerm -c %s -t %s -p 4", "`highwater acl`",
            "wipeWritePerm -b " + brokerName, "`highwater acl`",
            "createUser -c %s -u alice -p unused", "`highwater user`",
            "listUser -c %s", "`highwater user`",
            "createAcl -c %s -s User:alice -r Topic:%s -a Pub -d Allow", "`highwater acl`",
            "listAcl -c %s", "`highwater acl`",
            "updateBrokerConfig -c %s -k traceOn -v false", "config file");
        for (var command : alternatives.entrySet()) {
            String output = attempt(command.getKey(), CLUSTER, topic);
            check(output.contains(command.getValue()), command.getKey() + " names no alternative: " + output);
        }
    }

    /** The driver has written a record with Kafka's protocol and one with the native protocol. */
    static void foreignLookup(String name) throws Exception {
        String topic = matches(mqadmin("topicList"), "^" + name + "-\\d+$").get(0);
        var ids = matches(query(2, "^\\w{32} ", "queryMsgByKey -t %s -k order-1", topic), "^(\\w{32}) ");
        var bodies = new ArrayList<String>();
        for (String id : ids) {
            fails("port out of range", () -> MessageDecoder.decodeMessageId(id));
            bodies.addAll(matches(mqadmin("queryMsgById -t %s -i %s -f UTF-8", topic, local(id)), "^Message Body: (.*)"));
            query(1, "^Keys: \\[order-1]", "queryMsgByUniqueKey -a -t %s -i %s", topic, local(id));
        }
        equal(List.of("from-kafka", "from-native"), bodies.stream().sorted().toList());
    }

    /** The access key's user is a producer and consumer of this topic, and has no rights on `private` or the cluster. */
    static void accessKey(String topic) throws Exception {
        var sent = send(producer(topic), topic, "paid", "order-1", "hello");
        var consumer = consumer(topic, topic);
        awaitCount(collect(consumer), 1);
        query(1, "^" + sent.getMsgId(), "queryMsgByKey -t %s -k order-1", topic);
        shows(mqadmin("consumerStatus -g %s -i %s", topic, consumer.buildMQClientId()), "^consumerGroup : " + topic);
        equal(List.of(), matches(mqadmin("topicList"), "^private$"));

        shows(attempt("queryMsgByKey -t private -k order-1"), "CODE: 17");
        for (String denied : List.of("getBrokerConfig -c DefaultCluster", "producerConnection -g %s -t %1$s", "deleteTopic -c DefaultCluster -t %s")) {
            shows(attempt(denied, topic), "CODE: 16");
        }
    }
}
