"""Restarts of all nodes of a cluster with many partitions."""

import time

import kafka
from cluster import Cluster, Failure, wait_until
from plan import Plan, Row, progress

RESTART_TIMEOUT_SECONDS = 3_600


def count_leaders(cluster: Cluster) -> float:
    return sum((cluster.metrics(node, "highwater_partitions_led") or [0])[0] for node in cluster.nodes)


def wait_for_leaders(cluster: Cluster, partitions: int) -> None:
    wait_until(
        "all leaders", lambda: cluster.is_healthy() and count_leaders(cluster) >= partitions, RESTART_TIMEOUT_SECONDS
    )


def restart(cluster: Cluster, partitions: int) -> float:
    """Kills and starts all nodes, and returns the seconds until the cluster is healthy."""
    cluster.kill(cluster.nodes)
    started = time.monotonic()
    cluster.start(cluster.nodes)
    wait_for_leaders(cluster, partitions)
    return time.monotonic() - started


def measure_cpu(plan: Plan, partitions: int) -> tuple[float, float]:
    """Returns the CPU time and the duration of a restart, until each partition has acknowledged a write."""
    records = kafka.batch(b"one", int(time.time() * 1_000))
    with plan.cluster(3) as cluster:
        topics = cluster.create_topics("idle", partitions)
        kafka.write_to_each(cluster, topics, records)
        cluster.wait_until_healthy()

        started = time.monotonic()
        restart(cluster, partitions)
        kafka.write_to_each(cluster, topics, records)
        return cluster.cpu_seconds(), time.monotonic() - started


def restart_cpu(plan: Plan) -> list[Row]:
    few = plan.scaled(300)
    few_cpu, few_seconds = measure_cpu(plan, few)
    many_cpu, many_seconds = measure_cpu(plan, 10 * few)
    measurement = f"CPU time of a restart, {10 * few:,} partitions against {few:,}"
    return [Row(measurement, many_cpu, few_cpu, "s", f"took {many_seconds:.1f} s and {few_seconds:.1f} s")]


def restart_within(cluster: Cluster, partitions: int, limit_seconds: float) -> tuple[float, str]:
    """Returns the duration of a restart, and a note if it is extrapolated from the second half of the time limit."""
    cluster.kill(cluster.nodes)
    started = time.monotonic()
    cluster.start(cluster.nodes)

    samples = []
    for _ in range(2):
        try:
            wait_until("all leaders", cluster.is_healthy, limit_seconds / 2)
        except TimeoutError:
            samples.append((count_leaders(cluster), time.monotonic() - started))
        else:
            wait_for_leaders(cluster, partitions)
            return time.monotonic() - started, ""

    (earlier_leaders, earlier_seconds), (leaders, seconds) = samples
    if leaders <= earlier_leaders:
        raise Failure(f"the baseline elected no leaders in the second half of {seconds:.0f} s; allow it more time")
    rate = (leaders - earlier_leaders) / (seconds - earlier_seconds)
    note = f"baseline extrapolated from {leaders:,.0f} leaders after {seconds:.0f} s, at {rate:.0f} a second"
    return seconds + (partitions - leaders) / rate, note


def restart_time(plan: Plan) -> list[Row]:
    if plan.baseline is None:
        raise Failure("this case needs --baseline")

    partitions = plan.scaled(50_000)
    # Without shared files, the cluster stays at a feature level that the baseline knows.
    with plan.cluster(3, f"topics.replicas_max = {partitions + 1_000}\nlog.shared_files = false") as cluster:
        started = time.monotonic()
        cluster.create_topics("idle", partitions)
        wait_for_leaders(cluster, partitions)
        progress(f"created {partitions:,} partitions in {time.monotonic() - started:.0f} s")

        seconds = restart(cluster, partitions)
        resident = max(map(cluster.resident_bytes, cluster.nodes))
        progress(f"restarted in {seconds:.1f} s, {cluster.cpu_seconds():.1f} CPU seconds, {resident / 1e6:.0f} MB")

        cluster.binary = plan.baseline
        baseline_seconds, note = restart_within(cluster, partitions, plan.baseline_seconds)
    return [Row(f"restart with {partitions:,} partitions, against the baseline", seconds, baseline_seconds, "s", note)]
