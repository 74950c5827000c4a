"""The throughput of producers during a scrub."""

import math
import time
from statistics import mean, stdev

from harness import wait_until
from storage.cluster import SETUP_TIMEOUT_SECONDS, Cluster, report

ROUND_SECONDS = 1.2
WARM_UP_SECONDS = 5
# A node notices a new rate within 0.25 s.
SWITCH_SECONDS = 0.3
# A scrub cannot be cancelled. At this rate it waits for over a minute after its first read.
PAUSED = ["--rate", "1KB"]


def read_counters(cluster: Cluster) -> tuple[float, float, float]:
    """Returns the time, and the bytes that the cluster has acknowledged and scrubbed."""
    names = ["produce_bytes_total", "scrub_bytes_total"]
    samples = [cluster.metrics(node, *names) for node in cluster.nodes]
    produced, scrubbed = map(sum, zip(*samples, strict=True))
    return time.monotonic(), produced, scrubbed


def is_scrub_reading(cluster: Cluster) -> bool:
    before = read_counters(cluster)[2]
    time.sleep(SWITCH_SECONDS)
    return read_counters(cluster)[2] > before


def measure_round(cluster: Cluster, is_scrubbing: bool) -> tuple[float, float]:
    """Returns the megabytes per second that were produced, and scrubbed by each node."""
    cluster.run("cluster", "scrub", "--no-wait", *([] if is_scrubbing else PAUSED))
    wait_until("the new rate", lambda: is_scrub_reading(cluster) == is_scrubbing)
    before = read_counters(cluster)
    time.sleep(ROUND_SECONDS)
    wait_until("an acknowledgement", lambda: read_counters(cluster)[1] > before[1])
    seconds, produced, scrubbed = (new - old for new, old in zip(read_counters(cluster), before, strict=True))
    return produced / seconds / 1e6, scrubbed / seconds / 1e6 / len(cluster.nodes)


def test_scrub_pauses_and_resumes_beside_producers_and_finds_no_damage(scale: float) -> None:
    pairs = max(2, round(20 * scale))
    rounds: dict[bool, list[tuple[float, float]]] = {False: [], True: []}
    with Cluster(3) as cluster:
        producers = cluster.spawn("bench", "produce", "--inflight", 64, "--warm", 1, "--seconds", 3_600)
        wait_until("the producers", lambda: read_counters(cluster)[1])
        time.sleep(WARM_UP_SECONDS)
        for pair in range(pairs):
            # The order alternates, so that a drift favours neither side.
            for is_scrubbing in (pair % 2 == 0, pair % 2 == 1):
                rounds[is_scrubbing].append(measure_round(cluster, is_scrubbing))

        producers.kill()
        cluster.run("cluster", "scrub", "--rate", "unlimited", timeout=SETUP_TIMEOUT_SECONDS)

    during, scrub_rates = zip(*rounds[True], strict=True)
    without, paused_rates = zip(*rounds[False], strict=True)
    assert mean(scrub_rates) > 10 * mean(paused_rates), "the scrub did not start and pause as requested"

    error = stdev(a - b for a, b in zip(during, without, strict=True)) / math.sqrt(pairs) / mean(without)
    note = f"± {2 * error:.2f} (two standard errors, {pairs} pairs); each node scrubbed {mean(scrub_rates):.0f} MB/s"
    report("producers during a scrub, against none", mean(during), mean(without), "MB/s", note)
