import org.apache.rocketmq.broker.BrokerStartup;
import org.apache.rocketmq.namesrv.NamesrvStartup;
import org.apache.rocketmq.proxy.ProxyStartup;

/** Starts a name server, a broker and a proxy in one JVM. The arguments are their configuration files. */
public class RocketMqServer {
    public static void main(String[] args) {
        NamesrvStartup.main(new String[] {"-c", args[0]});
        BrokerStartup.main(new String[] {"-c", args[1]});
        ProxyStartup.main(new String[] {"-pc", args[2]});
    }
}
