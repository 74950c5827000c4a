"""The cluster under test: three nodes of Highwater or of Kafka."""

import json
import os
import signal
import struct
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from apache_kafka import PORTS, Kafka
from brokers import Broker
from cluster import TIMEOUT, Cluster, wait_until
from confluent_kafka import Consumer, TopicPartition

HIGHWATER_PORT, KAFKA_PORT, SECOND_KAFKA_PORT = 9300, 9340, 9370
# A consumer group of native clients, and its topic. Only Highwater has them.
NATIVE = "native"

Lag = dict[str, int]


def kafka_ports(first: int) -> dict[str, int]:
    return {listener: first + 5 * index for index, listener in enumerate(PORTS)}


def commit(broker: Broker, group: str, topic: str, offset: int) -> None:
    """Commits the same offset in each partition, for a group without members."""
    offsets = [TopicPartition(topic, index, offset) for index in broker.partitions(topic)]
    with closing(Consumer(broker.config | {"group.id": group})) as consumer:
        wait_until(f"a commit of {group}", lambda: consumer.commit(offsets=offsets, asynchronous=False))


@dataclass
class Target:
    broker: Broker
    directory: Path
    # For raw requests. Its nodes are those of `kafka`, if that is present.
    nodes: Cluster
    kafka: Kafka | None = None

    def fill(self, name: str) -> str:
        """Creates a topic with ten records in each of three partitions, and a group that has committed four of them."""
        self.broker.produce(self.broker.create(name), map(str, range(30)))
        commit(self.broker, name, name, 4)
        return name

    def lag(self, group: str, topic: str) -> Lag:
        """Returns the lag of each TOPIC/PARTITION: from `highwater group describe`, or from Kafka for `topic`."""
        if not self.kafka:
            described = json.loads("".join(self.nodes.highwater("group", "describe", group, "-o", "json")))
            return {f"{it['topic']}/{it['partition']}": it["lag"] for it in described["partitions"]}

        with closing(Consumer(self.broker.config | {"group.id": group})) as consumer:
            partitions = [TopicPartition(topic, index) for index in self.broker.partitions(topic)]
            offsets = consumer.committed(partitions, TIMEOUT)
            ends = [wait_until("the end", partial(consumer.get_watermark_offsets, it, 10))[1] for it in offsets]
        return {f"{it.topic}/{it.partition}": end - it.offset for it, end in zip(offsets, ends, strict=True)}

    def coordinator(self, group: str, asked: int) -> int:
        response = self.nodes.request(asked, 10, 0, struct.pack(">h", len(group)) + group.encode())
        return int.from_bytes(response[2:6], "big", signed=True)

    def move_coordinator(self, group: str) -> None:
        """Kills the group's coordinator, and restarts the node once another one has taken over."""
        old = wait_until("a coordinator", lambda: max(0, self.coordinator(group, 1)))
        other = old % 3 + 1
        if self.kafka:
            self.kafka.kill(old)
        else:
            # `dev` would restart a killed node before the election.
            os.kill(self.nodes.pid(old), signal.SIGSTOP)
        try:
            wait_until("another coordinator", lambda: self.coordinator(group, other) not in (-1, old))
        finally:
            if self.kafka:
                self.kafka.start(old)
            else:
                self.nodes.kill(old)
        # librdkafka's admin client can crash when it reuses the connection to a killed coordinator.
        self.broker = Broker(self.broker.servers, self.broker.cluster)


@contextmanager
def start_highwater(binary: Path, directory: Path) -> Iterator[Target]:
    nodes = Cluster(binary, directory / "nodes", HIGHWATER_PORT, KAFKA_PORT + 1)
    try:
        nodes.start()
        target = Target(Broker(nodes.servers, nodes), directory, nodes)
        # The tools list everything, so they also meet a native group and a work queue.
        target.broker.produce(target.broker.create(NATIVE), map(str, range(30)))
        nodes.highwater("consume", NATIVE, "--group", NATIVE, "--from", "earliest")
        nodes.highwater("topic", "alter", NATIVE, "--set", "queue.workers=")
        target.broker.produce(NATIVE, map(str, range(6)))
        yield target
    finally:
        nodes.stop()


@contextmanager
def start_kafka(directory: Path) -> Iterator[Target]:
    with Kafka(directory.parent, directory, 3, kafka_ports(KAFKA_PORT)) as kafka:
        yield Target(kafka.broker(), directory, Cluster(None, directory, kafka_port=KAFKA_PORT + 1), kafka)


@contextmanager
def background(command: list[str], output: Path, errors: Path) -> Iterator[subprocess.Popen[bytes]]:
    with output.open("a") as stdout, errors.open("a") as stderr:
        process = subprocess.Popen(command, stdout=stdout, stderr=stderr)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
