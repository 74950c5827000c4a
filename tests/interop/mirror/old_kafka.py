"""Releases of Apache Kafka that run with ZooKeeper."""

from collections.abc import Mapping
from pathlib import Path

from harness.apache_kafka import Kafka
from harness.programs import Process
from harness.tools import maven_jars

POM = Path(__file__).parent / "java/pom.xml"


class OldKafka(Kafka):
    """`release` is a profile of the POM. ZooKeeper has the port of the first controller."""

    def __init__(self, release: str, directory: Path, nodes: int = 1, config: Mapping[str, object] = {}) -> None:
        super().__init__(directory, nodes, config=config)
        self.zookeeper_port = self.ports.pop("CONTROLLER")
        self.java[-2:] = ["-Xmx384m", "-Dzookeeper.jmx.log4j.disable=true", "-cp", maven_jars(POM, release)]

    def __enter__(self) -> OldKafka:
        config = self.directory / "zookeeper.properties"
        config.write_text(
            f"dataDir={self.directory}/zookeeper\nclientPort={self.zookeeper_port}\nclientPortAddress=127.0.0.1\n"
            "admin.enableServer=false\nforceSync=no\nmaxSessionTimeout=60000\n"
        )
        with (self.directory / "zookeeper.log").open("w") as log:
            command = [*self.java, "org.apache.zookeeper.server.ZooKeeperServerMain", config]
            self.zookeeper = Process(command, stdout=log, stderr=log)
        for node in self.nodes:
            self.write_config(node)
        try:
            self.start(*self.nodes)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        with self.zookeeper:
            super().__exit__()

    def has_started(self, node: int) -> bool:
        started = f"[KafkaServer id={node}] started"
        return super().has_started(node) or started in (self.directory / f"{node}.log").read_text()

    def write_config(self, node: int) -> str:
        (self.directory / f"data{node}").mkdir()
        replicas = len(self.nodes)
        config = {
            "broker.id": node,
            "zookeeper.connect": f"127.0.0.1:{self.zookeeper_port}",
            "zookeeper.connection.timeout.ms": 120_000,
            "zookeeper.session.timeout.ms": 18_000,
            "listeners": ",".join(f"{name}://{self.address(node, name)}" for name in self.ports),
            "log.dirs": self.directory / f"data{node}",
            **{f"{topic}.replication.factor": replicas for topic in ("offsets.topic", "transaction.state.log")},
            **{f"{topic}.num.partitions": 1 for topic in ("offsets.topic", "transaction.state.log")},
            "transaction.state.log.min.isr": 1,
            "group.initial.rebalance.delay.ms": 0,
            "log.cleaner.backoff.ms": 500,
            "log.cleaner.dedupe.buffer.size": 8 << 20,
            **self.config,
        }
        file = self.directory / f"{node}.properties"
        file.write_text("".join(f"{key}={value}\n" for key, value in config.items()))
        return str(file)
