"""Clients must resume while one node is cut off from its peers, cannot replicate, or is frozen."""
import time
from contextlib import ExitStack

from harness import wait_until
from harness.kafka import KafkaNodes
from harness.network import Network
from interop.kafka.clients import Client, install

# Clients whose programs take their request timeout from the environment.
CLIENTS = ["java", "confluent-kafka"]
REQUEST_TIMEOUT_MS = 5000
# Seconds within which clients must resume. They are promised 10; the rest allows for a busy machine.
RESUME_SECONDS_MAX = 60
# Records in one round: enough keys to reach every partition.
RECORDS = 30


def round_trip(programs, name):
    """Sends records through each client's producer and consumer. Returns the seconds that each client took."""
    records, started, seconds = {f"{key}|{name}" for key in range(RECORDS)}, time.monotonic(), {}
    for producer, _ in programs.values():
        producer.feed(records)

    def all_received():
        for client, (_, consumer) in programs.items():
            if records <= set(consumer.records()):
                seconds.setdefault(client, time.monotonic() - started)
        return len(seconds) == len(programs)

    wait_until(f"the records of round {name}", all_received, RESUME_SECONDS_MAX)
    return seconds


def test_clients_resume_during_each_outage(monkeypatch):
    monkeypatch.setenv("REQUEST_TIMEOUT_MS", str(REQUEST_TIMEOUT_MS))
    for name in CLIENTS:
        install(name)
    with Network() as network, KafkaNodes(new_host=network.new_host) as cluster, ExitStack() as stack:
        succeeds = lambda node, *args: cluster.attempt(*args, via=f"node-{node}.toml").returncode == 0
        faults = {
            "cut off": lambda node: network.isolate(cluster.hosts[node]),
            "peer port blocked": lambda node: network.block(cluster.hosts[node], cluster.port(node, "peer")),
            "frozen": cluster.pause,
        }
        programs = {}
        for client in (Client(name, cluster) for name in CLIENTS):
            topic = cluster.create(f"outages-{client.name}")
            runs = client.run("produce", topic, "none", "idempotent"), client.run("consume", topic, topic)
            programs[client.name] = [stack.enter_context(run) for run in runs]
        round_trip(programs, "healthy")

        for fault, inject in faults.items():
            wait_until("a healthy cluster", lambda: succeeds(1, "cluster", "status"))
            # A node that leads a partition, and preferably coordinates a consumer group too.
            leaders = [cluster.leader(f"outages-{name}") for name in programs]
            node = next((node for name in programs if (node := cluster.coordinator(f"outages-{name}")) in leaders), leaders[0])
            inject(node)
            print(f"{fault}: seconds until the clients resumed: {round_trip(programs, fault)}")
            wait_until("the command line to reach another node", lambda: succeeds(node, "topic", "list"))
            wait_until("the fault to be reported", lambda: not succeeds(node, "cluster", "status"))
            network.heal()
            cluster.resume()
