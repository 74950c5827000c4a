"""Mirrors of each generation of Kafka, with topics that each client has written."""

from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from harness import TIMEOUT, Program, options, wait_until
from harness.apache_kafka import Kafka
from harness.tools import build_go
from interop.applications.frameworks import has_gaps
from interop.kafka import clients
from interop.mirror.mirrors import Setup, assert_same_records, check_unclean_election, start, transact
from interop.mirror.old_kafka import OldKafka

CURRENT = "4.4"
# The protections that each release lacks, by words of their notes.
LIMITATIONS = {
    "2.4": ["have no ids", "a transaction is committing"],
    "2.8": ["fetches lack topic ids"],
    "3.9": [],
    CURRENT: [],
}
# Later releases cannot write the old message formats.
WITH_OLD_FORMATS = ["2.4", "2.8"]
OLD_FORMATS = {"v0": "0.9.0", "v1": "0.10.2"}
# The codec of each client's idempotent producer. Its default producer has none.
CODECS = {
    "java": "zstd",
    "kafka-tools": "lz4",
    "franz-go": "snappy",
    "platformatic": "gzip",
    "kafkajs": "snappy",
    "confluent-kafka": "lz4",
    "kafka-python": "gzip",
    "kcat": "zstd",
    "sarama": "snappy",
}


@pytest.fixture(scope="module")
def release(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def setup(release: str) -> Iterator[Setup]:
    directory = options.new_directory(f"kafka-{release}")
    with start(Kafka(directory) if release == CURRENT else OldKafka(release, directory)) as started:
        yield started


def each(releases: Iterable[str]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("release", releases, indirect=True)


def command_of(client: str) -> list[Any]:
    if client == "sarama":
        return [build_go(Path(__file__).parent / "go")]
    return list(clients.install(client))  # type: ignore[no-untyped-call]


@each(LIMITATIONS)
@pytest.mark.parametrize("client", [*clients.NAMES, "sarama"])
def test_records_of_each_client(setup: Setup, client: str) -> None:
    topic = setup.source.create(f"by-{client}")
    for codec, mode in [("none", "plain"), (CODECS[client], "idempotent")]:
        with Program([*command_of(client), "produce", setup.source.servers, topic, codec, mode]) as producer:
            producer.feed(f"k{number % 10}|{mode} {number} {'.' * 200}" for number in range(50))
            producer.finish()

    setup.create_mirror(topic)
    assert_same_records(setup, topic, topic)
    assert len(setup.highwater.values(topic)) == 100
    setup.highwater.mirror("delete", topic, "--force")


@each(LIMITATIONS)
def test_transactions_and_groups_move(setup: Setup, release: str) -> None:
    """The check names what the release lacks. Another team's open transaction does not stop the promotion."""
    source, highwater = setup.source, setup.highwater
    topic, other = source.create("moved"), source.create("payroll")
    transact(source, topic, "lz4", lambda number: number == 6)
    check = highwater.mirror("check", "--from", f"kafka://{source.servers}", "--topics", topic)
    notes = {note for notes in LIMITATIONS.values() for note in notes}
    assert {note for note in notes if note in check} == set(LIMITATIONS[release]), check
    setup.create_mirror(topic)
    assert_same_records(setup, topic, topic)

    with (
        closing(Consumer(source.config | {"group.id": topic, "enable.auto.commit": False})) as member,
        closing(Consumer(source.config | {"group.id": other})) as outsider,
    ):
        member.subscribe([topic])
        wait_until("the assignment", lambda: member.poll(0.5) is None and member.assignment())
        member.commit(offsets=[TopicPartition(topic, 0, 3)], asynchronous=False)
        outsider.commit(offsets=[TopicPartition(other, 0, 0)], asynchronous=False)
        producer = Producer(source.config | {"transactional.id": other, "transaction.timeout.ms": 600_000})
        producer.init_transactions(TIMEOUT)
        producer.begin_transaction()
        producer.send_offsets_to_transaction([TopicPartition(other, 0, 1)], outsider.consumer_group_metadata())
        assert f"is delivered again here: {topic}\n" in highwater.mirror("promote", topic)
    assert highwater.committed(topic) == 3
    highwater.produce(topic, ["here"])


@each(WITH_OLD_FORMATS)
def test_old_message_formats(setup: Setup) -> None:
    """Each codec, gaps of compaction, the broker's timestamps, and a change to today's format within a log."""
    source = setup.source
    compacted = {"cleanup.policy": "compact", "segment.ms": "500", "min.cleanable.dirty.ratio": "0"}
    variants = {"plain": {}, "compacted": compacted, "stamped": {"message.timestamp.type": "LogAppendTime"}}

    def produce(topic: str) -> None:
        for codec in ("none", "gzip", "snappy", "lz4"):
            producer = Producer(source.config | {"compression.type": codec, "linger.ms": 100, "batch.num.messages": 30})
            for number in range(100):
                key = f"{codec} {number}" if number % 3 else "frequent"
                producer.produce(topic, None if number % 10 == 5 else f"{codec} {number} " * 20, key)
            assert producer.flush(TIMEOUT) == 0

    topics = []
    for name, version in OLD_FORMATS.items():
        for variant, config in variants.items():
            topics.append(source.create(f"old-{name}-{variant}", 1, config | {"message.format.version": version}))
            produce(topics[-1])
    for name in OLD_FORMATS:
        topic = f"old-{name}-compacted"
        wait_until("compaction", lambda: roll(setup, topic) and has_gaps(source, topic))
        # Neither side may compact any further while they are compared.
        source.configure("topic", topic, {"cleanup.policy": "delete", "retention.ms": "-1"})
        source.configure("topic", f"old-{name}-plain", {"message.format.version": "2.4"})
        produce(f"old-{name}-plain")

    setup.create_mirror("old")
    setup.highwater.wait_until_copied("old", source, *topics)
    for topic in topics:
        assert_same_records(setup, "old", topic)


def roll(setup: Setup, topic: str) -> bool:
    """Writes a record, with which the broker closes a segment that is due."""
    producer = Producer(setup.source.config)
    producer.produce(topic, "value", "frequent")
    return bool(producer.flush(TIMEOUT) == 0)


def test_unclean_election_before_fetches_had_epochs() -> None:
    with start(OldKafka("2.4", options.new_directory("unclean"), 2, {"zookeeper.session.timeout.ms": 8_000})) as setup:
        check_unclean_election(setup)
