"""The throughput of producers during a scrub."""

import math
import time
from statistics import mean, stdev

from cluster import Cluster, Failure, wait_until
from plan import Plan, Row

ROUND_SECONDS = 1.2
WARM_UP_SECONDS = 5
# A node notices a new rate within 0.25 s.
SWITCH_SECONDS = 0.3
# A scrub cannot be cancelled. At this rate it waits for over a minute after its first read.
PAUSED = ["--rate", "1KB"]


def read_counters(cluster: Cluster) -> tuple[float, float, float]:
    """Returns the time, and the bytes that the cluster has acknowledged and scrubbed."""
    names = ["highwater_produce_bytes_total", "highwater_scrub_bytes_total"]
    samples = [sample for node in cluster.nodes if (sample := cluster.metrics(node, *names))]
    if len(samples) < len(cluster.nodes):
        raise Failure("a node sent no metrics")
    produced, scrubbed = map(sum, zip(*samples, strict=True))
    return time.monotonic(), produced, scrubbed


def measure_round(cluster: Cluster, is_scrubbing: bool) -> tuple[float, float]:
    """Returns the megabytes per second that were produced, and scrubbed by each node."""
    cluster.run("cluster", "scrub", "--no-wait", *([] if is_scrubbing else PAUSED))
    time.sleep(SWITCH_SECONDS)
    before = read_counters(cluster)
    time.sleep(ROUND_SECONDS)
    seconds, produced, scrubbed = (new - old for new, old in zip(read_counters(cluster), before, strict=True))
    if not produced:
        raise Failure("the producers stalled for a whole round")
    return produced / seconds / 1e6, scrubbed / seconds / 1e6 / len(cluster.nodes)


def scrub(plan: Plan) -> list[Row]:
    pairs = max(2, plan.scaled(20))
    rounds: dict[bool, list[tuple[float, float]]] = {False: [], True: []}
    with plan.cluster(3) as cluster:
        cluster.spawn("bench", "produce", "--inflight", 64, "--warm", 1, "--seconds", 60 + 10 * pairs)
        wait_until("the producers", lambda: read_counters(cluster)[1])
        time.sleep(WARM_UP_SECONDS)
        for pair in range(pairs):
            # The order alternates, so that a drift favours neither side.
            for is_scrubbing in (pair % 2 == 0, pair % 2 == 1):
                rounds[is_scrubbing].append(measure_round(cluster, is_scrubbing))

    during, scrub_rates = zip(*rounds[True], strict=True)
    without, paused_rates = zip(*rounds[False], strict=True)
    if mean(scrub_rates) <= 10 * mean(paused_rates):
        raise Failure("the scrub did not start and pause as requested")

    error = stdev(a - b for a, b in zip(during, without, strict=True)) / math.sqrt(pairs) / mean(without)
    note = f"± {2 * error:.2f} (two standard errors, {pairs} pairs); each node scrubbed {mean(scrub_rates):.0f} MB/s"
    return [Row("producers during a scrub, against none", mean(during), mean(without), "MB/s", note)]
