"""The rate at which a node with an empty disk catches up."""

import os
import time
from pathlib import Path

from harness import wait_until
from storage.cluster import SETUP_TIMEOUT_SECONDS, Cluster, report

TOPIC = "stored"
REBUILT_NODE = 3
MEGABYTE = 1_000_000


def fill(cluster: Cluster, megabytes: int) -> None:
    """Writes records of 10 kB to the topic."""
    lines = [os.urandom(5_000).hex()[1:] for _ in range(100)]
    producer = cluster.spawn("produce", TOPIC)
    for _ in range(megabytes):
        producer.feed(lines)
    producer.finish()
    cluster.wait_until_healthy()


def measure_disk(directory: Path, megabytes: int) -> float:
    """Returns the megabytes per second of a sequential write to a new file, with one sync at its end."""
    path, block = directory / "probe", os.urandom(MEGABYTE)
    started = time.monotonic()
    with path.open("wb") as file:
        for _ in range(megabytes):
            file.write(block)
        file.flush()
        os.fdatasync(file.fileno())
    seconds = time.monotonic() - started
    path.unlink()
    return megabytes / seconds


def replace_disk(cluster: Cluster) -> float:
    """Returns the seconds from a node's start with an empty directory until it is ready."""
    cluster.wipe(REBUILT_NODE)
    started = time.monotonic()
    cluster.start(REBUILT_NODE, wait=False)
    wait_until("the rebuilt node", lambda: cluster.is_ready(REBUILT_NODE), SETUP_TIMEOUT_SECONDS)
    return time.monotonic() - started


def test_rebuilt_node_has_all_records_when_it_is_ready(scale: float) -> None:
    megabytes = round(2_000 * scale)
    with Cluster(3) as cluster:
        cluster.wait_until_healthy()
        cluster.run("cluster", "throttle", "unlimited")
        cluster.run("topic", "create", TOPIC, "--partitions", 6)
        cluster.wait_until_healthy()
        fill(cluster, megabytes)

        disk_rate = measure_disk(cluster.directory, megabytes)
        seconds = replace_disk(cluster)
        files = (path for path in cluster.data_directory(REBUILT_NODE).rglob("*") if path.is_file())
        assert sum(path.stat().st_size for path in files) >= megabytes * MEGABYTE
        cluster.wait_until_healthy()

    note = f"{megabytes:,} MB in {seconds:.1f} s, from the start until ready"
    report("unthrottled rebuild, against a sequential write", megabytes / seconds, disk_rate, "MB/s", note)
