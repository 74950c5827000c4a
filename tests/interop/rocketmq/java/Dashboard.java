import java.math.BigDecimal;
import java.util.*;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;
import org.apache.rocketmq.client.impl.factory.MQClientInstance;
import org.apache.rocketmq.client.producer.*;
import org.apache.rocketmq.client.trace.TraceView;
import org.apache.rocketmq.common.*;
import org.apache.rocketmq.common.message.*;
import org.apache.rocketmq.remoting.protocol.body.*;
import org.apache.rocketmq.remoting.protocol.subscription.SubscriptionGroupConfig;
import org.apache.rocketmq.tools.admin.DefaultMQAdminExt;
import org.apache.rocketmq.tools.admin.api.TrackType;
import org.apache.rocketmq.tools.command.stats.StatsAllSubCommand;

/** The calls of each page of the RocketMQ dashboard 2.1.0, with its arguments and its version of the client. */
@SuppressWarnings("deprecation")
public class Dashboard extends Tools {
    public static void main(String[] args) throws Exception {
        findBroker();
        run(args, Dashboard.class);
    }

    /** The dashboard begins with the description of the cluster. */
    static DefaultMQAdminExt open() throws Exception {
        var admin = admin();
        admin.examineBrokerClusterInfo();
        return admin;
    }

    static MQClientInstance instanceOf(DefaultMQProducer producer) {
        return producer.getDefaultMQProducerImpl().getMqClientFactory();
    }

    static void cluster(String topic) throws Exception {
        var admin = open();
        for (var broker : admin.examineBrokerClusterInfo().getBrokerAddrTable().values()) {
            var table = admin.fetchBrokerRuntimeStats(broker.selectBrokerAddr()).getTable();
            for (String name : List.of("getTotalTps", "putTps", "getTransferredTps")) {
                for (String rate : table.get(name).split(" ")) check(new BigDecimal(rate).signum() >= 0, name + " is " + rate);
            }
            equal(broker.getBrokerName(), admin.getBrokerConfig(broker.selectBrokerAddr()).get("brokerName"));
        }

        sendNumbers(producer(topic), topic, 0, 4);
        await("the chart's figures", () -> {
            long sum = 0;
            for (var broker : admin.examineTopicRouteInfo(topic).getBrokerDatas()) {
                sum += StatsAllSubCommand.compute24HourSum(admin.viewBrokerStatsData(broker.selectBrokerAddr(), "TOPIC_PUT_NUMS", topic));
            }
            return sum == 4;
        });
    }

