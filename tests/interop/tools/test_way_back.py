"""Moves from Kafka with a mirror, and back with MirrorMaker 2. The properties and the seed come from the guide."""

import re
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import Consumer, KafkaError, Producer

from harness import ROOT, TIMEOUT, Program, wait_until
from harness.apache_kafka import Kafka
from harness.kafka import PARTITIONS
from interop.applications.brokers import Broker
from interop.mirror.mirrors import end_offsets, start
from interop.tools.programs import java_command
from interop.tools.targets import commit
from interop.tools.test_mirror_maker import INTERNAL_TOPICS, INTERVALS, WORKER_TOPICS

TOPIC = "shop.orders"
OFFSETS_TOPIC = "mm2-offsets.highwater.internal"
# The offsets that each group commits in every partition: on Kafka, and then on Highwater. The history ends at 11,
# and the new records at 44.
GROUPS = {"current": (11, 44), "lagging": (4, 27), "in-history": (2, 6)}


def guide_block(language: str) -> str:
    section = (ROOT / "docs/guides/moving-from-kafka.md").read_text().partition("## The way back")[2]
    (block,) = re.findall(rf"```{language}\n(.*?)```", section, re.S)
    return "".join(f"{line.strip()}\n" for line in block.strip().splitlines())


def properties(highwater: Broker, kafka: Broker) -> str:
    """Adapts the guide's properties to one node of Kafka, and shortens the intervals."""
    config = {
        **{f"{it}.interval.seconds": 3 for it in (*INTERVALS, "emit.checkpoints")},
        **{f"{it}.replication.factor": 1 for it in (*INTERNAL_TOPICS, *WORKER_TOPICS)},
        "offset.flush.interval.ms": 1_000,
        "kafka.plugin.discovery": "service_load",
    }
    text = guide_block("properties").replace("highwater-1:9092", highwater.servers)
    return text.replace("kafka-1:9092", kafka.servers) + "".join(f"{key}={value}\n" for key, value in config.items())


def seed_offsets(kafka: Broker) -> None:
    """Tells MirrorMaker that it has already copied the records that Kafka has."""
    kafka.create(OFFSETS_TOPIC, 1, {"cleanup.policy": "compact"})
    key, value = guide_block("text").strip().split("|")
    producer = Producer(kafka.config)
    for partition, end in enumerate(end_offsets(kafka, TOPIC)):
        own_key = key.replace('"partition":0', f'"partition":{partition}')
        producer.produce(OFFSETS_TOPIC, value.replace("41", str(end - 1)), own_key)
    assert producer.flush(TIMEOUT) == 0


def transact(broker: Broker, name: str, commits: bool = True) -> None:
    """Writes ten records and a marker to each partition."""
    producer = Producer(broker.config | {"transactional.id": name})
    producer.init_transactions(TIMEOUT)
    producer.begin_transaction()
    for partition in broker.partitions(TOPIC):
        for number in range(10):
            producer.produce(TOPIC, f"{name} {partition} {number}", partition=partition)
    assert producer.flush(TIMEOUT) == 0
    (producer.commit_transaction if commits else producer.abort_transaction)(TIMEOUT)


def records(broker: Broker) -> list[tuple[object, ...]]:
    messages = sorted(broker.read(TOPIC), key=lambda message: (message.partition(), message.offset()))
    return [(message.partition(), message.timestamp(), message.value()) for message in messages]


def resume(broker: Broker, group: str) -> set[bytes | None]:
    """Returns the values that a member of the group receives, and commits nothing."""
    config = {"group.id": group, "enable.auto.commit": False, "enable.partition.eof": True}
    unfinished, values = set(broker.partitions(TOPIC)), set()
    with closing(Consumer(broker.config | config)) as consumer:

        def reaches_end() -> bool:
            while unfinished and (message := consumer.poll(1)) is not None:
                if (error := message.error()) is None:
                    values.add(message.value())
                elif error.code() == KafkaError._PARTITION_EOF:
                    unfinished.discard(message.partition() or 0)
            return not unfinished

        consumer.subscribe([TOPIC])
        wait_until(f"group {group} to reach the end", reaches_end)
    return values


@pytest.mark.highwater_only
def test_way_back_copies_only_new_records_and_groups_skip_none(tmp_path: Path) -> None:
    java = java_command("services")
    with start(Kafka(tmp_path)) as setup:
        kafka, highwater = setup.source, setup.highwater
        kafka.create(TOPIC)
        transact(kafka, "history")
        for group, (offset, _) in GROUPS.items():
            commit(kafka, group, TOPIC, offset)
        setup.create_mirror("shop")
        highwater.wait_until_copied("shop", kafka, TOPIC)
        wait_until("the promotion", lambda: highwater.run("mirror", "promote", "shop").returncode == 0)
        assert all(resume(highwater, group) == resume(kafka, group) for group in GROUPS)

        # MirrorMaker leaves out the markers and the aborted records, so the clusters' offsets differ from here on.
        transact(highwater, "aborted", commits=False)
        transact(highwater, "consumed")
        transact(highwater, "unread")
        for group, (_, offset) in GROUPS.items():
            commit(highwater, group, TOPIC, offset)
        unread = {group: resume(highwater, group) for group in GROUPS}
        assert [len(values) for values in unread.values()] == [0, 45, 72]

        highwater.mirror("status", "shop")
        highwater.mirror("delete", "shop")
        seed_offsets(kafka)
        configs = kafka.configs("topic", TOPIC)
        config = tmp_path / "mm2.properties"
        config.write_text(properties(highwater, kafka))
        with Program([*java, "org.apache.kafka.connect.mirror.MirrorMaker", config], tmp_path / "mm2") as program:
            # The start takes long on a busy machine, so each of its steps gets the whole timeout.
            for step in ("Herder started", "Starting connector", "task-thread-MirrorSourceConnector"):
                wait_until(step, lambda: step in program.err.read_text())
            expected = records(highwater)
            wait_until("the new records", lambda: len(records(kafka)) >= len(expected))
            # MirrorMaker may keep only the last pair of offsets, so only a group without lag is sure to be translated.
            wait_until("the translated offsets", lambda: kafka.committed("current") == sum(end_offsets(kafka, TOPIC)))

        assert records(kafka) == expected
        assert kafka.configs("topic", TOPIC) == configs
        assert kafka.committed("in-history") == GROUPS["in-history"][0] * PARTITIONS
        for group, values in unread.items():
            assert values <= resume(kafka, group), f"group {group} skips records"
