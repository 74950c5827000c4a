"""The rate at which a node with an empty disk catches up."""

import os
import shutil
import time
from pathlib import Path

from cluster import Cluster, Failure, wait_until
from plan import Plan, Row

TOPIC = "stored"
REBUILT_NODE = 3
MEGABYTE = 1_000_000


def fill(cluster: Cluster, megabytes: int) -> None:
    """Writes records of 10 kB to the topic."""
    lines = b"".join(os.urandom(5_000).hex()[1:].encode() + b"\n" for _ in range(100))
    producer = cluster.spawn("produce", TOPIC)
    assert producer.stdin is not None
    with producer.stdin as pipe:
        for _ in range(megabytes):
            pipe.write(lines)
    if producer.wait():
        raise Failure("`highwater produce` failed")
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
    cluster.kill([REBUILT_NODE])
    shutil.rmtree(cluster.data_directory(REBUILT_NODE))
    started = time.monotonic()
    cluster.start([REBUILT_NODE])
    wait_until("the rebuilt node", lambda: cluster.is_ready(REBUILT_NODE))
    return time.monotonic() - started


def rebuild(plan: Plan) -> list[Row]:
    megabytes = plan.scaled(2_000)
    with plan.cluster(3) as cluster:
        cluster.run("cluster", "throttle", "unlimited")
        cluster.run("topic", "create", TOPIC, "--partitions", 6)
        cluster.wait_until_healthy()
        fill(cluster, megabytes)

        disk_rate = measure_disk(cluster.directory, megabytes)
        seconds = replace_disk(cluster)
        files = (path for path in cluster.data_directory(REBUILT_NODE).rglob("*") if path.is_file())
        if sum(path.stat().st_size for path in files) < megabytes * MEGABYTE:
            raise Failure("the node was ready before it had all records")

    note = f"{megabytes:,} MB in {seconds:.1f} s, from the start until ready"
    return [Row("unthrottled rebuild, against a sequential write", megabytes / seconds, disk_rate, "MB/s", note)]
