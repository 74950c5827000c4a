import jakarta.jms.*;
import java.util.*;
import org.apache.qpid.jms.*;

/** The steps of `jms_scenarios.py`. Each connection has one session. */
class JmsSteps extends Lockstep.Client {
    final Map<String, Connection> connections = new HashMap<>();
    final Map<String, Session> sessions = new HashMap<>();
    final Map<String, MessageConsumer> consumers = new HashMap<>();
    final Map<String, Destination> temporaries = new HashMap<>();
    final Map<String, Message> lastReceived = new HashMap<>();

    String classify(Throwable error) {
        Class<?> type = error.getClass();
        while (type.getName().startsWith("org.apache.qpid")) type = type.getSuperclass();
        return type.getSimpleName();
    }

    Session session(Lockstep.Step step) {
        return sessions.get(step.text("connection"));
    }

    /** Parses `queue:NAME`, `topic:NAME`, or the name of a temporary destination. */
    Destination destination(String name) {
        if (name.startsWith("queue:")) return new JmsQueue(name.substring(6));
        if (name.startsWith("topic:")) return new JmsTopic(name.substring(6));
        return temporaries.get(name);
    }

    String name(Destination destination) {
        if (destination == null) return null;
        for (var it : temporaries.entrySet()) if (it.getValue().equals(destination)) return it.getKey();
        return (destination instanceof Topic ? "topic:" : "queue:") + destination;
    }

    void connect(Lockstep.Step step) throws JMSException {
        // The client allocates several buffers of the frame size for each connection.
        String options = "?jms.validatePropertyNames=false&jms.forceSyncSend=true&jms.requestTimeout=60000"
            + "&jms.sendTimeout=60000&amqp.maxFrameSize=65536&jms.prefetchPolicy.all=" + step.number("prefetch")
            + "&jms.receiveNoWaitLocalOnly=" + step.is("localOnly");
        var connection = own(new JmsConnectionFactory("amqp://" + address + options).createConnection());
        if (step.has("clientId")) connection.setClientID(step.text("clientId"));
        connection.start();
        connections.put(step.text("connection"), connection);
        sessions.put(step.text("connection"), connection.createSession(switch (step.text("mode")) {
            case "transacted" -> Session.SESSION_TRANSACTED;
            case "client" -> Session.CLIENT_ACKNOWLEDGE;
            default -> Session.AUTO_ACKNOWLEDGE;
        }));
    }

    void disconnect(Lockstep.Step step) throws JMSException {
        lastReceived.remove(step.text("connection"));
        connections.get(step.text("connection")).close();
    }

    void createTemporary(Lockstep.Step step) throws JMSException {
        var session = session(step);
        temporaries.put(step.text("name"),
            step.is("topic") ? session.createTemporaryTopic() : session.createTemporaryQueue());
    }

    void deleteTemporary(Lockstep.Step step) throws JMSException {
        var destination = temporaries.get(step.text("name"));
        if (destination instanceof TemporaryQueue queue) queue.delete();
        else ((TemporaryTopic) destination).delete();
    }

    void consumer(Lockstep.Step step) throws JMSException {
        var session = session(step);
        var from = destination(step.text("from"));
        String name = step.text("subscription");
        String selector = step.text("selector");
        consumers.put(step.text("consumer"), switch (step.text("kind")) {
            case "durable" -> session.createDurableConsumer((Topic) from, name, selector, step.is("noLocal"));
            case "shared" -> session.createSharedConsumer((Topic) from, name, selector);
            case "sharedDurable" -> session.createSharedDurableConsumer((Topic) from, name, selector);
            default -> session.createConsumer(from, selector, step.is("noLocal"));
        });
    }

    void closeConsumer(Lockstep.Step step) throws JMSException {
        var consumer = consumers.remove(step.text("consumer"));
        if (consumer != null) consumer.close();
    }

    void unsubscribe(Lockstep.Step step) throws JMSException {
        session(step).unsubscribe(step.text("subscription"));
    }

