"""The cluster under test: three nodes of Highwater or of Kafka."""

import struct
from contextlib import closing
from dataclasses import dataclass
from functools import partial

from confluent_kafka import Consumer, TopicPartition

from harness import TIMEOUT, wait_until
from harness.apache_kafka import Kafka
from harness.kafka import KafkaNodes, request
from interop.applications.brokers import Broker
from interop.mirror.mirrors import broker_of

# A consumer group of native clients, and its topic. Only Highwater has them.
NATIVE = "native"

Lag = dict[str, int]


def commit(broker: Broker, group: str, topic: str, offset: int) -> None:
    """Commits the same offset in each partition, for a group without members."""
    offsets = [TopicPartition(topic, index, offset) for index in broker.partitions(topic)]
    with closing(Consumer(broker.config | {"group.id": group})) as consumer:
        wait_until(f"a commit of {group}", lambda: consumer.commit(offsets=offsets, asynchronous=False))


@dataclass
class Target:
    broker: Broker
    nodes: KafkaNodes | Kafka

    @property
    def is_kafka(self) -> bool:
        return isinstance(self.nodes, Kafka)

    def fill(self, name: str) -> str:
        """Creates a topic with ten records in each of three partitions, and a group that has committed four of them."""
        self.broker.produce(self.broker.create(name), map(str, range(30)))
        commit(self.broker, name, name, 4)
        return name

    def lag(self, group: str, topic: str) -> Lag:
        """Returns the lag of each TOPIC/PARTITION: from `highwater group describe`, or from Kafka for `topic`."""
        if isinstance(self.nodes, KafkaNodes):
            described = self.nodes.json("group", "describe", group)
            return {f"{it['topic']}/{it['partition']}": it["lag"] for it in described["partitions"]}

        with closing(Consumer(self.broker.config | {"group.id": group})) as consumer:
            partitions = [TopicPartition(topic, index) for index in self.broker.partitions(topic)]
            offsets = consumer.committed(partitions, TIMEOUT)
            ends = [wait_until("the end", partial(consumer.get_watermark_offsets, it, 10))[1] for it in offsets]
        return {f"{it.topic}/{it.partition}": end - it.offset for it, end in zip(offsets, ends, strict=True)}

    def coordinator(self, group: str, asked: int) -> int:
        address = self.broker.servers.split(",")[asked - 1]
        response = request(address, 10, 0, struct.pack(">h", len(group)) + group.encode())
        return int.from_bytes(response[2:6], "big", signed=True)

    def move_coordinator(self, group: str) -> None:
        """Kills the group's coordinator, and restarts the node once another one has taken over."""
        old = wait_until("a coordinator", lambda: max(0, self.coordinator(group, 1)))
        other = old % 3 + 1
        self.nodes.kill(old)
        try:
            wait_until("another coordinator", lambda: self.coordinator(group, other) not in (-1, old))
        finally:
            self.nodes.start(old)
        # librdkafka's admin client can crash when it reuses the connection to a killed coordinator.
        self.broker = broker_of(self.nodes)
