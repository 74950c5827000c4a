"""Prints what a mirror costs. Each ratio compares two measurements of the same run."""

import os
import random
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

from harness import TIMEOUT, options
from harness.apache_kafka import Kafka
from interop.applications.brokers import Broker
from interop.mirror.mirrors import Highwater, Setup, start, wait_for_backlog

pytestmark = pytest.mark.bench

RECORD_BYTES = 10_000


@pytest.fixture(scope="module")
def setup() -> Iterator[Setup]:
    """The source has one node, so that it leaves the processors to the mirror."""
    with start(Kafka(options.new_directory("source"), quick_start=False)) as started:
        yield started


def fill(broker: Broker, topic: str, megabytes: int) -> float:
    """Produces batches of about 1 MB. Returns the rate in MB/s."""
    producer = Producer(broker.config | {"enable.idempotence": True, "linger.ms": 50})
    partitions, value = len(broker.partitions(topic)), random.randbytes(RECORD_BYTES)
    started = time.monotonic()
    for number in range(megabytes * 1_000_000 // RECORD_BYTES):
        while len(producer) > 5_000:
            producer.poll(0.005)
        producer.produce(topic, value, partition=number // 99 % partitions)
    assert producer.flush(TIMEOUT) == 0
    return megabytes / (time.monotonic() - started)


def node_files(highwater: Highwater, name: str) -> list[str]:
    return [Path(f"/proc/{highwater.cluster.pid(node)}/{name}").read_text() for node in highwater.cluster.nodes]


def cpu_seconds(highwater: Highwater) -> float:
    ticks = sum(int(field) for stat in node_files(highwater, "stat") for field in stat.split(")")[-1].split()[11:13])
    return ticks / os.sysconf("SC_CLK_TCK")


def peak_megabytes(highwater: Highwater) -> int:
    return max(int(status.split("VmHWM:")[1].split()[0]) for status in node_files(highwater, "status")) * 1_024 // 10**6


def restart(highwater: Highwater) -> None:
    """Restarts the nodes, so that their peak memory is that of the next measurement."""
    for node in highwater.cluster.nodes:
        highwater.cluster.kill(node)


def copy_backlog(highwater: Highwater, source: Broker, topic: str, url: str, megabytes: int) -> float:
    """Returns the rate in MB/s, from the creation of the mirror on."""
    started = time.monotonic()
    highwater.mirror("create", topic, "--from", url, "--topics", topic, "--no-security")
    wait_for_backlog(lambda: highwater.status(topic))
    rate = megabytes / (time.monotonic() - started)
    highwater.wait_until_copied(topic, source, topic)
    highwater.mirror("delete", topic, "--force")
    return rate


def test_catching_up(setup: Setup, backlog_megabytes: int) -> None:
    source, highwater = setup.source, setup.highwater
    for megabytes in (backlog_megabytes // 10, backlog_megabytes):
        topic = source.create(f"backlog-{megabytes}", 12)
        fill(source, topic, megabytes)
        os.sync()
        restart(highwater)
        rate = copy_backlog(highwater, source, topic, f"kafka://{source.servers}", megabytes)
        peak = peak_megabytes(highwater)
        for broker in (source, highwater):
            broker.delete(topic)

        restart(highwater)
        direct = fill(highwater, highwater.create("direct", 12), megabytes)
        print(
            f"{megabytes} MB from Kafka: {rate:.0f} MB/s, {rate / direct:.0%} of producing directly"
            f" ({direct:.0f} MB/s); peak memory of a node {peak} MB, and {peak_megabytes(highwater)} MB when producing"
        )
        highwater.delete("direct")


def measure_lag(setup: Setup, partitions: int, seconds: int = 20, rate: int = 5_000) -> float:
    """Prints the time from producing at the source to consuming from the mirror. Returns the mirror's CPU seconds."""
    source, highwater = setup.source, setup.highwater
    topic = source.create(f"lag-{partitions}", partitions)
    source.produce(topic, ["0"] * partitions)
    setup.create_mirror(topic, "--no-security")
    highwater.wait_until_copied(topic, source, topic)

    def produce() -> None:
        producer, started = Producer(source.config | {"linger.ms": 20}), time.monotonic()
        for number in range(seconds * rate):
            if number % 50 == 0:
                time.sleep(max(0.0, started + number / rate - time.monotonic()))
            producer.produce(topic, f"{time.monotonic():<100}", partition=number % partitions)
        producer.flush(TIMEOUT)

    lags: list[float] = []
    with closing(Consumer(highwater.config | {"group.id": "bench", "enable.auto.commit": False})) as consumer:
        consumer.assign([TopicPartition(topic, it, OFFSET_BEGINNING) for it in range(partitions)])
        assert len(consumer.consume(partitions, TIMEOUT)) == partitions
        cpu, thread = cpu_seconds(highwater), threading.Thread(target=produce)
        thread.start()
        while len(lags) < seconds * rate:
            messages = consumer.consume(1_000, 0.02)
            lags += [time.monotonic() - float(message.value() or 0) for message in messages if not message.error()]
        cpu = cpu_seconds(highwater) - cpu
        thread.join()

    lags.sort()
    p50, p99 = (lags[len(lags) * percent // 100] * 1_000 for percent in (50, 99))
    print(f"{rate} records/s over {partitions} partitions: lag p50 {p50:.0f} ms, p99 {p99:.0f} ms; {cpu:.1f} s of CPU")
    highwater.mirror("delete", topic, "--force")
    for broker in (source, highwater):
        broker.delete(topic)
    return cpu


def test_lag(setup: Setup) -> None:
    few, many = measure_lag(setup, 10), measure_lag(setup, 100)
    print(f"ten times the partitions take {many / few:.1f} times the CPU")
