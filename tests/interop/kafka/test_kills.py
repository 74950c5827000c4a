"""Kills nodes under the load of all clients at once, and restarts nodes with other settings."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import wait_until
from harness.kafka import KafkaCluster
from interop.kafka import features, history, protocol
from interop.kafka.clients import NAMES, Client


def run(load, client):
    try:
        return features.killed(load, client) if client else history.record_and_check(load)
    finally:
        load.finished.set()


@pytest.fixture(scope="module")
def outcomes(cluster, selected):
    clients = {name: Client(name, cluster) for name in selected if name in NAMES}
    loads = {name: features.Load(cluster, name) for name in selected}
    futures = {}
    with ThreadPoolExecutor(len(loads)) as pool:
        try:
            for name, load in loads.items():
                futures[name] = pool.submit(run, load, clients.get(name))
                # One at a time: sixteen programs that start together starve the nodes.
                wait_until(f"records to flow in {load.name}", lambda: load.finished.is_set() or load.received)
            print(f"{features.kill_under_load(cluster, loads.values())} nodes killed under load")
        finally:
            for load in loads.values():
                load.finished.set()
    return futures


@pytest.mark.parametrize("case", [*NAMES, "history"])
def test_load_survives_kills(outcomes, case):
    print(outcomes[case].result() or "")


@pytest.mark.parametrize("step", protocol.WITH_RESTARTS)
def test_restart(step):
    # Leaders move back some seconds after a kill, and librdkafka does not retry an OffsetFetch that meets the move.
    with KafkaCluster() as cluster:
        step(cluster)
