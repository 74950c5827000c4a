import java.io.File;
import org.apache.activemq.artemis.core.server.embedded.EmbeddedActiveMQ;

/** Starts a broker with the configuration file in its argument. */
public class Artemis {
    public static void main(String[] args) throws Exception {
        var broker = new EmbeddedActiveMQ().setConfigResourcePath(new File(args[0]).toURI().toString()).start();
        if (!broker.getActiveMQServer().isActive()) System.exit(1);
        System.out.println("broker started");
        Thread.currentThread().join();
    }
}
