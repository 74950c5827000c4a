"""Installs the clients. A client's program takes a prefix and cases, and a case uses the destination `PREFIX-CASE`.

The variable NODES holds the brokers' `amqp://` addresses, separated by commas.
"""
import sys
from dataclasses import dataclass
from pathlib import Path

from harness import options
from harness.kafka import KafkaNodes
from harness.tools import RUNNER, build_go, compile_java, example_of, install_node, install_python
from interop.cases import Client

SOURCES = Path(__file__).parent
# The profile of `pom.xml` and the classes of each Java program; the first is the main class.
JAVA = {
    "qpid": ("qpid", ["Cases", "Load", "Moving", "Subscribe"]),
    "spring": ("spring", ["Spring"]),
    "camel": ("camel", ["Camel"]),
    "protocols": ("rocketmq", ["Exchange"]),
    "bench": ("qpid", ["Bench"]),
}


@dataclass
class Broker:
    addresses: list[str]
    # Absent for Artemis.
    cluster: KafkaNodes | None = None
    name_server: str = ""

    @classmethod
    def of(cls, cluster: KafkaNodes) -> Broker:
        return cls(cluster.addresses("amqp"), cluster, cluster.address(1, "rocketmq"))

    @property
    def urls(self) -> str:
        return ",".join(f"amqp://{it}" for it in self.addresses)

    @property
    def env(self) -> dict[str, str]:
        # Without NAMESRV_ADDR, RocketMQ's client would ask a host on the internet for a name server.
        return {"NODES": self.urls, "NAMESRV_ADDR": self.name_server, "BROKER": "highwater" if self.cluster else "artemis"}


def install(name: str) -> Client:
    logs = options.new_directory(name)
    if name == "go-amqp":
        return Client(name, logs, [], str(build_go(SOURCES / "go")))
    if name == "proton":
        return Client(name, logs, [sys.executable], str(install_python(SOURCES / "python") / "cases.py"))
    if name == "rhea":
        return Client(name, logs, ["node"], str(install_node(SOURCES / "node") / "cases.js"))

    profile, classes = JAVA[name]
    sources = {it: (SOURCES / f"java/{it}.java").read_text() for it in ["Suite", *classes]}
    if name == "qpid":
        sources["Orders"] = example_of("jms-clients.md")
        sources["Bridge"] = example_of("moving-from-jms.md")
    return Client.java(name, logs, compile_java(SOURCES / "java/pom.xml", profile, RUNNER, texts=sources), classes[0])
