"""The broker under test, as Kafka's clients see it: Highwater, or Kafka itself."""
import logging
import threading
from collections.abc import Callable, Iterable
from contextlib import closing
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from harness import TIMEOUT, groups, wait_until
from harness.kafka import PARTITIONS, KafkaCluster, result

FEED_INTERVAL_SECONDS = 0.1


class Broker:
    def __init__(self, servers: str, cluster: KafkaCluster | None = None) -> None:
        """`cluster` is absent for Kafka, whose nodes the driver cannot kill."""
        self.servers, self.cluster = servers, cluster
        self.config = {"bootstrap.servers": servers, "reconnect.backoff.max.ms": 500, "logger": logging.getLogger("rdkafka")}
        self.admin = AdminClient(self.config)
        self.replicas = min(3, len(self.admin.list_topics(timeout=TIMEOUT).brokers))

    def partitions(self, topic: str) -> list[int]:
        def with_leaders() -> list[int]:
            # Asking for all topics never creates one.
            found = self.admin.list_topics(timeout=5).topics.get(topic)
            return list(found.partitions) if found and all(it.leader >= 0 for it in found.partitions.values()) else []

        return wait_until(f"the leaders of {topic}", with_leaders)

    def create(self, topic: str, partitions: int = PARTITIONS, config: dict[str, str] | None = None) -> str:
        result(self.admin.create_topics([NewTopic(topic, partitions, self.replicas, config=config or {})]))
        self.partitions(topic)
        return topic

    def delete(self, topic: str) -> None:
        result(self.admin.delete_topics([topic]))

    def configure(self, kind: str, name: str, configs: dict[str, str]) -> None:
        """Sets configs of a `topic` or a `group`."""
        entries = [ConfigEntry(key, value, incremental_operation=AlterConfigOpType.SET) for key, value in configs.items()]
        result(self.admin.incremental_alter_configs([ConfigResource(kind, name, incremental_configs=entries)]))
        # Kafka's nodes learn of a change after its response.
        wait_until(f"the configs of {name}", lambda: configs.items() <= self.configs(kind, name).items())

    def configs(self, kind: str, name: str) -> dict[str, str]:
        return {key: entry.value for key, entry in result(self.admin.describe_configs([ConfigResource(kind, name)])).items()}

    def produce(self, topic: str, values: Iterable[str]) -> list[str]:
        """Spreads values over all partitions, and returns them when they are acknowledged."""
        producer, partitions = Producer(self.config | {"enable.idempotence": True}), len(self.partitions(topic))
        sent: list[str] = []
        errors: list[KafkaError | None] = []
        for value in values:
            producer.produce(topic, value, partition=len(sent) % partitions, on_delivery=lambda error, _: errors.append(error))
            sent.append(value)
        assert producer.flush(TIMEOUT) == 0 and not any(errors), f"records were not acknowledged: {set(map(str, errors))}"
        return sent

    def read(self, topic: str, isolation: str = "read_committed") -> list[Message]:
        """Reads a topic from its start to its end."""
        config = {"group.id": "driver", "enable.auto.commit": False, "enable.partition.eof": True, "fetch.wait.max.ms": 50}
        unfinished, messages = set(self.partitions(topic)), []
        with closing(Consumer(self.config | config | {"isolation.level": isolation})) as consumer:
            def reaches_end() -> bool:
                while unfinished and (message := consumer.poll(1)) is not None:
                    if not message.error():
                        messages.append(message)
                    elif message.error().code() == KafkaError._PARTITION_EOF:
                        unfinished.discard(message.partition())
                return not unfinished

            consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in unfinished])
            wait_until(f"the end of {topic}", reaches_end)
        return messages

    def values(self, topic: str, isolation: str = "read_committed") -> list[str]:
        return [message.value().decode() for message in self.read(topic, isolation)]

    def group(self, group: str) -> groups.Group:
        return groups.describe(self.config, group)

    def committed(self, group: str, topic: str | None = None) -> int:
        """Returns the sum of a group's committed offsets, of all topics by default."""
        return groups.committed(self.config, group, topic)

    def kill_each_node(self, progress: Callable[[], int]) -> None:
        """Kills the nodes in turn, and with them every leader and coordinator. `progress` must rise after each kill."""
        for node in self.cluster.nodes if self.cluster else ():
            self.cluster.kill(node)
            wait_for_progress(f"after the kill of node {node}", progress)


def wait_for_progress(when: str, progress: Callable[[], int]) -> None:
    before = progress()
    wait_until(f"progress {when}", lambda: progress() > before)


class Feeder:
    """Produces `value(0)`, `value(1)` and so on during its `with` block. Afterwards `sent` has them all."""

    def __init__(self, broker: Broker, topic: str, value: Callable[[int], str] = str) -> None:
        self.stopped, self.thread = threading.Event(), threading.Thread(target=self.feed, args=(broker, topic, value))
        self.sent: list[str] = []

    def feed(self, broker: Broker, topic: str, value: Callable[[int], str]) -> None:
        def values() -> Iterable[str]:
            number = 0
            while not self.stopped.wait(FEED_INTERVAL_SECONDS):
                yield value(number)
                number += 1

        self.sent = broker.produce(topic, values())

    def __enter__(self) -> Feeder:
        self.thread.start()
        return self

    def __exit__(self, failure: type | None, *_: Any) -> None:
        self.stopped.set()
        self.thread.join()
        assert failure or self.sent, "the input was not acknowledged"
