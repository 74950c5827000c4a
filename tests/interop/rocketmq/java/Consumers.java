import java.util.*;
import java.util.concurrent.*;
import org.apache.rocketmq.client.consumer.*;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.client.impl.MQClientManager;
import org.apache.rocketmq.common.message.*;
import org.apache.rocketmq.remoting.protocol.heartbeat.MessageModel;

/** Cases of the Remoting consumers. */
class Consumers extends Remoting {
    static long queueCount(DefaultMQPushConsumer consumer, String topic) {
        var queues = consumer.getDefaultMQPushConsumerImpl().getRebalanceImpl().getProcessQueueTable().keySet();
        return queues.stream().filter(it -> it.getTopic().equals(topic)).count();
    }

    static void longPoll(String topic) throws Exception {
        var producer = producer(topic);
        var received = collect(consumer(topic, topic));
        sendNumbers(producer, topic, 0, 2);
        awaitCount(received, 2);

        Thread.sleep(1_000);
        sendNumbers(producer, topic, 2, 3);
        long sentAt = System.currentTimeMillis();
        holdsNumbers(awaitCount(received, 3), 0, 3);
        check(System.currentTimeMillis() - sentAt < 10_000, "the message did not end the long poll of 15 s");
    }

    static void assignSeek(String topic) throws Exception {
        var producer = producer(topic);
        sendNumbers(producer, topic, 0, 6);
        Thread.sleep(20);
        long between = System.currentTimeMillis();
        Thread.sleep(20);
        sendNumbers(producer, topic, 6, 10);

        var consumer = litePullConsumer(topic);
        consumer.setAutoCommit(false);
        consumer.start();
        // Requests for offsets have a timeout of their own, 6 s, which `configure` cannot set.
        MQClientManager.getInstance().getOrCreateMQClientInstance(consumer).getMQAdminImpl().setTimeoutMillis(20_000);
        var queues = consumer.fetchMessageQueues(topic);
        equal(QUEUES, queues.size());
        var first = queues.stream().filter(it -> it.getQueueId() == 0).findFirst().orElseThrow();
        consumer.assign(List.of(first));
        equal(List.of("0", "2", "4", "6", "8"), poll(consumer, 5).stream().map(Remoting::body).toList());

        equal(3L, consumer.offsetForTimestamp(first, between));
        consumer.seek(first, 3);
        equal(Set.of("6", "8"), bodies(poll(consumer, 2)));
        consumer.seekToBegin(first);
        equal("0", body(poll(consumer, 5).get(0)));
    }

    static void liteSubscribe(String topic) throws Exception {
        sendNumbers(producer(topic), topic, 0, 10);
        var consumer = litePullConsumer(topic);
        consumer.subscribe(topic, "*");
        consumer.start();
        holdsNumbers(poll(consumer, 10), 0, 10);
    }

    static void broadcast(String topic) throws Exception {
        var members = new ArrayList<List<MessageExt>>();
        for (int member = 0; member < 2; member++) {
            var consumer = consumer(topic, topic);
            consumer.setMessageModel(MessageModel.BROADCASTING);
            members.add(collect(consumer));
        }
        sendNumbers(producer(topic), topic, 0, 10);
        for (var received : members) holdsNumbers(awaitCount(received, 10), 0, 10);
    }

    static void rebalance(String topic) throws Exception {
        var producer = producer(topic);
        var first = consumer(topic, topic);
        var ofFirst = collect(first);
        await("one member with all queues", () -> queueCount(first, topic) == 2);
        var second = consumer(topic, topic);
        var ofSecond = collect(second);
        await("a queue for each member", () -> queueCount(first, topic) == 1 && queueCount(second, topic) == 1);
        sendNumbers(producer, topic, 0, 10);
        equal(5, awaitCount(ofFirst, 5).size());
        equal(5, awaitCount(ofSecond, 5).size());

        second.shutdown();
        sendNumbers(producer, topic, 10, 20);
        await("the remaining member to take over", () -> bodies(ofFirst).containsAll(numbers(10, 20)));
    }

