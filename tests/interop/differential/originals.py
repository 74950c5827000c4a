"""Installs the original brokers from Maven and starts them on loopback, with short intervals for periodic work."""
import json
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from harness import ROOT, Program, free_ports, require_programs, wait_until
from harness.apache_kafka import Kafka
from harness.tools import QUICK_START, compile_java, install, read_files

SOURCES = Path(__file__).parent / "java"
COMPARE = ROOT / "tests/compare/java"
PORT = free_ports(7)
ADDRESS = f"127.0.0.1:{PORT}"
# RocketMQ needs minutes on a busy machine.
START_SECONDS = 600

KAFKA = {
    "log.initial.task.delay.ms": 0,
    "log.retention.check.interval.ms": 1000,
    "log.index.size.max.bytes": 1 << 16,
    **{f"group.{kind}.{it}heartbeat.interval.ms": 500 for kind in ("consumer", "share") for it in ("", "min.")},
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


def write_properties(file: Path, properties: Mapping[str, object]) -> str:
    file.write_text("".join(f"{key}={value}\n" for key, value in properties.items()))
    return str(file)


@contextmanager
def start(broker: str, data: Path) -> Iterator[str]:
    """Runs a broker in the new directory `data`, and yields its address."""
    data.mkdir()
    if broker == "kafka":
        with Kafka(data, config=KAFKA) as kafka:
            yield kafka.servers
        return

    address, env = ADDRESS, {}
    if broker == "artemis":
        command = java(data, compile_java(COMPARE / "pom.xml", broker, COMPARE / "Artemis.java"))
        (data / "broker.xml").write_text(ARTEMIS)
        command += ["Artemis", "broker.xml"]
        ready = "broker started"
    else:
        require_programs("cc")
        class_path = compile_java(SOURCES / "pom.xml", "rocketmq-server", SOURCES / "RocketMqServer.java")
        directory = install("loopback", read_files(SOURCES, "*.c"), "cc -shared -fPIC -o loopback.so loopback.c -ldl")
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
    with Program(command, data / broker, env=env, cwd=data) as server:
        wait_until(broker, lambda: any(ready in line for line in server.lines()), START_SECONDS)
        yield address
