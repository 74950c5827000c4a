"""Compares one node with RocketMQ, and the Remoting listener of three nodes with their Kafka listener."""
import re
import time
from collections.abc import Callable

from brokers import Broker
from cluster import Cluster
from programs import Client

QUEUES = 4
COLUMNS = ["1 in flight", "64 in flight", "1,000 in flight", "consumption"]


def print_row(label: str, values: list[str]) -> None:
    print(f"{label:36}" + "".join(f"{value:>17}" for value in values), flush=True)


def measure(client: Client, label: str, broker: Broker, kafka_servers: str | None = None) -> list[int]:
    topic = f"bench-{time.time_ns():x}"
    broker.create_topic(topic, QUEUES)
    target = ("kafka", kafka_servers) if kafka_servers else ("rocketmq", broker.env["NAME_SERVERS"])
    with client.start(broker, *target, topic) as program:
        *rates, failed = map(int, re.findall(r"^result (.*)", program.finish(), re.M)[0].split())
    print_row(label, [f"{rate:,}" for rate in rates] + [f"{failed:,} sends failed"] * bool(failed))
    return rates


def print_ratios(target: float, rates: list[int], baseline: list[int]) -> None:
    print_row(f"  ratio (target: {target})", [f"{rate / max(base, 1):.2f}" for rate, base in zip(rates, baseline, strict=True)])


def bench(client: Client, new_cluster: Callable[[tuple[int, ...]], Cluster], rocketmq: Broker | None) -> None:
    print(f"\nMessages of 1,000 bytes per second, {QUEUES} queues")
    print_row("", COLUMNS)
    cluster = new_cluster((1,))
    rates = measure(client, "Highwater, 1 node, Remoting", Broker.start(cluster))
    del cluster.admin
    cluster.stop()
    if rocketmq:
        print_ratios(1.5, rates, measure(client, "RocketMQ, 1 broker", rocketmq))

    cluster = new_cluster((1, 2, 3))
    broker = Broker.start(cluster)
    rates = measure(client, "Highwater, 3 nodes, Remoting", broker)
    print_ratios(0.6, rates, measure(client, "Highwater, 3 nodes, Kafka", broker, cluster.servers))