    static void topics(String name) throws Exception {
        var admin = open();
        String topic = name + "-new";
        var config = new TopicConfig(topic, 3, 3, 6);
        config.setAttributes(Map.of("+message.type", "TRANSACTION"));
        admin.createAndUpdateTopicConfig(brokerAddress, config);
        await("the topic in the list", () -> admin.fetchAllTopicList().getTopicList().contains(topic));
        equal("TRANSACTION", admin.getAllTopicConfig(brokerAddress, 10_000).getTopicConfigTable().get(topic).getAttributes().get("message.type"));
        var systemTopics = instanceOf(producer(topic)).getMQClientAPIImpl().getSystemTopicList(20_000).getTopicList();
        check(!systemTopics.contains(topic), "a system topic");

        // Before it shows a topic's config or sends a message, it looks up each broker of the route in the cluster.
        var brokers = admin.examineBrokerClusterInfo().getBrokerAddrTable();
        for (var broker : admin.examineTopicRouteInfo(topic).getBrokerDatas()) {
            check(brokers.containsKey(broker.getBrokerName()), "Broker not found: " + broker.getBrokerName());
            equal(3, admin.examineTopicConfig(brokers.get(broker.getBrokerName()).selectBrokerAddr(), topic).getWriteQueueNums());
        }

        var producer = new TransactionMQProducer(null, MixAll.SELF_TEST_PRODUCER_GROUP, SIGNER, true, TRACE_TOPIC);
        producer.setTransactionListener(new TransactionListener() {
            public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
                return LocalTransactionState.COMMIT_MESSAGE;
            }

            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                return LocalTransactionState.COMMIT_MESSAGE;
            }
        });
        stored(start(producer).sendMessageInTransaction(new Message(topic, "tag", "key", bytes("hello")), null));
        await("the message", () -> admin.examineTopicStats(topic).getOffsetTable().values().stream().mapToLong(it -> it.getMaxOffset()).sum() == 1);

        delete(admin, topic);
        await("the topic to leave the list", () -> !admin.fetchAllTopicList().getTopicList().contains(topic));
    }

    static void delete(DefaultMQAdminExt admin, String topic) throws Exception {
        admin.deleteTopicInBroker(brokers(admin), topic);
        admin.deleteTopicInNameServer(Set.of(NAME_SERVERS.split(";")), topic);
    }

    static void groups(String topic) throws Exception {
        var admin = open();
        var producer = producer(topic);
        sendNumbers(producer, topic, 0, 4);
        var consumer = consumer(topic, topic);
        collect(consumer);
        awaitCommitted(admin, topic, 4);
        await("the group's rate", () -> admin.examineConsumeStats(topic).getConsumeTps() > 0);
        await("the chart's figures", () -> 4 == StatsAllSubCommand.compute24HourSum(admin.viewBrokerStatsData(brokerAddress, "GROUP_GET_NUMS", topic + "@" + topic)));
        equal(Set.of(topic), admin.queryTopicConsumeByWho(topic).getGroupList());
        equal(1, admin.examineConsumerConnectionInfo(topic).getConnectionSet().size());
        String client = admin.examineConsumerConnectionInfo(topic, brokerAddress).getConnectionSet().iterator().next().getClientId();
        var queues = admin.getConsumerRunningInfo(topic, client, false).getMqTable().keySet();
        check(queues.containsAll(admin.examineConsumeStats(topic, topic).getOffsetTable().keySet()), "the consumer has " + queues);
        consumer.shutdown();

        // A stopped group that nobody has configured is listed with its lag.
        sendNumbers(producer, topic, 4, 6);
        SubscriptionGroupConfig config = admin.getAllSubscriptionGroup(brokerAddress, 30_000).getSubscriptionGroupTable().get(topic);
        check(config != null, "the stopped group is not listed");
        await("the lag", () -> admin.examineConsumeStats(brokerAddress, topic, null, 3_000).computeTotalDiff() == 2);
        config.setRetryMaxTimes(5);
        admin.createAndUpdateSubscriptionGroupConfig(brokerAddress, config);
        equal(5, admin.examineSubscriptionGroupConfig(brokerAddress, topic).getRetryMaxTimes());

        equal(QUEUES, admin.resetOffsetByTimestamp(topic, topic, 1, true).size());
        awaitCommitted(admin, topic, 0);
        admin.resetOffsetByTimestamp(topic, topic, -1, true);
        awaitCommitted(admin, topic, 6);

        admin.deleteSubscriptionGroup(brokerAddress, topic, true);
        for (String prefix : List.of("%RETRY%", "%DLQ%")) delete(admin, prefix + topic);
        equal(null, admin.examineSubscriptionGroupConfig(brokerAddress, topic));
    }

    static void connections(String topic) throws Exception {
        var admin = open();
        var producer = producer(topic);
        sendNumbers(producer, topic, 0, 1);
        instanceOf(producer).sendHeartbeatToAllBrokerWithLock();
        await("the producer", () -> admin.examineProducerConnectionInfo(topic, topic).getConnectionSet().stream()
            .map(Connection::getClientId).toList().equals(List.of(producer.buildMQClientId())));
    }

    /** Reads a topic's messages up to now, as the page that lists them does. */
    static List<MessageExt> browse(String topic) throws Exception {
        var consumer = configure(new DefaultMQPullConsumer(MixAll.TOOLS_CONSUMER_GROUP, SIGNER));
        consumer.start();
        closeLater(consumer::shutdown);
        var messages = new ArrayList<MessageExt>();
        await("messages in " + topic, () -> {
            for (var queue : consumer.fetchSubscribeMessageQueues(topic)) {
                long start = consumer.searchOffset(queue, System.currentTimeMillis() - 3_600_000);
                if (start < consumer.searchOffset(queue, System.currentTimeMillis() + 1_000)) {
                    messages.addAll(consumer.pull(queue, "*", start, 32).getMsgFoundList());
                }
            }
            return !messages.isEmpty();
        });
        return messages;
    }

    /** Finds a message as the page of its details does. */
    static MessageExt view(DefaultMQAdminExt admin, String topic, String id) throws Exception {
        String cluster = admin.getTopicClusterList(topic).iterator().next();
        return admin.queryMessageByUniqKey(cluster, topic, local(id), 32, 0, Long.MAX_VALUE).getMessageList().get(0);
    }

    static void lookup(String topic) throws Exception {
        var admin = open();
        var sent = send(producer(topic), topic, "paid", "order-1", "hello");
        receive(topic, 1);
        awaitCommitted(admin, topic, 1);

        equal(Set.of("hello"), bodies(browse(topic)));
        var found = admin.queryMessage(topic, "order-1", 64, 0, System.currentTimeMillis()).getMessageList();
        equal(List.of(sent.getMsgId()), found.stream().map(MessageExt::getMsgId).toList());
        var tracks = admin.messageTrackDetail(view(admin, topic, sent.getMsgId()));
        equal(List.of(TrackType.CONSUMED), tracks.stream().map(it -> it.getTrackType()).toList());
    }

    static void deadLetters(String topic) throws Exception {
        var admin = open();
        send(producer(topic), topic, "paid", "order-1", "poison");
        var consumer = consumer(topic, topic);
        var received = rejectFirst(consumer);

        var letter = browse("%DLQ%" + topic).get(0);
        equal("poison", body(view(admin, "%DLQ%" + topic, letter.getMsgId())));
        String origin = local(letter.getProperty("ORIGIN_MESSAGE_ID"));
        var result = admin.consumeMessageDirectly(topic, consumer.buildMQClientId(), letter.getProperty("RETRY_TOPIC"), origin);
        equal(CMResult.CR_SUCCESS, result.getConsumeResult());
        equal(List.of("poison", "poison"), received.stream().map(Remoting::body).toList());
    }

    static void trace(String topic) throws Exception {
        var admin = open();
        var received = collect(tracingConsumer(topic));
        String id = local(send(tracingProducer(topic), topic, "paid", "order-1", "hello").getMsgId());
        awaitCount(received, 1);
        await("each step of the trace once", () -> admin.queryMessage(TRACE_TOPIC, id, 64, 0, System.currentTimeMillis()).getMessageList().stream()
            .flatMap(it -> TraceView.decodeFromTraceTransData(id, it).stream()).map(TraceView::getMsgType).sorted().toList()
            .equals(List.of("Pub", "SubAfter", "SubBefore")));
    }
}
