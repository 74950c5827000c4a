"""Compares one node with RocketMQ, and the Remoting listener of three nodes with their Kafka listener."""
import re
import subprocess
import time
from collections.abc import Iterable
from typing import NamedTuple

import pytest

from harness import TIMEOUT
from harness.kafka import KafkaCluster
from interop.cases import Client
from interop.rocketmq.brokers import Broker
from interop.rocketmq.programs import install

pytestmark = pytest.mark.bench

QUEUES = 4
# The loads of `Bench.java`, and their columns.
LOADS = {
    "send-1": "1 in flight",
    "send-64": "64 in flight",
    "send-1000": "1,000 in flight",
    "consume": "consumption",
    "consume-batches": "in batches",
}


class Round(NamedTuple):
    # Messages per second.
    rate: float
    # Microseconds of CPU time per message.
    client_cpu: float
    broker_cpu: float


def print_row(label: str, values: Iterable[str]) -> None:
    print(f"{label:40}" + "".join(f"{value:>19}" for value in values), flush=True)


def median_round(output: str, load: str) -> Round:
    rows = (map(float, row.split()) for row in re.findall(rf"^round {load} (.*)", output, re.M))
    rounds = sorted(Round(count / seconds, client * 1e6 / count, broker * 1e6 / count) for count, seconds, client, broker in rows)
    return rounds[len(rounds) // 2]


def broker_pids(broker: Broker) -> list[str]:
    """Returns the processes whose CPU time counts. RocketMQ's broker is found only on this machine."""
    if broker.cluster:
        return [str(broker.cluster.pid(node)) for node in broker.cluster.nodes]
    return subprocess.run(["pgrep", "-f", "org.apache.rocketmq.broker.BrokerStartup"], capture_output=True, text=True).stdout.split()


def measure(client: Client, label: str, broker: Broker, kafka_servers: str | None = None) -> list[Round]:
    topic = f"bench-{time.time_ns():x}"
    broker.create_topic(topic, QUEUES)
    target = ("kafka", kafka_servers) if kafka_servers else ("rocketmq", broker.env["NAME_SERVERS"])
    with client.start(broker, *target, topic, *broker_pids(broker)) as program:
        program.process.wait(3 * TIMEOUT)
        output = program.finish()
    assert "\nfailed 0\n" in output, f"{label}: sends failed; see {program.out}"

    rounds = [median_round(output, load) for load in LOADS]
    print_row(label, (f"{it.rate:,.0f}" for it in rounds))
    print_row("  CPU µs per message, client / broker", (f"{it.client_cpu:,.1f} / {it.broker_cpu:,.1f}" for it in rounds))
    return rounds


def print_ratios(target: float, rounds: list[Round], baseline: list[Round]) -> None:
    print_row(f"Ratio (target: at least {target})", (f"{it.rate / base.rate:.2f}" for it, base in zip(rounds, baseline, strict=True)))
    print()


@pytest.fixture
def client():
    print(f"\nMessages per second; 1,000 bytes each, {QUEUES} queues")
    print_row("", LOADS.values())
    return install("bench")


def test_one_node(client, rocketmq):
    with KafkaCluster(1) as cluster:
        rounds = measure(client, "Highwater, 1 node, Remoting", Broker.of(cluster))
    if rocketmq:
        print_ratios(1.5, rounds, measure(client, "RocketMQ, 1 broker", rocketmq))


def test_three_nodes(client, cluster):
    broker = Broker.of(cluster)
    rounds = measure(client, "Highwater, 3 nodes, Remoting", broker)
    print_ratios(0.6, rounds, measure(client, "Highwater, 3 nodes, Kafka", broker, cluster.servers))