    void send(Lockstep.Step step) throws JMSException {
        var session = session(step);
        try (var producer = session.createProducer(destination(step.text("to")))) {
            for (var it : step.list("messages")) {
                var message = session.createTextMessage(Lockstep.body(it));
                message.setJMSCorrelationID(it.text("correlationId"));
                message.setJMSType(it.text("type"));
                if (it.has("replyTo")) message.setJMSReplyTo(destination(it.text("replyTo")));
                for (var property : it.list("properties")) {
                    message.setObjectProperty(property.text("name"), value(property));
                }
                producer.setDeliveryDelay(it.number("delayMs"));
                int mode = it.is("transient") ? DeliveryMode.NON_PERSISTENT : DeliveryMode.PERSISTENT;
                producer.send(message, mode, it.has("priority") ? it.number("priority") : 4, it.number("ttlMs"));
            }
        }
    }

    static Object value(Lockstep.Step property) {
        String text = property.text("value");
        return switch (property.has("type") ? property.text("type") : "") {
            case "int" -> Integer.valueOf(text);
            case "long" -> Long.valueOf(text);
            case "double" -> Double.valueOf(text);
            case "boolean" -> Boolean.valueOf(text);
            default -> text;
        };
    }

    /** Commits or acknowledges, or else rolls back or recovers. */
    void settle(Lockstep.Step step) throws JMSException {
        var session = session(step);
        var last = lastReceived.remove(step.text("connection"));
        if (session.getTransacted()) {
            if (step.is("accept")) session.commit();
            else session.rollback();
        } else if (!step.is("accept")) {
            session.recover();
        } else if (last != null) {
            last.acknowledge();
        }
    }

    Map<String, Object> describe(Message message) throws JMSException {
        var properties = new TreeMap<String, String>();
        for (Object name : Collections.list((Enumeration<?>) message.getPropertyNames())) {
            Object value = message.getObjectProperty((String) name);
            properties.put((String) name, value == null ? null : value.getClass().getSimpleName() + " " + value);
        }
        properties.remove("JMSXDeliveryCount");
        String body = message.getBody(String.class);
        long expiration = message.getJMSExpiration();
        return Lockstep.fields("id", body.strip(), "size", body.length(), "properties", properties,
            "priority", message.getJMSPriority(), "mode", message.getJMSDeliveryMode(), "type", message.getJMSType(),
            "correlationId", message.getJMSCorrelationID(), "replyTo", name(message.getJMSReplyTo()),
            "destination", name(message.getJMSDestination()), "deliveries", message.getIntProperty("JMSXDeliveryCount"),
            "ttlMs", expiration == 0 ? null : expiration - message.getJMSTimestamp());
    }

    /** Receives up to `max` messages. With `rollBack`, it rolls back after each. */
    Object receive(Lockstep.Step step) {
        var consumer = consumers.get(step.text("consumer"));
        return new Lockstep.Reading() {
            boolean poll() throws JMSException {
                int max = step.has("max") ? step.number("max") : 500;
                for (Message it; consumer != null && count < max && (it = consumer.receiveNoWait()) != null; ) {
                    var message = describe(it);
                    add(step.is("unordered") ? message.get("id") : "all", message);
                    lastReceived.put(step.text("connection"), it);
                    if (step.is("rollBack")) session(step).rollback();
                }
                return true;
            }
        };
    }

    /** JMS does not define the order of a browser. Artemis can end one early, so the longest listing counts. */
    Object browse(Lockstep.Step step) {
        var queue = (jakarta.jms.Queue) destination(step.text("from"));
        return new Lockstep.Reading() {
            List<?> longest = List.of();

            boolean poll() throws JMSException {
                try (var browser = session(step).createBrowser(queue, step.text("selector"))) {
                    var listing = Collections.list((Enumeration<?>) browser.getEnumeration());
                    if (listing.size() > longest.size()) longest = listing;
                }
                count = longest.size();
                return true;
            }

            void finish() throws JMSException {
                count = 0;
                for (Object it : longest) {
                    var message = describe((Message) it);
                    add(message.get("id"), message);
                }
            }
        };
    }
}
