"""The write-ahead log and retention of a node with many slowly written partitions beside a fast one."""

import itertools
import time
from concurrent.futures import ThreadPoolExecutor

import kafka
from cluster import Cluster, Failure
from plan import Plan, Row
from restarts import wait_for_leaders

WAL_FILES_MAX = 4
RETENTION_SECONDS = 2
STEP_SECONDS = 0.1
# Each slow partition gets one record in this many steps.
SLOW_PERIOD_STEPS = 100
FAST_RECORD = b"x" * 9_999 + b"\n"
FAST_RECORDS_PER_STEP = 400
SETTINGS = f"log.wal_files_max = {WAL_FILES_MAX}\nretention.check_ms = 1_000\ntopics.replicas_max = 11_000"


def write_slowly(cluster: Cluster, topics: dict[str, int], deadline: float) -> int:
    """Writes to the partitions in turn until the deadline, and returns the number of acknowledged records."""
    size = max(1, sum(topics.values()) // SLOW_PERIOD_STEPS)
    turns = [
        (topic, range(first, min(count, first + size)))
        for topic, count in topics.items()
        for first in range(0, count, size)
    ]
    written = 0
    with kafka.Connection(cluster, 1) as connection:
        for topic, partitions in itertools.cycle(turns):
            if (started := time.monotonic()) >= deadline:
                break
            written += len(connection.produce(topic, partitions, kafka.batch(b"small", int(time.time() * 1_000))))
            time.sleep(max(0, started + STEP_SECONDS - time.monotonic()))
    return written


def write_fast(cluster: Cluster, deadline: float, step_times: list[float]) -> None:
    """Writes to the fast topic until the deadline, and notes when each step began."""
    pipe = cluster.producer("fast")
    while (started := time.monotonic()) < deadline:
        step_times.append(started)
        pipe.write(FAST_RECORD * FAST_RECORDS_PER_STEP)
        time.sleep(max(0, started + STEP_SECONDS - time.monotonic()))


def wal(plan: Plan) -> list[Row]:
    partitions, seconds = plan.scaled(10_000), max(8, plan.scaled(40))
    with ThreadPoolExecutor() as pool, plan.cluster(1, SETTINGS) as cluster:
        cluster.run("topic", "create", "fast", "--set", f"retention.ms={RETENTION_SECONDS}s")
        topics = cluster.create_topics("slow", partitions)
        wait_for_leaders(cluster, partitions + 1)

        deadline = time.monotonic() + seconds
        step_times = [time.monotonic()]
        slow = pool.submit(write_slowly, cluster, topics, deadline)
        fast = pool.submit(write_fast, cluster, deadline, step_times)
        files, ages = [], []
        with kafka.Connection(cluster, 1) as connection:
            while time.monotonic() < deadline:
                time.sleep(1)
                if not (log_start := connection.list_offsets("fast", [0], kafka.EARLIEST)):
                    raise Failure("the fast topic has no leader")
                ages.append(time.monotonic() - step_times[: 2 + log_start[0] // FAST_RECORDS_PER_STEP][-1])
                files += cluster.metrics(1, "highwater_wal_files") or []

        fast.result()
        megabytes = len(step_times) * FAST_RECORDS_PER_STEP * len(FAST_RECORD) / 1e6
        load = f"{slow.result() / seconds:,.0f} small records and {megabytes / seconds:.0f} MB a second"

    return [
        Row(
            f"most WAL files with {partitions:,} slow partitions, against the limit",
            max(files),
            WAL_FILES_MAX,
            "",
            load,
        ),
        Row("greatest age of a retained record, against retention.ms", max(ages), RETENTION_SECONDS, "s"),
    ]
