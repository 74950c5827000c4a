"""Restarts of all nodes of a cluster with many partitions."""

import time
from pathlib import Path

from harness import wait_until
from storage import kafka
from storage.cluster import Cluster, report

# The time after which the benchmark extrapolates the older binary's restart.
BASELINE_SECONDS = 60


def measure_cpu(partitions: int) -> tuple[float, float]:
    """Returns the CPU time and the duration of a restart, until each partition has acknowledged a write."""
    records = kafka.batch(b"one", int(time.time() * 1_000))
    with Cluster(3) as cluster:
        topics = cluster.create_topics("idle", partitions)
        before = kafka.write_to_each(cluster, topics, records)
        cluster.wait_for_leaders(partitions)

        started = time.monotonic()
        cluster.restart(partitions)
        after = kafka.write_to_each(cluster, topics, records)
        assert [partition for partition in before if after[partition] <= before[partition]] == []
        return cluster.cpu_seconds(), time.monotonic() - started


def test_each_partition_continues_after_its_record_when_all_nodes_are_killed(scale: float) -> None:
    few = round(300 * scale)
    few_cpu, few_seconds = measure_cpu(few)
    many_cpu, many_seconds = measure_cpu(10 * few)
    measurement = f"CPU time of a restart, {10 * few:,} partitions against {few:,}"
    report(measurement, many_cpu, few_cpu, "s", f"took {many_seconds:.1f} s and {few_seconds:.1f} s")


def restart_within(cluster: Cluster, partitions: int, limit_seconds: float) -> tuple[float, str]:
    """Returns the duration of a restart, and a note if it is extrapolated from the second half of the time limit."""
    cluster.kill()
    started = time.monotonic()
    cluster.start(wait=False)

    samples = []
    for _ in range(2):
        try:
            cluster.wait_for_leaders(partitions, limit_seconds / 2)
        except AssertionError:
            samples.append((wait_until("the first leader", cluster.count_leaders), time.monotonic() - started))
        else:
            return time.monotonic() - started, ""

    (earlier_leaders, earlier_seconds), (leaders, seconds) = samples
    assert leaders > earlier_leaders, f"the baseline elected no leaders in the second half of {seconds:.0f} s"
    rate = (leaders - earlier_leaders) / (seconds - earlier_seconds)
    note = f"baseline extrapolated from {leaders:,.0f} leaders after {seconds:.0f} s, at {rate:.0f} a second"
    return seconds + (partitions - leaders) / rate, note


def test_this_and_an_older_binary_elect_all_leaders_on_the_same_data(
    scale: float, binary: Path, old_binary: Path
) -> None:
    partitions = round(50_000 * scale)
    # The baseline founds the cluster, which then stays at a feature level that it knows.
    with Cluster(3, f"topics.replicas_max = {partitions + 1_000}", binary=old_binary) as cluster:
        cluster.wait_until_healthy()
        cluster.stop()
        cluster.binary = binary
        cluster.start()
        started = time.monotonic()
        cluster.create_topics("idle", partitions)
        cluster.wait_for_leaders(partitions)
        print(f"created {partitions:,} partitions in {time.monotonic() - started:.0f} s")

        seconds = cluster.restart(partitions)
        resident = max(map(cluster.resident_bytes, cluster.nodes))
        print(f"restarted in {seconds:.1f} s, {cluster.cpu_seconds():.1f} CPU seconds, {resident / 1e6:.0f} MB")

        cluster.binary = old_binary
        if scale < 1:
            baseline_seconds, note = cluster.restart(partitions), ""
        else:
            baseline_seconds, note = restart_within(cluster, partitions, BASELINE_SECONDS)
    report(f"restart with {partitions:,} partitions, against the baseline", seconds, baseline_seconds, "s", note)
