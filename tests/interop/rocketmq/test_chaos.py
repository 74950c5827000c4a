"""Runs `Application.java` while `highwater chaos` kills nodes, and reads its messages with the other protocols."""
import json
import re
from contextlib import closing
from itertools import pairwise

import pytest
from confluent_kafka import Consumer, Message, TopicPartition

from harness import wait_until
from harness.kafka import KafkaCluster
from interop.rocketmq.programs import install
from interop.steps import run_chaos

TOPIC = "application"
# The producer's default for a topic that it creates.
QUEUES = 4


def read_with_kafka(cluster: KafkaCluster, count: int) -> list[Message]:
    with closing(Consumer({**cluster.config, "group.id": "unused", "enable.auto.commit": False})) as consumer:
        consumer.assign([TopicPartition(TOPIC, queue, 0) for queue in range(QUEUES)])
        found: list[Message] = []

        def has_read_all() -> bool:
            found.extend(it for it in consumer.consume(count, 0) if not it.error())
            return len(found) >= count

        wait_until("Kafka's consumer to read all messages", has_read_all)
    return found


@pytest.mark.highwater_only
@pytest.mark.usefixtures("chaos_binary")
def test_chaos(broker, cluster):
    client = install("java-5")
    with client.start(broker, TOPIC, main="Application") as application:

        def events(kind: str) -> dict[int, int]:
            """Returns the time of each number's event, in milliseconds."""
            application.check(None)
            return {int(number): int(at) for number, at in re.findall(rf"^{kind} (\d+) (\d+)\n", application.out.read_text(), re.M)}

        wait_until("the first delivery", lambda: events("received"))
        run_chaos(cluster, client.logs)
        application.feed(["stop"])
        wait_until("the producer to stop", lambda: "stopped\n" in application.out.read_text())

        records = map(json.loads, cluster.highwater("consume", TOPIC, "--from", "earliest", "-o", "json"))
        stored = {(it["partition"], it["offset"]): it["value"].encode() for it in records}
        numbers = set(map(int, stored.values()))
        acknowledged, failed = events("acknowledged"), events("failed")
        assert numbers >= acknowledged.keys(), f"acknowledged, but not stored: {sorted(acknowledged.keys() - numbers)}"
        wait_until("the push consumer to receive all messages", lambda: events("received").keys() >= numbers)

    from_kafka = {(it.partition(), it.offset()): it.value() for it in read_with_kafka(cluster, len(stored))}
    assert from_kafka == stored, "Kafka's consumer and `highwater consume` differ"
    pause = max(later - earlier for earlier, later in pairwise(at for number, at in acknowledged.items() if number > 0)) / 1000
    print(f"{len(acknowledged):,} sends acknowledged, {len(failed)} failed, {len(stored) - len(numbers)} stored twice; longest pause {pause:.2f} s")
