import java.io.IOException;
import java.lang.reflect.Field;
import java.net.InetSocketAddress;
import org.apache.rocketmq.broker.BrokerStartup;
import org.apache.rocketmq.store.DefaultMessageStore;
import org.apache.rocketmq.store.ha.DefaultHAService;

/** Starts a broker whose replication port listens only on `compare.address`, for which RocketMQ has no setting. */
public class RocketMq extends DefaultHAService {
    public static void main(String[] args) {
        try {
            var broker = BrokerStartup.createBrokerController(args);
            field(DefaultMessageStore.class, "haService").set(broker.getMessageStore(), new RocketMq());
            BrokerStartup.start(broker);
        } catch (Exception error) {
            // The broker's threads would keep the JVM running.
            error.printStackTrace();
            System.exit(1);
        }
    }

    @Override
    public void init(DefaultMessageStore store) throws IOException {
        super.init(store);
        // The broker applies this setting before the service exists, and otherwise needs a name server for it.
        updateHaMasterAddress(store.getMessageStoreConfig().getHaMasterAddress());

        var address = new InetSocketAddress(System.getProperty("compare.address"), store.getMessageStoreConfig().getHaListenPort());
        try {
            field(AcceptSocketService.class, "socketAddressListen").set(acceptSocketService, address);
        } catch (ReflectiveOperationException error) {
            throw new IOException(error);
        }
    }

    static Field field(Class<?> owner, String name) throws NoSuchFieldException {
        var field = owner.getDeclaredField(name);
        field.setAccessible(true);
        return field;
    }
}
