"""Compares transactions and share groups with Kafka's, under the loads of `Bench.java`."""
import time
from collections.abc import Callable
from functools import partial
from statistics import median

import pytest

from harness import Program, wait_until
from interop.applications.brokers import Broker
from interop.applications.programs import install

# Runs against a broker for about this many seconds, and returns a rate and any latencies.
Load = Callable[[Broker, float], list[float]]

ROUNDS, ROUND_SECONDS = 3, 3
# The round that warms the brokers up is this many times as long as the others: Kafka needs time to compile.
WARM_UP_FACTOR = 2
PARTITIONS = 4
SHARE_CONSUMERS, SHARE_RECORDS_PER_SECOND = 4, 50_000
RATIO_TARGET = 2
# Highwater always behaves like this.
DURABLE = {"flush.messages": "1"}


def unique_name() -> str:
    return f"bench-{time.time_ns():x}"


def measure(program: Program, broker: Broker, load: str, *args: str | float) -> list[float]:
    printed = len(program.lines())
    program.feed([" ".join(map(str, (load, broker.servers, *args)))])
    (line,) = wait_until(f"the result of {load}", lambda: program.lines()[printed:])
    return [float(figure) for figure in line.split()[1:]]


def transactions(program: Program, topic: str, producers: int, records: int, broker: Broker, seconds: float) -> list[float]:
    return measure(program, broker, "transactions", topic, producers, records, seconds)


def share(program: Program, topic: str, records: int, broker: Broker, _: float) -> list[float]:
    group = unique_name()
    broker.configure("group", group, {"share.auto.offset.reset": "earliest"})
    return measure(program, broker, "share", topic, group, SHARE_CONSUMERS, records)


def compare(loads: dict[str, Load], brokers: dict[str, Broker], seconds: float) -> None:
    """Alternates between the brokers, and prints the median and the range of each. A first round warms them up."""
    for load in loads.values():
        for broker in brokers.values():
            load(broker, WARM_UP_FACTOR * seconds)

    for title, load in loads.items():
        rounds = [{name: load(broker, seconds) for name, broker in brokers.items()} for _ in range(ROUNDS)]
        print(f"\n{title}")
        medians = {}
        for name in brokers:
            rates, *latencies = zip(*(it[name] for it in rounds), strict=True)
            medians[name] = median(rates)
            figures = f"{medians[name]:12,.0f}" + "".join(f"{median(ms):10.1f}" for ms in latencies)
            print(f"  {name:24}{figures}    (rates from {min(rates):,.0f} to {max(rates):,.0f})", flush=True)
        if "Kafka" in medians:
            print(f"  {f'ratio (target: {RATIO_TARGET})':24}{medians['Highwater'] / medians['Kafka']:12.2f}", flush=True)


@pytest.mark.bench
def test_transactions_and_share_groups(highwater, kafka, logs, effort):
    seconds = ROUND_SECONDS * max(1, effort)
    brokers = {"Highwater": highwater} | ({"Kafka": kafka} if kafka else {})
    assert len({broker.replicas for broker in brokers.values()}) == 1, "the benchmark needs a Kafka cluster of three nodes"

    topic, backlog, backlog_records = unique_name(), unique_name(), int(seconds * SHARE_RECORDS_PER_SECOND)
    # One process runs all loads, so that its code stays compiled.
    with install("bench", logs).start() as program:
        for broker in brokers.values():
            broker.create(topic, PARTITIONS, DURABLE)
        title = "Transactions per second, commit p50 and p99 in ms (producers: {}, records each: {})"
        sizes = (1, 1), (1, 100), (8, 1), (8, 100)
        compare({title.format(*size): partial(transactions, program, topic, *size) for size in sizes}, brokers, seconds)

        for broker in brokers.values():
            broker.delete(topic)
            measure(program, broker, "fill", broker.create(backlog, PARTITIONS, DURABLE), backlog_records)
        title = f"Records per second of a share group (members: {SHARE_CONSUMERS})"
        compare({title: partial(share, program, backlog, backlog_records)}, brokers, seconds)
    for broker in brokers.values():
        broker.delete(backlog)
