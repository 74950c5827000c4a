"""Disk writes and cold reads, with payloads in shared files and with payloads copied to segments."""

import os
import re
from pathlib import Path
from statistics import median

import pytest

from harness import wait_until
from storage.cluster import SETUP_TIMEOUT_SECONDS, Cluster, report

WAL_FILE_BYTES = 32 << 20
# The first WAL files are filled with zeros before they are used.
WARM_UP_BYTES = 4 * WAL_FILE_BYTES
MEASURED_BYTES = 12 * WAL_FILE_BYTES
READS = 5


def fill(cluster: Cluster, batch_kib: int, partitions: int) -> float:
    """Writes to a new topic, and returns the bytes that the node wrote to its disk per byte of records."""

    size = batch_kib << 10
    load = f"--partitions {partitions} --size {size} --batch-bytes {size} --inflight 96 --seconds 3600"
    producer = cluster.spawn("bench", "produce", *load.split())

    def produced() -> float:
        producer.check(None)
        return cluster.metric(1, "produce_bytes_total")

    def counters_after(total: int) -> tuple[float, float]:
        wait_until("the records", lambda: produced() >= total, SETUP_TIMEOUT_SECONDS)
        io = Path(f"/proc/{cluster.pid(1)}/io").read_text()
        return int(re.findall(r"^write_bytes: (\d+)", io, re.M)[0]), produced()

    before = counters_after(WARM_UP_BYTES)
    after = counters_after(round(before[1]) + MEASURED_BYTES)
    # A clean exit would delete the topic.
    producer.kill()
    return (after[0] - before[0]) / (after[1] - before[1])


def read_cold(cluster: Cluster, topic: str) -> float:
    """Returns the megabytes per second of a read after a restart, without the page cache."""
    cluster.stop()
    for path in filter(Path.is_file, cluster.data_directory(1).rglob("*")):
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    cluster.start()
    cluster.wait_until_healthy()

    result = cluster.json("bench", "consume", "--topic", topic)
    assert result["megabytes"] * 1e6 >= MEASURED_BYTES
    return float(result["first_read_mb_per_s"])


def measure(batch_kib: int, partitions: int, is_shared: bool) -> tuple[float, float]:
    with Cluster(1, {"log": {"wal_file_bytes": WAL_FILE_BYTES, "shared_files": is_shared}}) as cluster:
        cluster.wait_until_healthy()
        written = fill(cluster, batch_kib, partitions)
        assert (cluster.metric(1, "shared_file_bytes") > 0) == is_shared
        (topic,) = re.findall(r"^(\S*bench\S*)", cluster.run("topic", "list"), re.M)
        return written, median(read_cold(cluster, topic) for _ in range(READS))


@pytest.mark.bench
@pytest.mark.parametrize(("batch_kib", "partitions"), [(16, 1), (16, 12), (128, 12)])
def test_shared_files_against_copies(batch_kib: int, partitions: int) -> None:
    shared, copied = (measure(batch_kib, partitions, is_shared) for is_shared in (True, False))
    case = f"{batch_kib} KiB, {partitions} partitions, shared against copied"
    report(f"{case}: bytes written", shared[0], copied[0], "")
    report(f"{case}: cold read", shared[1], copied[1], "MB/s")
