"""A Highwater cluster and its `mirror` commands, and the steps that the tests of mirrors share."""

import itertools
import json
import random
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from confluent_kafka import TIMESTAMP_CREATE_TIME, TIMESTAMP_NOT_AVAILABLE, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import NewTopic, OffsetSpec  # type: ignore[attr-defined]

from harness import TIMEOUT, wait_until
from harness.apache_kafka import Kafka
from harness.kafka import KafkaCluster, KafkaNodes, result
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
                len(ends.get(topic, [])) == len(offsets) and all(map(int.__ge__, ends[topic], offsets, strict=True))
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


def records(broker: Broker, topic: str, isolation: str) -> list[tuple[Any, ...]]:
    def time_of(message: Any) -> Any:
        # Message format 0 has no timestamp, which today's format expresses with -1.
        return (TIMESTAMP_CREATE_TIME, -1) if message.timestamp()[0] == TIMESTAMP_NOT_AVAILABLE else message.timestamp()

    messages = broker.read(topic, isolation)
    return sorted((it.partition(), it.offset(), time_of(it), it.key(), it.value(), it.headers()) for it in messages)


def assert_same_records(setup: Setup, mirror: str, topic: str) -> None:
    setup.highwater.wait_until_copied(mirror, setup.source, topic)
    for isolation in ("read_uncommitted", "read_committed"):
        expected, found = (records(broker, topic, isolation) for broker in (setup.source, setup.highwater))
        differences = [pair for pair in itertools.zip_longest(expected, found) if pair[0] != pair[1]]
        assert expected and not differences, f"{topic}, {isolation}: {len(expected)} records; {differences[:3]}"
    assert end_offsets(setup.source, topic) == end_offsets(setup.highwater, topic)
    assert not setup.highwater.status(mirror)["problems"], setup.highwater.status(mirror)["problems"]


def transact(broker: Broker, topic: str, codec: str, is_done: Callable[[int], bool], keys: int = 1_000) -> None:
    """Commits and aborts transactions with keys, headers and tombstones, until `is_done` with their number."""
    choices = random.Random(codec)
    config = broker.config | {"transactional.id": f"{topic}-{codec}", "compression.type": codec}
    producer = None
    for number in itertools.takewhile(lambda it: not is_done(it), itertools.count()):
        try:
            if producer is None:
                producer = Producer(config)
                producer.init_transactions(TIMEOUT)
            producer.begin_transaction()
            for record in range(choices.randrange(1, 40)):
                value = None if choices.random() < 0.1 else f"{codec} {number} {record} " * 5
                key = str(choices.randrange(keys))
                producer.produce(topic, value, key, headers=[("n", str(number))], timestamp=1 + number)
            producer.flush(TIMEOUT)
            (producer.abort_transaction if number % 3 == 1 else producer.commit_transaction)(TIMEOUT)
        except KafkaException:
            # The next producer aborts the transaction.
            producer = None
        threading.Event().wait(0.05)


def check_unclean_election(setup: Setup) -> None:
    """A replica that lacks records becomes the leader, and writes others at their offsets."""
    source, highwater, kafka, topic = setup.source, setup.highwater, setup.kafka, "unclean"
    config = {"unclean.leader.election.enable": "true", "min.insync.replicas": "1"}
    result(source.admin.create_topics([NewTopic(topic, 1, replica_assignment=[[1, 2]], config=config)]))
    source.produce(topic, ["both"])
    setup.create_mirror(topic)
    kafka.kill(2)
    source.produce(topic, ["lost"])
    highwater.wait_until_copied(topic, source, topic)
    kafka.kill(1)
    kafka.start(2)
    source.produce(topic, ["new", "newer"])

    wait_until("the divergence", lambda: "from offset 1 on" in highwater.run("mirror", "status", topic).stdout)
    assert highwater.values(topic) == ["both", "lost"]
    highwater.mirror("resync", topic, "--topics", topic)
    assert_same_records(setup, topic, topic)
    assert highwater.values(f"{topic}.unmirrored") == ["lost"]
    kafka.start(1)
