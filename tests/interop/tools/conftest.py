"""Kafka's consoles, lag monitors, operators and MirrorMaker 2. docs/reference/tools.md lists them."""

from collections.abc import Iterator

import pytest

from harness import options
from harness.apache_kafka import Kafka
from harness.kafka import KafkaNodes
from interop.mirror.mirrors import broker_of
from interop.tools.targets import NATIVE, Target


@pytest.fixture(scope="module")
def target() -> Iterator[Target]:
    if options.originals:
        assert options.originals == {"kafka": ""}, "the cases kill nodes: use `--original kafka` without an address"
        with Kafka(options.new_directory("tools"), 3, secure=True) as kafka:
            yield Target(broker_of(kafka), kafka)
        return

    with KafkaNodes() as nodes:
        broker = broker_of(nodes)
        # The tools list everything, so they also meet a native group and a work queue.
        broker.produce(broker.create(NATIVE), map(str, range(30)))
        nodes.run("consume", NATIVE, "--group", NATIVE, "--from", "earliest")
        nodes.run("topic", "alter", NATIVE, "--set", "queue.workers=")
        broker.produce(NATIVE, map(str, range(6)))
        yield Target(broker, nodes)
