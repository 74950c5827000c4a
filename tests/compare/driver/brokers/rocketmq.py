"""Apache RocketMQ from Maven: a master and two replicas. The load knows the master, so there is no name server."""
from compare.driver.network import NODES

from .base import DAY_MS, JavaBroker

OPTIONS = [
    "--add-exports=java.base/jdk.internal.ref=ALL-UNNAMED",
    *(f"--add-opens=java.base/{it}=ALL-UNNAMED" for it in ("java.lang", "java.nio", "sun.nio.ch")),
    # Binary headers cost less than JSON, and the load reads no others.
    "-Drocketmq.serialize.type=ROCKETMQ",
    # The default is a host on the internet.
    "-Drocketmq.namesrv.domain=localhost",
]


class RocketMq(JavaBroker):
    protocol = "rocketmq"

    @property
    def servers(self) -> list[str]:
        return [f"{self.hosts[0].address}:{self.port + 2}"]

    def install(self) -> str:
        return self.install_jars("rocketmq-broker", "RocketMq")

    def launch(self) -> None:
        for node in NODES:
            # A broker also listens two ports below its own.
            port = self.port + 10 * node + 2
            address = self.hosts[node].address
            role: dict[str, object] = {"brokerRole": "SYNC_MASTER", "flushDiskType": "SYNC_FLUSH"}
            if node > 0:
                # A replica acknowledges before it syncs in either mode.
                role = {"brokerRole": "SLAVE", "flushDiskType": "ASYNC_FLUSH", "haMasterAddress": f"{self.hosts[0].address}:{self.port + 3}"}
            config = self.write_properties(f"node{node}.properties", role | {
                "brokerName": "compare",
                "brokerId": node,
                "bindAddress": address,
                "brokerIP1": address,
                "brokerIP2": address,
                "listenPort": port,
                "haListenPort": port + 1,
                "fetchNamesrvAddrByAddressServer": "false",
                "storePathRootDir": self.data / f"node{node}",
                "totalReplicas": 3,
                "inSyncReplicas": 2,
                "minInSyncReplicas": 2,
                # Otherwise it rejects requests that have waited for 200 ms.
                "brokerFastFailureEnable": "false",
                "haTransferBatchSize": 1 << 20,
                "haHousekeepingInterval": DAY_MS,
            })
            self.spawn(f"node{node}", node, self.java(*OPTIONS, f"-Dcompare.address={address}", "RocketMq", "-c", config), {"ROCKETMQ_HOME": str(self.data)})
        for node in NODES:
            self.wait_for_output(f"node{node}", "boot success")
