"""Apache Kafka from Maven: three nodes, each both broker and controller."""
from compare.driver.commands import execute
from compare.driver.network import NODES
from compare.driver.plan import KAFKA, Case, Kind, Subject

from .base import DAY_MS, JavaBroker

CLUSTER_ID = "Y29tcGFyZS1jbHVzdGVyIQ"


def linger_options(case: Case) -> list[str]:
    """Whether waiting for fuller batches pays depends on the load and the machine."""
    if case.kind is Kind.STEADY:
        return ["-linger=1ms"]
    return ["-linger=0", "-linger=1ms"] if case.kind is Kind.PRODUCE and case.inflight > 1 else ["-linger=0"]


class Kafka(JavaBroker):
    protocol = "kafka"

    def install(self) -> str:
        return self.install_jars("kafka_2.13")

    def launch(self) -> None:
        controllers = self.addresses(10)
        configs = [
            self.write_properties(f"node{node}.properties", {
                "process.roles": "broker,controller",
                "node.id": node,
                "controller.quorum.voters": ",".join(f"{it}@{controllers[it]}" for it in NODES),
                "controller.listener.names": "CONTROLLER",
                "listeners": f"PLAINTEXT://{self.servers[node]},CONTROLLER://{controllers[node]}",
                "log.dirs": self.data / f"node{node}",
                "min.insync.replicas": 2,
                "socket.send.buffer.bytes": -1,
                "socket.receive.buffer.bytes": -1,
                "replica.socket.receive.buffer.bytes": -1,
                # A follower adds a new partition only to its next fetch, and retries after this backoff.
                "replica.fetch.backoff.ms": 50,
                # Deleted topics must not be written back during later measurements.
                "log.segment.delete.delay.ms": 0,
                "log.initial.task.delay.ms": 0,
                "broker.session.timeout.ms": DAY_MS,
                "controller.quorum.fetch.timeout.ms": DAY_MS,
                "replica.lag.time.max.ms": DAY_MS,
            })
            for node in NODES
        ]
        for config in configs:
            execute(self.java("-XX:TieredStopAtLevel=1", "kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", config))
        logging = ["-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-Dorg.slf4j.simpleLogger.log.kafka.server.KafkaRaftServer=info"]
        for node in NODES:
            self.spawn(f"node{node}", node, self.java(*logging, "kafka.Kafka", configs[node]))
        for node in NODES:
            self.wait_for_output(f"node{node}", "Kafka Server started")

    def client_options(self, subject: Subject, case: Case) -> list[str]:
        return [it if subject == KAFKA else f"-fsync {it}" for it in linger_options(case)]
