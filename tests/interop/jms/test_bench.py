"""Compares one node with Artemis, and measures three nodes, their flushes per message, and idle links."""
import os
import re
import statistics
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import pytest

from harness import TIMEOUT, wait_until
from harness.kafka import KafkaCluster
from interop.cases import Client
from interop.jms.programs import Broker, install

pytestmark = pytest.mark.bench

IDLE_LINKS = 10_000
IN_FLIGHT = 1, 64, 1000
# The loads of `Bench.java`.
LOADS = {"send": "sends", "consume": "consumption", "loop": "send to receipt"}
# Messages per second of each load, in the order of IN_FLIGHT.
Rates = dict[str, list[float]]


class Usage(NamedTuple):
    at: float
    cpu_seconds: float
    resident_bytes: int
    written_bytes: int

    @classmethod
    def of(cls, pid: int) -> Usage:
        process = Path(f"/proc/{pid}")
        stat = (process / "stat").read_text().rpartition(")")[2].split()
        (written,) = re.findall(r"^write_bytes: (\d+)", (process / "io").read_text(), re.M)
        # Without the pages of the program's code, which become resident at their first use.
        (resident_kib,) = re.findall(r"^RssAnon:\s*(\d+)", (process / "status").read_text(), re.M)
        cpu_seconds = (int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK")
        return cls(time.monotonic(), cpu_seconds, int(resident_kib) * 1024, int(written))


def print_row(label: str, values: Iterable[float], precision: int = 0) -> None:
    print(f"{label:48}" + "".join(f"{value:12,.{precision}f}" for value in values), flush=True)


def print_ratios(target: float, rates: list[float], baseline: list[float]) -> None:
    print_row(f"  Ratio (target: at least {target})", (it / base for it, base in zip(rates, baseline, strict=True)), 2)


@pytest.fixture
def client():
    return install("bench")


@pytest.fixture
def seconds(effort):
    """The length of each measurement."""
    return 1.5 * max(1, effort)


def measure(client: Client, brokers: list[Broker], seconds: float) -> list[Rates]:
    """Returns the median rates of each broker, from rounds that alternate between them."""
    print_row("Messages of 1 KiB per second; in flight:", IN_FLIGHT)
    with client.start(brokers[0], "rates", f"bench-{time.time_ns():x}", str(seconds), *(it.urls for it in brokers)) as program:
        program.process.wait(3 * TIMEOUT + 100 * seconds)
        output = program.finish()

    def median(broker: Broker, load: str, in_flight: int) -> float:
        return statistics.median(map(float, re.findall(rf"^round {re.escape(broker.urls)} {load} {in_flight} (\S+)", output, re.M)))

    return [{load: [median(broker, load, it) for it in IN_FLIGHT] for load in LOADS} for broker in brokers]


def test_one_node(client, artemis, seconds):
    with KafkaCluster(1) as cluster:
        broker = Broker.of(cluster)
        own, *others = measure(client, [broker, artemis] if artemis else [broker], seconds)
    for load, label in LOADS.items():
        print_row(f"Highwater, 1 node, {label}", own[load])
        for baseline in others:
            print_row(f"Artemis, {label}", baseline[load])
            print_ratios(1.0, own[load], baseline[load])


def test_three_nodes(client, seconds):
    with KafkaCluster() as cluster:
        (own,) = measure(client, [Broker.of(cluster)], seconds)
        for load, label in LOADS.items():
            print_row(f"Highwater, 3 nodes, {label}", own[load])


def test_flushes_per_message(client, seconds):
    """Counts the WAL flushes of all three nodes, from send to receipt. The client connects to each node in turn."""
    with KafkaCluster() as cluster:
        broker = Broker.of(cluster)
        flushes = []
        with client.start(broker, "loops", "flushes", str(2 * seconds), broker.urls) as program:

            def flushes_at(line: str) -> float:
                wait_until(line, lambda: program.check(None) or line in program.out.read_text(), TIMEOUT + 10 * seconds)
                total = sum(cluster.metric(node, "wal_flush_seconds_count") for node in cluster.running())
                program.feed([""])
                return total

            for index in range(len(broker.addresses)):
                before = flushes_at(f"ready {index}")
                flushes.append(flushes_at(f"sent {index}") - before)
            messages = [int(it) for it in re.findall(r"^sent \d+ (\d+)", program.finish(), re.M)]

    print_row("1,000 in flight; connected to node:", range(1, len(messages) + 1))
    print_row("Messages per second", (it / (2 * seconds) for it in messages))
    print_row("WAL flushes per message", (it / count for it, count in zip(flushes, messages, strict=True)), 3)
    print_row("  All rounds (target: at most 0.06)", [sum(flushes) / sum(messages)], 3)


@pytest.mark.parametrize("kind", ["temporary-queues", "consumers"])
def test_idle(client, kind, seconds, count=IDLE_LINKS):
    # A new node each time: memory that an earlier load has freed would hide this one's.
    with KafkaCluster(1) as cluster, client.start(Broker.of(cluster), kind, "idle", str(count)) as program:

        def usage_at(line: str) -> Usage:
            wait_until(f"{kind}: {line}", lambda: program.check(None) or f"{line}\n" in program.out.read_text())
            return Usage.of(cluster.pid(1))

        before = usage_at("connected")
        program.feed([""])
        created = usage_at("created")
        time.sleep(3 * seconds)
        idle = Usage.of(cluster.pid(1))

    memory, written = (idle.resident_bytes - before.resident_bytes) / count, idle.written_bytes - before.written_bytes
    cpu = (idle.cpu_seconds - created.cpu_seconds) / (idle.at - created.at)
    print(f"{count:,} {kind}: created in {created.at - before.at:.1f} s, {memory:,.0f} bytes of memory each, ", end="")
    print(f"{written:,} bytes written in all, {cpu:.1%} of a core when idle", flush=True)


def seconds_to_create_queues(client: Client, broker: Broker, count: int) -> float:
    with client.start(broker, "queues", f"new-{time.time_ns():x}", str(count)) as program:
        program.process.wait(TIMEOUT + count)
        return float(re.findall(r"^seconds (\S+)", program.finish(), re.M)[0])


def test_queue_creation(client, artemis):
    seconds = {}
    for count in 500, 1_000, 5_000:
        with KafkaCluster(1) as cluster:
            seconds[count] = seconds_to_create_queues(client, Broker.of(cluster), count)
        print_row(f"Highwater, seconds to create {count:,} queues", [seconds[count]], 1)
    print_row("  5,000 against 500 (target: at most 12)", [seconds[5_000] / seconds[500]], 2)
    if artemis:
        baseline = seconds_to_create_queues(client, artemis, 1_000)
        print_row("Artemis, seconds to create 1,000 queues", [baseline], 1)
        print_row("  1,000 against Artemis (target: at most 3)", [seconds[1_000] / baseline], 2)
