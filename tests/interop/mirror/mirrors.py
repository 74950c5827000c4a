"""A Highwater cluster and its `mirror` commands."""

import json
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from confluent_kafka import TopicPartition
from confluent_kafka.admin import OffsetSpec  # type: ignore[attr-defined]

from harness import TIMEOUT, wait_until
from harness.apache_kafka import Kafka
from harness.kafka import KafkaCluster, KafkaNodes
from interop.applications.brokers import Broker


class Highwater(Broker):
    cluster: KafkaCluster

    def run(self, *args: str) -> subprocess.CompletedProcess[str]:
        return self.cluster.attempt(*args, timeout=2 * TIMEOUT)

    def mirror(self, *args: str, succeeds: bool = True) -> str:
        process = self.run("mirror", *args)
        assert (process.returncode == 0) == succeeds, process.stdout + process.stderr
        return process.stdout + process.stderr

    def status(self, name: str) -> Any:
        return (json.loads(self.run("-o", "json", "mirror", "status", name).stdout or "[]") or [None])[0]

    def wait_until_copied(self, name: str, source: Broker, *topics: str) -> None:
        """Waits until the mirror has reached the offsets at which the source's topics end now."""
        wanted = {topic: end_offsets(source, topic) for topic in topics}

        def has_reached() -> bool:
            found = (self.status(name) or {"topics": []})["topics"]
            ends = {it["topic"]: [partition["end"] for partition in it["partitions"]] for it in found}
            return all(
                len(ends.get(topic, [])) == len(offsets) and all(map(int.__ge__, ends[topic], offsets))
                for topic, offsets in wanted.items()
            )

        try:
            wait_until(f"mirror {name} to catch up", has_reached)
        except AssertionError as error:
            raise AssertionError(f"{wanted}\n{self.run('mirror', 'status', name, '--partitions').stdout}") from error


def end_offsets(broker: Broker, topic: str) -> list[int]:
    def list_ends() -> list[int]:
        end = OffsetSpec.latest()  # type: ignore[no-untyped-call]
        latest = {TopicPartition(topic, it): end for it in sorted(broker.partitions(topic))}
        futures = broker.admin.list_offsets(latest, request_timeout=5)
        return [futures[it].result().offset for it in latest]

    ends: list[int] = wait_until(f"the end of {topic}", list_ends)
    return ends


def wait_for_backlog(status: Callable[[], Any]) -> None:
    def is_copied() -> bool:
        # Frequent commands would take processor time from the measurement.
        time.sleep(0.4)
        return bool((found := status()) and found["topics"] and found["lag"] == 0)

    wait_until("the backlog", is_copied, 20 * TIMEOUT)


def broker_of(cluster: Kafka | KafkaNodes) -> Broker:
    """Returns a new client that knows all nodes."""

    def connect() -> Broker | None:
        broker = Broker(cluster.servers)
        return broker if broker.replicas == len(cluster.nodes) else None

    return wait_until("all nodes", connect)


@dataclass
class Setup:
    kafka: Kafka
    source: Broker
    highwater: Highwater

    def create_mirror(self, name: str, *options: str) -> None:
        """Mirrors the topics whose names start with the mirror's."""
        url = f"kafka://{self.kafka.addresses()}"
        self.highwater.mirror("create", name, "--from", url, "--topics", f"{name}*", *options)


@contextmanager
def start(kafka: Kafka) -> Iterator[Setup]:
    with kafka, KafkaCluster() as cluster:
        (cluster.directory / "highwater-secrets").symlink_to(kafka.secrets)
        yield Setup(kafka, broker_of(kafka), Highwater(cluster.servers, cluster))
