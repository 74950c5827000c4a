import jakarta.jms.JMSContext;
import org.apache.qpid.jms.JmsConnectionFactory;

/** Transactions, some of them with a delivery delay, that a consumer of their queue copies exactly once. */
record Jms(String servers, String password) {
    static final Clients.Workload TRANSACTIONS = new Clients.Workload("JmsTransactions");

    void start() {
        TRANSACTIONS.producer(this::write);
        TRANSACTIONS.consumer(this::copy);
    }

    JMSContext connect() {
        var url = "failover:(amqp://" + servers.replace(",", ",amqp://") + ")"
            + "?failover.randomize=true&failover.maxReconnectDelay=1000&failover.nested.amqp.idleTimeout=10000";
        return new JmsConnectionFactory(url).createContext(Clients.USER, password, JMSContext.SESSION_TRANSACTED);
    }

    void write() throws Exception {
        try (var context = connect()) {
            while (Clients.pause(3 * Clients.PAUSE_MS)) {
                long first = TRANSACTIONS.began(2);
                var producer = context.createProducer().setDeliveryDelay(first % 3 == 0 ? 5_000 : 0);
                for (int n = 0; n < 2; n++) producer.send(context.createQueue("jms-input"), "" + (first + n));
                TRANSACTIONS.finish(first, context::commit, context::rollback);
            }
        }
    }

    void copy() throws Exception {
        try (var context = connect()) {
            var consumer = context.createConsumer(context.createQueue("jms-input"));
            while (true) {
                var message = consumer.receive();
                var source = message.getBody(String.class);
                TRANSACTIONS.received(source);
                long id = TRANSACTIONS.began(1);
                context.createProducer().send(context.createQueue("jms-copies"), id + " " + source);
                // Only a first delivery is rolled back, so that no message uses up its attempts.
                if (message.getJMSRedelivered()) {
                    context.commit();
                    TRANSACTIONS.ended(id, true);
                } else {
                    TRANSACTIONS.finish(id, context::commit, context::rollback);
                }
            }
        }
    }
}
