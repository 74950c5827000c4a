"""The write-ahead log and retention of a node with many slowly written partitions beside a fast one."""

import itertools
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor

from harness import wait_until
from storage import kafka
from storage.cluster import Cluster, report

WAL_FILES_MAX = 4
RETENTION_SECONDS = 2
STEP_SECONDS = 0.1
# Each slow partition gets one record in this many steps.
SLOW_PERIOD_STEPS = 100
FAST_RECORD = "x" * 9_999
FAST_RECORDS_PER_STEP = 400
SETTINGS = f"log.wal_files_max = {WAL_FILES_MAX}\nretention.check_ms = 1_000\ntopics.replicas_max = 11_000"


def write_slowly(cluster: Cluster, topics: dict[str, int], fast: Future[None]) -> Counter[tuple[str, int]]:
    """Writes to the partitions in turn until `fast` is done, and returns the acknowledged records of each."""
    size = max(1, sum(topics.values()) // SLOW_PERIOD_STEPS)
    turns = [
        (topic, range(first, min(count, first + size)))
        for topic, count in topics.items()
        for first in range(0, count, size)
    ]
    written: Counter[tuple[str, int]] = Counter()
    with kafka.Connection(cluster, 1) as connection:
        for topic, partitions in itertools.cycle(turns):
            if fast.done():
                break
            started = time.monotonic()
            offsets = connection.produce(topic, partitions, kafka.batch(b"small", int(time.time() * 1_000)))
            assert offsets == {partition: written[topic, partition] for partition in partitions}
            written.update((topic, partition) for partition in partitions)
            time.sleep(max(0, started + STEP_SECONDS - time.monotonic()))
    return written


def write_fast(cluster: Cluster, steps: int, step_times: list[float]) -> None:
    """Writes to the fast topic, and notes when each step began."""
    producer = cluster.spawn("produce", "fast")
    for _ in range(steps):
        step_times.append(time.monotonic())
        producer.feed([FAST_RECORD] * FAST_RECORDS_PER_STEP)
        time.sleep(max(0, step_times[-1] + STEP_SECONDS - time.monotonic()))
    producer.finish()


def test_slow_partitions_hold_back_neither_the_wal_nor_retention(scale: float) -> None:
    # Even the fewest steps write twice as much as the WAL may hold.
    partitions, steps = round(10_000 * scale), max(140, round(400 * scale))
    with ThreadPoolExecutor() as pool, Cluster(1, SETTINGS) as cluster:
        cluster.run("topic", "create", "fast", "--set", f"retention.ms={RETENTION_SECONDS}s")
        topics = cluster.create_topics("slow", partitions)
        cluster.wait_for_leaders(partitions + 1)

        step_times = [time.monotonic()]
        fast = pool.submit(write_fast, cluster, steps, step_times)
        slow = pool.submit(write_slowly, cluster, topics, fast)
        files, ages = [], []
        with kafka.Connection(cluster, 1) as connection:

            def count_expired_steps() -> int:
                return connection.list_offsets("fast", [0], kafka.EARLIEST)[0] // FAST_RECORDS_PER_STEP

            while not fast.done():
                time.sleep(1)
                ages.append(time.monotonic() - step_times[: 2 + count_expired_steps()][-1])
                files.append(cluster.metric(1, "wal_files"))

            fast.result()
            written, seconds = slow.result(), time.monotonic() - step_times[0]
            # Above the limit, appends are only slowed, so the peak depends on the machine.
            wait_until("the WAL's limit", lambda: 0 < cluster.metric(1, "wal_files") <= WAL_FILES_MAX)
            wait_until("the expiry of all fast records", lambda: count_expired_steps() == steps)

        cluster.restart(partitions + 1)
        assert Counter(kafka.write_to_each(cluster, topics, kafka.batch(b"last", int(time.time() * 1_000)))) == written

    megabytes = steps * FAST_RECORDS_PER_STEP * len(FAST_RECORD) / 1e6
    load = f"{written.total() / seconds:,.0f} small records and {megabytes / seconds:.0f} MB a second"
    measurement = f"most WAL files with {partitions:,} slow partitions, against the limit"
    report(measurement, max(files), WAL_FILES_MAX, "", load)
    report("greatest age of a retained record, against retention.ms", max(ages), RETENTION_SECONDS, "s")
