"""Installs the programs. Those of the three client libraries have these subcommands:

transact SERVERS TRANSACTIONAL_ID TIMEOUT_MS
    Prints `ok` when it has its epoch. Then runs each line of its input, and prints `ok` or `error REASON`.
    A line is `begin`, `commit`, `abort`, or `send TOPIC PARTITION VALUE`, which waits for the acknowledgement.
consume SERVERS TOPIC|^PATTERN GROUP classic|consumer INSTANCE_ID
    Prints the values of committed records and commits its offsets, until SIGTERM. The instance id may be empty.
copy SERVERS SOURCE TARGET GROUP classic|consumer
    Copies values in transactions that include the offsets, with the group's name as transactional id. Exits on an error.
share SERVERS TOPIC GROUP
    Prints `VALUE DELIVERY_COUNT` and acknowledges the record, until SIGTERM. It rejects the value `reject`, releases
    `release`, releases `retry` at its first delivery, and stops working at the first delivery of `hang`.

The Java client also has:

fence SERVERS TRANSACTIONAL_ID
    Prints the transaction's state and where it begins in each partition, and then fences its producer.
rewind SERVERS TOPIC GROUP OFFSET
    Prints a share group's state, and sets its start offset in partition 0.
"""
import sys
from dataclasses import dataclass
from pathlib import Path

from harness import Program
from harness.tools import QUICK_START, build_go, compile_java
from interop.applications.brokers import Broker

SOURCES = Path(__file__).parent
# The profile of `pom.xml`, the source file and the main class of each Java program.
JAVA_PROGRAMS = {
    "java": ("java", "Clients.java", "Clients"),
    "bench": ("java", "Bench.java", "Bench"),
    "streams": ("streams", "WordCount.java", "WordCount"),
    "connect": ("connect", "Connectors.java", "org.apache.kafka.connect.cli.ConnectDistributed"),
    "spring": ("spring", "Spring.java", "Spring"),
}


@dataclass
class Client:
    name: str
    logs: Path
    command: list[str]

    def start(self, *args: str | Path, restarts_max: int = 0) -> Program:
        return Program([*self.command, *args], self.logs / self.name, restarts_max)

    def run(self, broker: Broker, subcommand: str, *args: str, restarts_max: int = 0) -> Program:
        return self.start(subcommand, broker.servers, *args, restarts_max=restarts_max)


def install_java(name: str) -> list[str]:
    profile, source, main = JAVA_PROGRAMS[name]
    directory = SOURCES / "java"
    # Connect finds the connectors through the directory's META-INF.
    class_path = f"{directory}:{compile_java(directory / 'pom.xml', profile, directory / source)}"
    options = [*([] if name == "bench" else QUICK_START), "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]
    return ["java", *options, "-cp", class_path, main]


def install(name: str, logs: Path) -> Client:
    if name in JAVA_PROGRAMS:
        return Client(name, logs, install_java(name))
    if name == "franz-go":
        return Client(name, logs, [str(build_go(SOURCES.parent / "kafka/go", "./applications"))])
    return Client(name, logs, [sys.executable, "-u", str(SOURCES / "python/confluent.py")])
