"""Failover time, memory and idle CPU time. Each line has the value of `--binary`, of `--old-binary`, and the ratio."""

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

import pytest

from harness import wait_until
from harness.ports import free_ports
from harness.programs import attempt
from harness.scenario import SMALL_LOG, records
from storage.cluster import Cluster, report

pytestmark = pytest.mark.bench

ROUNDS = 3
IDLE_SECONDS = 20
# The node stays down for longer than a failover takes.
KILLS = """
rate = 100
minutes = 1
pause_s = 7
fault = [{ do = "kill", who = "leader", down_s = 4 }]
"""


@pytest.fixture
def compare(binary, old_binary, capsys):
    """Measures both binaries in turns or at the same time, and prints their medians."""

    def compare(name, unit, measure, at_once=False):
        with ThreadPoolExecutor(2 if at_once else 1) as pool:
            rounds = [tuple(pool.map(measure, (binary, old_binary))) for _ in range(ROUNDS)]
        new, old = zip(*rounds, strict=True)
        ranges = " against ".join(f"{min(values):.1f} to {max(values):.1f}" for values in (new, old))
        with capsys.disabled():
            print()
            report(name, median(new), median(old), unit, ranges)

    return compare


def test_write_gap_after_the_death_of_a_leader(compare, tmp_path):
    (tmp_path / "kills.toml").write_text(KILLS)

    def measure(binary):
        command = [binary, "chaos", "kills.toml", "--json", "--port", free_ports(30)]
        result = attempt(command, "", 600, cwd=tmp_path)
        assert result.returncode == 0, result.stdout + result.stderr
        return json.loads(result.stdout)["gap_p50_ms"]

    compare("write gap after a leader's death", "ms", measure)


def test_memory_of_a_written_partition(compare):
    def kilobytes_after_writing(cluster, partitions, size, batches_each):
        stored = lambda: cluster.metric(1, "produce_batches_total")
        wanted = stored() + partitions * batches_each
        # The keys of this many senders reach nearly all partitions.
        load = f"bench produce --partitions {partitions} --size {size} --inflight {3 * partitions} --seconds 1200"
        producer = cluster.spawn(*load.split())
        wait_until("the batches", lambda: stored() >= wanted, timeout=600)
        # A clean exit would delete the topic.
        producer.kill()
        time.sleep(3)
        return int(re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{cluster.pid(1)}/status").read_text())[0])

    def measure(binary):
        with Cluster(1, {"log": SMALL_LOG}, binary=binary, listeners=["native", "http"]) as cluster:
            cluster.wait_until_healthy()
            with_full_caches = kilobytes_after_writing(cluster, partitions=4, size=4096, batches_each=1000)
            return (kilobytes_after_writing(cluster, partitions=60, size=200, batches_each=800) - with_full_caches) / 60

    compare("memory per written partition", "KB", measure)


def test_cpu_time_of_an_idle_node(compare):
    def measure(binary):
        with Cluster(binary=binary) as cluster:
            cluster.run("topic", "create", "orders", "--partitions", 60)
            cluster.run("produce", "orders", "--key-separator", ":", stdin=records(1000))
            cluster.wait_for_leaders(60)
            # Leader balancing and checkpoints end first.
            time.sleep(IDLE_SECONDS)

            before = cluster.cpu_seconds()
            time.sleep(IDLE_SECONDS)
            return 1000 * (cluster.cpu_seconds() - before) / IDLE_SECONDS / len(cluster.nodes)

    # The cost of a wake-up changes with the host's load, by more than the releases differ.
    compare("CPU time of an idle node with 60 partitions", "ms/s", measure, at_once=True)