    static void orderly(String topic) throws Exception {
        var producer = producer(topic);
        var received = new CopyOnWriteArrayList<MessageExt>();
        for (int member = 0; member < 2; member++) {
            var consumer = consumer(topic, topic);
            consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> {
                if (body(messages.get(0)).equals("7") && messages.get(0).getReconsumeTimes() == 0) {
                    return ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT;
                }
                received.addAll(messages);
                return ConsumeOrderlyStatus.SUCCESS;
            });
            consumer.start();
            sendNumbers(producer, topic, member * 20, member * 20 + 20);
        }
        await("40 messages", () -> bodies(received).size() == 40);
        for (int queue : List.of(0, 1)) {
            var order = received.stream().filter(it -> it.getQueueId() == queue).map(it -> Integer.valueOf(body(it))).distinct().toList();
            equal(order.stream().sorted().toList(), order);
            check(order.stream().allMatch(it -> it % QUEUES == queue), "queue " + queue + " holds " + order);
        }
    }

    static void resume(String topic) throws Exception {
        var producer = producer(topic);
        sendNumbers(producer, topic, 0, 10);
        var first = consumer(topic, topic);
        awaitCount(collect(first), 10);
        first.shutdown();
        Administration.awaitCommitted(admin(), topic, 10);
        sendNumbers(producer, topic, 10, 20);
        holdsNumbers(receive(topic, 10), 10, 20);
    }

    static MessageExt deadLetter(String group) throws Exception {
        var reader = litePullConsumer(group + "-reader");
        reader.start();
        await("the dead-letter topic", () -> !reader.fetchMessageQueues("%DLQ%" + group).isEmpty());
        reader.assign(reader.fetchMessageQueues("%DLQ%" + group));
        return poll(reader, 1).get(0);
    }

    static void retry(String topic) throws Exception {
        var attempts = new CopyOnWriteArrayList<String>();
        var consumer = consumer(topic, topic);
        consumer.setMaxReconsumeTimes(2);
        consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
            var message = messages.get(0);
            attempts.add(message.getReconsumeTimes() + " " + message.getTopic() + " " + message.getTags() + " " + message.getMsgId());
            context.setDelayLevelWhenNextConsume(1);
            return ConsumeConcurrentlyStatus.RECONSUME_LATER;
        });
        consumer.start();
        String id = stored(producer(topic).send(new Message(topic, "paid", bytes("poison")))).getMsgId();

        equal(numbers(0, 3).stream().map(it -> it + " " + topic + " paid " + id).toList(), awaitCount(attempts, 3));
        var dead = deadLetter(topic);
        equal(List.of("poison", id, topic), Arrays.asList(body(dead), dead.getMsgId(), dead.getProperty("RETRY_TOPIC")));
    }

    static void orderlyDeadLetter(String topic) throws Exception {
        var consumer = consumer(topic, topic);
        consumer.setMaxReconsumeTimes(1);
        consumer.registerMessageListener((MessageListenerOrderly) (messages, context) -> ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT);
        consumer.start();
        sendNumbers(producer(topic), topic, 0, 1);
        equal("0", body(deadLetter(topic)));
    }

    /** Sends 12 messages with the tags `t0` to `t2` and the property `amount`, and checks which ones match. */
    static void filtered(String topic, MessageSelector selector, Set<String> expected) throws Exception {
        var producer = producer(topic);
        var consumer = consumer(topic, topic);
        consumer.subscribe(topic, selector);
        var received = collect(consumer);
        for (int number = 0; number < 12; number++) {
            var message = new Message(topic, "t" + number % 3, bytes(number));
            message.putUserProperty("amount", Integer.toString(number));
            stored(producer.send(message));
        }
        awaitCount(received, expected.size());
        Thread.sleep(500);
        equal(expected, bodies(received));
    }

    static void tagFilter(String topic) throws Exception {
        filtered(topic, MessageSelector.byTag("t0 || t2"), Set.of("0", "2", "3", "5", "6", "8", "9", "11"));
    }

    static void sqlFilter(String topic) throws Exception {
        filtered(topic, MessageSelector.bySql("TAGS IN ('t0', 't1') AND amount BETWEEN 4 AND 10 AND other IS NULL"), Set.of("4", "6", "7", "9", "10"));
        var invalid = consumer(topic + "-invalid", topic);
        invalid.subscribe(topic, MessageSelector.bySql("amount >"));
        fails("CODE: 23", () -> collect(invalid));
    }
}
