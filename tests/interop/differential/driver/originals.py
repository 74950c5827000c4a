"""Installs the original brokers from Maven and starts them on loopback, with short intervals for periodic work."""
import json
import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from clients import require_programs
from java import QUICK_START, build, compile_java

SOURCES = Path(__file__).parent.parent / "java"
COMPARE = Path(__file__).parents[3] / "compare/java"
PORT = 9140
ADDRESS = f"127.0.0.1:{PORT}"
# RocketMQ needs minutes on a busy machine.
START_SECONDS = 600

KAFKA = {
    "process.roles": "broker,controller",
    "node.id": 1,
    "controller.quorum.voters": f"1@127.0.0.1:{PORT + 1}",
    "controller.listener.names": "CONTROLLER",
    "listeners": f"PLAINTEXT://{ADDRESS},CONTROLLER://127.0.0.1:{PORT + 1}",
    "log.dirs": "log",
    "log.initial.task.delay.ms": 0,
    "log.retention.check.interval.ms": 1000,
    "log.cleaner.backoff.ms": 1000,
    "log.cleaner.dedupe.buffer.size": 4 << 20,
    "log.index.size.max.bytes": 1 << 16,
    "group.initial.rebalance.delay.ms": 0,
    **{f"group.{kind}.{it}heartbeat.interval.ms": 500 for kind in ("consumer", "share") for it in ("", "min.")},
    **{
        f"{topic}.{it}": 1
        for topic in ("offsets.topic", "transaction.state.log", "share.coordinator.state.topic")
        for it in ("replication.factor", "num.partitions", "min.isr")
    },
}

ARTEMIS = f"""<configuration xmlns="urn:activemq"><core xmlns="urn:activemq:core">
  <security-enabled>false</security-enabled>
  <jmx-management-enabled>false</jmx-management-enabled>
  <persistence-enabled>false</persistence-enabled>
  <message-expiry-scan-period>1000</message-expiry-scan-period>
  <max-disk-usage>-1</max-disk-usage>
  <acceptors><acceptor name="amqp">tcp://{ADDRESS}?protocols=AMQP</acceptor></acceptors>
  <address-settings><address-setting match="#">
    <auto-delete-queues>false</auto-delete-queues>
    <auto-delete-addresses>false</auto-delete-addresses>
  </address-setting></address-settings>
</core></configuration>
"""

# The broker also listens two ports below its own.
ROCKETMQ_BROKER = {
    "brokerName": "original",
    "bindAddress": "127.0.0.1",
    "brokerIP1": "127.0.0.1",
    "brokerIP2": "127.0.0.1",
    "namesrvAddr": ADDRESS,
    "listenPort": PORT + 5,
    "haListenPort": PORT + 6,
    "mappedFileSizeCommitLog": 1 << 26,
    "mappedFileSizeConsumeQueue": 20_000,
    "diskMaxUsedSpaceRatio": 95,
    "enablePropertyFilter": "true",
    "brokerFastFailureEnable": "false",
}
ROCKETMQ_PROXY = {
    "rocketMQClusterName": "DefaultCluster",
    "proxyMode": "cluster",
    "namesrvAddr": ADDRESS,
    "localServeAddr": "127.0.0.1",
    "remotingAccessAddr": "127.0.0.1",
    "grpcServerPort": PORT + 1,
    "remotingListenPort": PORT + 2,
}


def java(home: Path, class_path: str) -> list[str]:
    """Returns the command of a JVM that writes only below `home`, and resolves only local names."""
    (home / "hosts").write_text(f"127.0.0.1 localhost {socket.gethostname()}\n")
    properties = {
        "jdk.net.hosts.file": home / "hosts",
        "java.net.preferIPv4Stack": "true",
        "java.io.tmpdir": home,
        "user.home": home,
        "file.encoding": "UTF-8",
        "org.slf4j.simpleLogger.defaultLogLevel": "warn",
        # The default is a host on the internet.
        "rocketmq.namesrv.domain": "localhost",
    }
    return ["java", "-Xmx768m", *QUICK_START, *(f"-D{key}={it}" for key, it in properties.items()), "-cp", class_path]


def install(directory: Path, pom: Path, profile: str, *sources: Path) -> str:
    """Returns the class path."""
    directory.mkdir(parents=True, exist_ok=True)
    return compile_java(directory, pom, profile, {it.stem: it.read_text() for it in sources})


def write_properties(file: Path, properties: Mapping[str, object]) -> str:
    file.write_text("".join(f"{key}={value}\n" for key, value in properties.items()))
    return str(file)


@contextmanager
def serve(command: list[str], data: Path, ready: str, env: dict[str, str]) -> Iterator[None]:
    log = data.with_suffix(".log")
    with log.open("w") as output:
        process = subprocess.Popen(command, cwd=data, env=os.environ | env, stdout=output, stderr=output)
    try:
        deadline = time.monotonic() + START_SECONDS
        while ready not in (text := log.read_text()):
            assert process.poll() is None and time.monotonic() < deadline, f"the broker did not start: {text[-2000:]}"
            time.sleep(0.2)
        yield
    finally:
        process.kill()
        process.wait()


@contextmanager
def start(broker: str, directory: Path, data: Path) -> Iterator[str]:
    """Installs a broker in `directory`, runs it in the new directory `data`, and yields its address."""
    data.mkdir()
    address, env = ADDRESS, {}
    if broker == "kafka":
        command = java(data, install(directory, COMPARE / "pom.xml", broker))
        config = write_properties(data / "server.properties", KAFKA)
        storage = ["kafka.tools.StorageTool", "format", "-t", "ZGlmZmVyZW50aWFsLXRlcw", "-c", config]
        subprocess.run(command + storage, cwd=data, check=True, capture_output=True)
        command += ["-Dorg.slf4j.simpleLogger.log.kafka.server.KafkaRaftServer=info", "kafka.Kafka", config]
        ready = "Kafka Server started"
    elif broker == "artemis":
        command = java(data, install(directory, COMPARE / "pom.xml", broker, COMPARE / "Artemis.java"))
        (data / "broker.xml").write_text(ARTEMIS)
        command += ["Artemis", "broker.xml"]
        ready = "broker started"
    else:
        require_programs("cc")
        class_path = install(directory, SOURCES / "pom.xml", "rocketmq-server", SOURCES / "RocketMqServer.java")
        shutil.copy(SOURCES / "loopback.c", directory)
        build(directory, "cc -shared -fPIC -o loopback.so loopback.c -ldl")
        (data / "proxy.json").write_text(json.dumps(ROCKETMQ_PROXY))
        command = [
            *java(data, class_path),
            "--add-exports=java.base/jdk.internal.ref=ALL-UNNAMED",
            *(f"--add-opens=java.base/{it}=ALL-UNNAMED" for it in ("java.lang", "java.nio", "sun.nio.ch")),
            "RocketMqServer",
            write_properties(data / "namesrv.properties", {"bindAddress": "127.0.0.1", "listenPort": PORT}),
            write_properties(data / "broker.properties", ROCKETMQ_BROKER),
            str(data / "proxy.json"),
        ]
        address = f"{ADDRESS},127.0.0.1:{PORT + 1}"
        env = {"ROCKETMQ_HOME": str(data), "NAMESRV_ADDR": ADDRESS, "LD_PRELOAD": str(directory / "loopback.so")}
        ready = "startup successfully"
    with serve(command, data, ready, env):
        yield address
