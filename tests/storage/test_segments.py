"""The memory and the start of a node with many segments."""

import os
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from storage import kafka
from storage.cluster import Cluster, report

TOPIC = "segments"
PARTITIONS = range(100)
SEGMENT_BYTES = 4_096
# A kill discards the segments whose records are still in the WAL, which holds about 4,000.
SEGMENTS_MIN = 5_000
# Less than the records of the added segments, at any scale.
GROWTH_MEGABYTES_MAX = 32
STARTS = 3
SEEKS_BY_TIME = 50
# The caches of records are full at both sizes, and few entries remain in the WAL.
SETTINGS = f"""
    log.segment_bytes = {SEGMENT_BYTES}
    log.wal_file_bytes = 4_194_304
    log.cache_bytes = 4_194_304
    log.tail_bytes = 4_194_304
"""


class Store:
    """A topic in which each record fills a segment, and is a millisecond newer than the one before."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.first_timestamp_ms = int(time.time() * 1_000)
        self.end_offset = 0
        cluster.run("topic", "create", TOPIC, "--partitions", len(PARTITIONS))
        cluster.wait_until_healthy()

    def count_segments(self) -> int:
        directories = os.walk(self.cluster.data_directory(1) / "groups")
        return sum(name.endswith(".seg") for _, _, names in directories for name in names)

    def grow_to(self, segments: int) -> int:
        """Writes until at least this many segment files exist, and returns their number."""
        while (count := self.count_segments()) < segments:
            for _ in range(max(2, (segments - count) // len(PARTITIONS))):
                records = kafka.batch(bytes(SEGMENT_BYTES), self.first_timestamp_ms + self.end_offset)
                kafka.write_to_each(self.cluster, {TOPIC: len(PARTITIONS)}, records)
                self.end_offset += 1
            # The recycler may be a few WAL files behind.
            time.sleep(0.2)
        return count

    def seek_everywhere(self) -> None:
        """Reads from each segment, and looks up evenly spread times in each partition."""
        with kafka.Connection(self.cluster, 1) as connection:
            for offset in range(self.end_offset):
                # A connection's first responses are too small for a record of each partition.
                unread = set(PARTITIONS)
                while unread:
                    sizes = connection.fetch(TOPIC, unread, offset, SEGMENT_BYTES * 3 // 2)
                    read = {partition for partition, size in sizes.items() if size > SEGMENT_BYTES}
                    assert read, f"offset {offset} of partitions {unread}"
                    unread -= read
            for offset in range(self.end_offset - 1, 0, -max(1, self.end_offset // SEEKS_BY_TIME)):
                found = connection.list_offsets(TOPIC, PARTITIONS, self.first_timestamp_ms + offset)
                assert found == dict.fromkeys(PARTITIONS, offset)

    def measure(self, segments: int) -> tuple[int, float, float]:
        """Returns the number of segments, the seconds of a start, and the resident megabytes after the seeks."""
        self.grow_to(segments)
        seconds = median(self.cluster.restart(len(PARTITIONS)) for _ in range(STARTS))
        self.seek_everywhere()
        count, megabytes = self.count_segments(), self.cluster.resident_bytes(1) / 1e6
        print(f"{count:,} segments: started in {seconds:.2f} s, {megabytes:.0f} MB after the seeks")
        return count, seconds, megabytes


def test_seeks_find_every_segment_after_kills_within_bounded_memory(scale: float) -> None:
    with TemporaryDirectory(dir="/dev/shm") as tmpfs, Cluster(1, SETTINGS, directory=Path(tmpfs)) as cluster:
        store = Store(cluster)
        few, few_seconds, few_megabytes = store.measure(max(SEGMENTS_MIN, round(10_000 * scale)))
        many, many_seconds, many_megabytes = store.measure(max(3 * SEGMENTS_MIN, round(100_000 * scale)))

    sizes = f"{many:,} segments against {few:,}"
    difference = f"{many_megabytes - few_megabytes:+.0f} MB"
    report(f"memory after seeks, {sizes}", many_megabytes, few_megabytes, "MB", difference)
    report(f"time to start, {sizes}", many_seconds, few_seconds, "s")
    assert 0 < few < many
    assert many_megabytes - few_megabytes < GROWTH_MEGABYTES_MAX
