"""Prints how long a switchover stops writers, and what a former primary copies when it rejoins."""

import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
from confluent_kafka import Producer

from harness import TIMEOUT, wait_until
from harness.scenario import records

pytestmark = pytest.mark.bench

PARTITIONS = 100
RATE = 5_000


def create_mirror(east, west):
    west.cli(f"mirror create dr --topics * --from {east.url} --reverse {west.url}")
    wait_until("the first copy", lambda: west.json("mirror", "status")[0]["topics"] and has_no_lag(west))


def has_no_lag(cluster):
    return cluster.succeeds("mirror status") and all(it["lag"] == 0 for it in cluster.json("mirror", "status"))


def produce_until(cluster, stop):
    """Returns the time of the last acknowledgement in each partition."""
    producer, acknowledged = Producer(cluster.config | {"linger.ms": 20}), {}

    def note(error, message):
        if not error:
            acknowledged[message.partition()] = time.monotonic()

    started, sent = time.monotonic(), 0
    while not stop.is_set():
        producer.poll(0.005)
        while sent < (time.monotonic() - started) * RATE and len(producer) < 50_000:
            producer.produce("orders", b"x" * 100, partition=sent % PARTITIONS, on_delivery=note)
            sent += 1
    producer.purge()
    return acknowledged


def probe_until_writable(cluster):
    """Returns the time of the first acknowledgement in each partition."""
    producer, acknowledged = Producer(cluster.config | {"linger.ms": 0}), {}

    def note(error, message):
        if not error:
            acknowledged.setdefault(message.partition(), time.monotonic())

    deadline = time.monotonic() + 2 * TIMEOUT
    while len(acknowledged) < PARTITIONS and time.monotonic() < deadline:
        for partition in set(range(PARTITIONS if acknowledged else 1)) - set(acknowledged):
            producer.produce("orders", b"probe", partition=partition, on_delivery=note)
        producer.flush(TIMEOUT)
        time.sleep(0.02)
    return acknowledged


def test_pause_of_writers_during_a_switchover(new_cluster, capsys):
    east, west = new_cluster(3), new_cluster(3)
    east.cli(f"topic create orders --partitions {PARTITIONS}")
    create_mirror(east, west)

    stop = Event()
    with ThreadPoolExecutor(2) as pool:
        load, probe = pool.submit(produce_until, east, stop), pool.submit(probe_until_writable, west)
        try:
            time.sleep(10)
            west.cli("mirror switchover dr")
        finally:
            stop.set()
        last, first = load.result(), probe.result()

    assert len(last) == len(first) == PARTITIONS
    pause = max(first[partition] - last[partition] for partition in range(PARTITIONS))
    with capsys.disabled():
        print(f"\n{RATE} records/s over {PARTITIONS} partitions: a switchover stops writers for {pause:.2f} s")


def measure_rejoin(new_cluster, history):
    """Returns the bytes that the former primary reads from the new one, and from its own side topic."""
    east, west = new_cluster(1), new_cluster(1)
    east.cli("topic create orders --partitions 4")
    east.cli("produce orders", records(history, size=1_000))
    create_mirror(east, west)
    west.cli("mirror pause dr")
    time.sleep(2)
    east.cli("produce orders", records(100, label="unmirrored"))
    east.kill()

    west.cli("mirror promote dr --force")
    west.cli("produce orders", records(1_000, size=1_000, label="new"))
    before = west.metric(1, "fetch_bytes_total")
    east.start()
    wait_until("the side topic", lambda: "orders.unmirrored" in east.cli("topic list"))
    wait_until("the difference", lambda: has_no_lag(east))
    copied = west.metric(1, "fetch_bytes_total") - before, east.metric(1, "fetch_bytes_total")
    assert len(east.read("orders")) == history + 1_000
    return copied


def test_bytes_that_a_rejoining_primary_copies(new_cluster, capsys):
    small, large = (measure_rejoin(new_cluster, history) for history in (10_000, 100_000))
    with capsys.disabled():
        print()
        for origin, few, many in zip(("the new primary", "its side topic"), small, large, strict=True):
            print(f"ten times the history: {many / few:.2f} times the bytes from {origin} ({few:,.0f} and {many:,.0f})")
