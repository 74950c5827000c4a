import java.net.InetAddress;
import java.nio.ByteBuffer;
import java.util.*;
import java.util.concurrent.*;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely;
import org.apache.rocketmq.client.producer.*;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.*;

/** What the cases of `mqadmin` and of the dashboard share: the applications that they inspect, and safe message ids. */
class Tools extends Administration {
    static final String TRACE_TOPIC = "RMQ_SYS_TRACE_TOPIC";

    /** The broker under test, as the cluster's description names it. */
    static String brokerName, brokerAddress;

    static void findBroker() throws Exception {
        var admin = admin();
        await("the cluster's description", () -> {
            var broker = admin.examineBrokerClusterInfo().getBrokerAddrTable().values().iterator().next();
            brokerName = broker.getBrokerName();
            brokerAddress = broker.selectBrokerAddr();
            return true;
        });
        admin.shutdown();
    }

    /**
     * Returns an id that may be given to a tool. Tools read any id as an address, and connect to it unless its port is
     * invalid. So the address must be loopback, and a valid port must be one of the broker under test.
     */
    static String local(String id) throws Exception {
        equal(32, id.length());
        var bytes = ByteBuffer.wrap(HexFormat.of().parseHex(id));
        var host = InetAddress.getByAddress(Arrays.copyOf(bytes.array(), 4));
        check(host.isLoopbackAddress(), "the id " + id + " names " + host);

        int port = bytes.getInt(4);
        var brokers = List.of((NAME_SERVERS + ";" + brokerAddress).split(";"));
        check(port < 0 || port > 65_535 || brokers.contains(host.getHostAddress() + ":" + port), "the id " + id + " names port " + port);
        return id;
    }

    /** Sends a message with a local id: the client's own ids begin with an address of this machine's network. */
    static SendResult send(DefaultMQProducer producer, String topic, String tag, String keys, String body) throws Exception {
        var message = new Message(topic, tag, keys, bytes(body));
        String id = "7F000001FFFFFFFF%016X".formatted(ThreadLocalRandom.current().nextLong());
        MessageAccessor.putProperty(message, MessageConst.PROPERTY_UNIQ_CLIENT_MESSAGE_ID_KEYIDX, id);
        return stored(producer.send(message));
    }

    static DefaultMQProducer tracingProducer(String group) throws Exception {
        return start(new DefaultMQProducer(group, SIGNER, true, null));
    }

    static DefaultMQPushConsumer tracingConsumer(String topic) throws Exception {
        var consumer = configure(new DefaultMQPushConsumer(topic, SIGNER, new AllocateMessageQueueAveragely(), true, null));
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.subscribe(topic, "*");
        closeLater(consumer::shutdown);
        return consumer;
    }

    /** Starts a consumer that gives up on the first message, and returns the growing list of what it receives. */
    static List<MessageExt> rejectFirst(DefaultMQPushConsumer consumer) throws Exception {
        var received = new CopyOnWriteArrayList<MessageExt>();
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            received.addAll(messages);
            context.setDelayLevelWhenNextConsume(-1);
            return received.size() == 1 ? ConsumeConcurrentlyStatus.RECONSUME_LATER : ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        consumer.start();
        return received;
    }
}
