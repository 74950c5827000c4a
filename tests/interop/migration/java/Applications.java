import jakarta.jms.JMSException;
import jakarta.jms.Session;
import java.nio.charset.StandardCharsets;
import java.util.*;
import org.apache.qpid.jms.JmsConnectionFactory;
import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.ClientConfig;
import org.apache.rocketmq.client.apis.*;
import org.apache.rocketmq.client.apis.consumer.*;
import org.apache.rocketmq.client.apis.producer.TransactionResolution;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.*;
import org.apache.rocketmq.client.producer.*;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.*;

/**
 * Runs RocketMQ and JMS clients. Each line of the input is a command, and gets the line `ID ok` or `ID failed REASON`:
 * `ID open PROTOCOL SERVERS TOPIC USER SECRET tls|plain application|transactions`, `ID send CLIENT BODY` or
 * `ID close CLIENT`, where CLIENT is the ID of an `open`. Consumers print `received TOPIC BODY` or `error TOPIC REASON`.
 */
public class Applications {
    interface Sender {
        void send(String body) throws Exception;
    }

    record Client(String servers, String topic, String user, String secret, boolean tls, boolean transacted,
                  Deque<AutoCloseable> parts) {
        void received(String body) {
            System.out.println("received " + topic + " " + body);
        }

        void failed(Exception error) {
            System.out.println("error " + topic + " " + Runner.describe(error));
        }

        Sender jms() throws Exception {
            var connection = new JmsConnectionFactory(servers).createConnection(user, secret);
            parts.push(connection);
            connection.setExceptionListener(this::failed);
            connection.start();
            var session = connection.createSession(transacted ? Session.SESSION_TRANSACTED : Session.AUTO_ACKNOWLEDGE);
            var queue = session.createQueue(topic);
            var producer = session.createProducer(queue);
            if (!transacted) {
                connection.createSession().createConsumer(queue).setMessageListener(message -> {
                    try {
                        received(message.getBody(String.class));
                    } catch (JMSException error) {
                        failed(error);
                    }
                });
            }
            return body -> {
                producer.send(session.createTextMessage(body));
                if (transacted) session.commit();
            };
        }

        void configure(ClientConfig client) {
            client.setNamesrvAddr(servers);
            client.setClientIP("127.0.0.1");
            client.setInstanceName(UUID.randomUUID().toString());
            client.setUseTLS(tls);
            // The default of 3 s is too short while a JVM starts on a busy machine.
            client.setMqClientApiTimeout(20_000);
        }

        Sender remoting() throws Exception {
            var signer = new AclClientRPCHook(new SessionCredentials(user, secret));
            var producer = new TransactionMQProducer(topic, signer);
            configure(producer);
            producer.setSendMsgTimeout(20_000);
            producer.setTransactionListener(new TransactionListener() {
                public LocalTransactionState executeLocalTransaction(Message message, Object argument) {
                    return LocalTransactionState.COMMIT_MESSAGE;
                }

                public LocalTransactionState checkLocalTransaction(MessageExt message) {
                    return LocalTransactionState.COMMIT_MESSAGE;
                }
            });
            producer.start();
            parts.push(producer::shutdown);
            if (!transacted) {
                var consumer = new DefaultMQPushConsumer(topic, signer);
                configure(consumer);
                consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
                consumer.subscribe(topic, "*");
                consumer.registerMessageListener((MessageListenerConcurrently) (messages, context) -> {
                    messages.forEach(it -> received(new String(it.getBody())));
                    return ConsumeConcurrentlyStatus.CONSUME_SUCCESS;
                });
                consumer.start();
                parts.push(consumer::shutdown);
            }
            return body -> {
                var message = new Message(topic, body.getBytes());
                var result = transacted ? producer.sendMessageInTransaction(message, null) : producer.send(message);
                Runner.equal(SendStatus.SEND_OK, result.getSendStatus());
            };
        }

        Sender grpc() throws Exception {
            var provider = ClientServiceProvider.loadService();
            var configuration = ClientConfiguration.newBuilder().setEndpoints(servers).enableSsl(tls)
                .setRequestTimeout(java.time.Duration.ofSeconds(20))
                .setCredentialProvider(new StaticSessionCredentialsProvider(user, secret)).build();
            var producer = provider.newProducerBuilder().setClientConfiguration(configuration).setTopics(topic)
                .setTransactionChecker(it -> TransactionResolution.COMMIT).build();
            parts.push(producer);
            if (!transacted) {
                parts.push(provider.newPushConsumerBuilder().setClientConfiguration(configuration).setConsumerGroup(topic)
                    .setSubscriptionExpressions(Map.of(topic, FilterExpression.SUB_ALL)).setMessageListener(it -> {
                        received(StandardCharsets.UTF_8.decode(it.getBody()).toString());
                        return ConsumeResult.SUCCESS;
                    }).build());
            }
            return body -> {
                var message = provider.newMessageBuilder().setTopic(topic).setBody(body.getBytes()).build();
                if (!transacted) {
                    producer.send(message);
                    return;
                }
                var transaction = producer.beginTransaction();
                producer.send(message, transaction);
                transaction.commit();
            };
        }
    }

    static final Map<String, Client> CLIENTS = new Hashtable<>();
    static final Map<String, Sender> SENDERS = new Hashtable<>();

    static void execute(String[] words) {
        try {
            switch (words[1]) {
                case "open" -> {
                    var client = new Client(words[3], words[4], words[5], words[6], words[7].equals("tls"),
                        words[8].equals("transactions"), new ArrayDeque<>());
                    CLIENTS.put(words[0], client);
                    SENDERS.put(words[0], (Sender) Client.class.getDeclaredMethod(words[2]).invoke(client));
                }
                case "send" -> SENDERS.get(words[2]).send(words[3]);
                default -> {
                    for (var part : CLIENTS.remove(words[2]).parts()) part.close();
                }
            }
            System.out.println(words[0] + " ok");
        } catch (Throwable error) {
            System.out.println(words[0] + " failed " + Runner.describe(error));
        }
    }

    public static void main(String[] args) {
        new Scanner(System.in).useDelimiter("\n").forEachRemaining(line -> new Thread(() -> execute(line.split(" "))).start());
        Runtime.getRuntime().halt(0);
    }
}
