import java.util.UUID;
import java.util.function.Consumer;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.client.producer.*;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.*;

/** A stream, and a topic of transactional and delayed messages, each with a push consumer. */
record RocketMq(String servers, String key, String secret) {
    static final Clients.Workload STREAM = new Clients.Workload("RocketMqStream");
    static final Clients.Workload TRANSACTIONS = new Clients.Workload("RocketMqTransactions");

    void start() throws Exception {
        // The producer outlives its sends, because the broker may still ask it about a transaction.
        var producer = new TransactionMQProducer("rehearsal", signer());
        configure(producer);
        producer.setSendMsgTimeout(10_000);
        // A retry may store a message twice, as on RocketMQ.
        producer.setRetryTimesWhenSendFailed(0);
        producer.setTransactionListener(new TransactionListener() {
            public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
                return idOf(message) % 5 == 0 ? LocalTransactionState.UNKNOW : decide(message);
            }

            public LocalTransactionState checkLocalTransaction(MessageExt message) {
                return decide(message);
            }
        });
        producer.start();

        STREAM.producer(() -> writeStream(producer));
        TRANSACTIONS.producer(() -> writeTransactions(producer));
        STREAM.consumer(() -> read("rocketmq-stream",
            it -> STREAM.delivered(it.getQueueId(), it.getQueueOffset(), "" + idOf(it))));
        TRANSACTIONS.consumer(() -> read("rocketmq-transactions", it -> TRANSACTIONS.received("" + idOf(it))));
    }

    static long idOf(Message message) {
        return Long.parseLong(new String(message.getBody()));
    }

    static LocalTransactionState decide(Message message) {
        boolean isAborted = Clients.isAborted(idOf(message));
        return isAborted ? LocalTransactionState.ROLLBACK_MESSAGE : LocalTransactionState.COMMIT_MESSAGE;
    }

    static SendResult stored(SendResult result) {
        if (result.getSendStatus() != SendStatus.SEND_OK) throw new IllegalStateException(result.toString());
        return result;
    }

    AclClientRPCHook signer() {
        return new AclClientRPCHook(new SessionCredentials(key, secret));
    }

    void configure(ClientConfig client) {
        client.setNamesrvAddr(servers);
        client.setClientIP("127.0.0.1");
        client.setInstanceName(UUID.randomUUID().toString());
        client.setUseTLS(true);
        client.setMqClientApiTimeout(10_000);
        client.setPollNameServerInterval(3_000);
    }

    void writeStream(DefaultMQProducer producer) throws Exception {
        // After a failed send, the checker sees another producer, since the send may still overtake later ones.
        long id = Clients.IDS.getAndIncrement();
        for (int partition = 0; Clients.pause(Clients.PAUSE_MS); partition = 1 - partition) {
            long value = STREAM.send(id, partition);
            var message = new Message("rocketmq-stream", ("" + value).getBytes());
            var result = stored(producer.send(message, (queues, unused, index) -> queues.get((int) index), partition));
            STREAM.acked(id, result.getMessageQueue().getQueueId(), value, result.getQueueOffset());
        }
    }

    void writeTransactions(TransactionMQProducer producer) throws Exception {
        for (boolean isDelayed = false; Clients.pause(2 * Clients.PAUSE_MS); isDelayed = !isDelayed) {
            long id = TRANSACTIONS.began(1);
            var message = new Message("rocketmq-transactions", ("" + id).getBytes());
            if (isDelayed) message.setDelayTimeMs(5_000);
            stored(isDelayed ? producer.send(message) : producer.sendMessageInTransaction(message, null));
            // Once the half message is stored, the broker must ask until it has the decision.
            TRANSACTIONS.ended(id, isDelayed || !Clients.isAborted(id));
        }
    }

    void read(String topic, Consumer<MessageExt> handler) throws Exception {
        var consumer = new DefaultMQPushConsumer(topic, signer());
        configure(consumer);
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
        consumer.setConsumeThreadMin(1);
        consumer.subscribe(topic, "*");
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            messages.forEach(handler);
            return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
        });
        try {
            consumer.start();
            Thread.currentThread().join();
        } finally {
            consumer.shutdown();
        }
    }
}
