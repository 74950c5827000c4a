"""Prints what tiering costs. Each ratio compares measurements of the same run, and no time is asserted."""

import os
import shutil
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import mean, median
from subprocess import DEVNULL, PIPE

import pytest
from confluent_kafka import KafkaError, Producer

from harness import TIMEOUT
from harness.programs import Process
from harness.seaweed import Seaweed, connect, delaying_proxy, request
from interop.archive.nodes import MB, TRANSFER_TIMEOUT, Nodes, Section, record, records_in, tiered

pytestmark = pytest.mark.bench

ROUNDS = 3
DELAY_SECONDS = 0.03
READERS = 20
OBJECT_AGE_MINUTES = 360
MIB = 1 << 20


def report(case: str, measured: str, target: str) -> None:
    print(f"{case:<50}{measured:<56}{target}".rstrip())


def object_size(scale: float) -> dict[str, int]:
    """Returns the default at full scale."""
    return {"object_bytes": max(MIB, int(32 * MIB * min(1, scale)))}


def write_history(scale: float, nodes: Nodes, topic: str, megabytes: float, local: float, *options: str) -> None:
    nodes.run("topic", "create", topic, *tiered(local), *options)
    nodes.produce(topic, range(records_in(megabytes)))
    nodes.wait_for_eviction(topic, records_in(megabytes - local - 2 * object_size(scale)["object_bytes"] / MB))
    os.sync()


def test_producing(tmp_path: Path, scale: float) -> None:
    megabytes, lines = 1_000 * scale, tmp_path / "lines"
    archive: Section = {"url": "bucket", **object_size(scale)}
    rates: dict[bool, list[float]] = {False: [], True: []}
    shares, sustained = [], []
    with Nodes(archive, log={}) as nodes:
        with lines.open("wb") as file:
            file.writelines(record(number) + b"\n" for number in range(records_in(megabytes)))

        # The first run only warms up.
        for run, is_tiered in enumerate([False] + [True, False] * ROUNDS):
            topic = f"run-{run}"
            nodes.run("topic", "create", topic, *(tiered(megabytes / 5) if is_tiered else []))
            os.sync()
            started = time.monotonic()
            nodes.run("produce", topic, "--file", lines, timeout=TRANSFER_TIMEOUT)
            rate = megabytes / (time.monotonic() - started)
            rates[is_tiered] += [rate] if run else []
            remark = "without tiering" if run else "to warm up"
            if is_tiered:
                shares.append(nodes.storage(topic)["archived_bytes"] / MB / megabytes)
                nodes.wait_for_uploads(topic, megabytes * MB - object_size(scale)["object_bytes"])
                sustained.append(megabytes / (time.monotonic() - started))
                remark = f"with tiering; {shares[-1]:.0%} archived at the end, {sustained[-1]:.0f} MB/s with the rest"
            print(f"        {rate:.0f} MB/s {remark}", flush=True)
            nodes.run("topic", "delete", topic, "--purge")
    lines.unlink()
    shutil.rmtree(nodes.directory / "bucket")

    plain, with_tiering = median(rates[False]), median(rates[True])
    measured = f"{with_tiering / plain:.0%}: {with_tiering:.0f} of {plain:.0f} MB/s, {median(shares):.0%} archived"
    report("producing with tiering on", measured, "at least 85%")
    report("  until the uploads have caught up", f"{median(sustained) / plain:.0%}", "")


@contextmanager
def distant_history(s3: Seaweed, scale: float) -> Iterator[tuple[int, Nodes, int]]:
    """Yields the proxy's port, nodes with empty caches, and the number of evicted records of `history`."""
    with delaying_proxy(s3.port, DELAY_SECONDS) as port:
        with Nodes({**s3.section(port), **object_size(scale)}, log={}) as nodes:
            write_history(scale, nodes, "history", 1_000 * scale, 20 * scale)
            nodes.kill()
            nodes.start()
            yield port, nodes, nodes.storage("history")["partitions"][0]["local_start"]


def download(port: int, objects: dict[str, int]) -> float:
    """Returns the rate of eight parallel downloads of 1 MiB ranges, in MB/s."""
    spans = [(name, f"{start}-{start + MIB - 1}") for name, size in objects.items() for start in range(0, size, MIB)]

    def download_share(index: int) -> int:
        with closing(connect(port)) as connection:
            return sum(len(request(connection, "GET", name, span=span)) for name, span in spans[index::8])

    started = time.monotonic()
    with ThreadPoolExecutor(8) as pool:
        return sum(pool.map(download_share, range(8))) / MB / (time.monotonic() - started)


def test_one_reader(s3: Seaweed, scale: float) -> None:
    with distant_history(s3, scale) as (port, nodes, count):
        parallel = download(port, s3.objects("/topics/"))
        started = time.monotonic()
        command = nodes.command("consume", "history", "--from", "earliest", "--count", str(count))
        with Process(command, stdout=DEVNULL, stderr=PIPE) as reader:
            _, errors = reader.communicate(timeout=3 * TIMEOUT)
        assert reader.returncode == 0, errors
        rate = count / records_in(1) / (time.monotonic() - started)
        # The better baseline counts: the first may have warmed the server's caches.
        parallel = max(parallel, download(port, s3.objects("/topics/")))
    measured = f"{rate / parallel:.0%}: {rate:.0f} MB/s, eight downloads {parallel:.0f} MB/s"
    report("one reader, 30 ms per request", measured, "at least 50%")


@contextmanager
def readers(nodes: Nodes, topic: str, total: int, count: int) -> Iterator[None]:
    """Keeps readers going at different offsets, so that they share no downloads."""
    stopped = threading.Event()

    def read(start: int) -> None:
        while not stopped.is_set():
            command = nodes.command("consume", topic, "--from", str(start), "--count", str(count - start))
            with Process(command, stdout=DEVNULL, stderr=PIPE) as process:
                while process.poll() is None and not stopped.wait(0.2):
                    pass
                assert not process.poll(), f"a reader has failed: {process.communicate()[1]!r}"
            start = 0

    with ThreadPoolExecutor(total) as pool:
        futures = [pool.submit(read, count * index // total) for index in range(total)]
        try:
            yield
        finally:
            stopped.set()
        for future in futures:
            future.result()


def test_many_readers(s3: Seaweed, scale: float) -> None:
    def measure(nodes: Nodes) -> tuple[float, list[float]]:
        """Returns a producer's p99, and the peak memory of each node in MB."""
        seconds = str(max(2, round(15 * scale)))
        options = ("--partitions", "3", "--inflight", "1", "--warm", "2", "--seconds", seconds)
        command = ("bench", "produce", *options, "--probe-dir", nodes.directory)
        p99_ms = nodes.json(*command, timeout=TRANSFER_TIMEOUT)["p99_ms"]
        statuses = [Path(f"/proc/{process.pid}/status").read_text() for process in nodes.processes.values()]
        return p99_ms, [int(status.split("VmHWM:")[1].split()[0]) * 1_024 / MB for status in statuses]

    with distant_history(s3, scale) as (_, nodes, count):
        alone, memory_alone = measure(nodes)
        total, started = max(2, round(READERS * min(1, scale))), time.monotonic()
        with readers(nodes, "history", total, count):
            beside, memory_beside = measure(nodes)
            rate = sum(nodes.archive_metric("downloaded_bytes_total")) / MB / (time.monotonic() - started)

        # Any readers compete with the nodes for the cores, so the baseline has as many.
        nodes.run("topic", "create", "local")
        nodes.produce("local", range(count))
        os.sync()
        with readers(nodes, "local", total, count):
            beside_local, _ = measure(nodes)
    measured = f"{beside:.1f} ms; {rate:.0f} MB/s downloaded"
    report(f"producer's p99 beside {total} archive readers", measured, "")
    measured = f"{beside / beside_local:.1f} times {beside_local:.1f} ms; {alone:.1f} ms without readers"
    report("  against readers of local records", measured, "at most 2 times")
    growth = max(after - before for before, after in zip(memory_alone, memory_beside, strict=True))
    report("  more memory per node", f"{growth:.0f} MB", "at most 256 MB")


def test_new_replica(s3: Seaweed, scale: float) -> None:
    seconds: dict[str, list[float]] = {"short": [], "long": []}
    with Nodes({**s3.section(), **object_size(scale)}, log={}) as nodes:
        for topic, megabytes in (("short", 200), ("long", 2_000)):
            write_history(scale, nodes, topic, megabytes * scale, 100 * scale, "--replication-factor=1")
        for topic in [*seconds] * ROUNDS:
            local, started = nodes.storage(topic)["local_bytes"], time.monotonic()
            change = ("--replication-factor=2", "--throttle=unlimited")
            nodes.run("topic", "alter", topic, *change, timeout=TRANSFER_TIMEOUT)
            seconds[topic].append(time.monotonic() - started)
            print(f"        {seconds[topic][-1]:.2f} s for the {topic} history, {local / MB:.0f} MB local", flush=True)
            nodes.run("topic", "alter", topic, "--replication-factor=1")
    short, long = map(median, seconds.values())
    measured = f"{long / short:.2f} times: {long:.2f} and {short:.2f} s"
    report("new replica, ten times the history", measured, "at most 1.5 times")


def test_slow_partitions(s3: Seaweed, scale: float) -> None:
    """Writes a record a minute to each partition, with the default intervals."""
    per_topic, seconds = max(1, int(1_000 * scale)), 180 * scale
    partitions = [(f"slow-{topic}", partition) for partition in range(per_topic) for topic in range(10)]
    errors: list[KafkaError | None] = []
    with Nodes(s3.section(), log={}) as nodes:
        for topic, _ in partitions[:10]:
            nodes.run("topic", "create", topic, "--partitions", str(per_topic), *tiered(100), timeout=TRANSFER_TIMEOUT)
        kafka = nodes.kafka()
        for topic, _ in partitions[:10]:
            kafka.partitions(topic)

        producer = Producer(kafka.config | {"linger.ms": 200, "on_delivery": lambda error, _: errors.append(error)})
        before, started = nodes.archive_metric("requests_total", 'operation="put"'), time.monotonic()
        for number in range(int(len(partitions) * seconds / 60)):
            time.sleep(max(0, started + number * 60 / len(partitions) - time.monotonic()))
            topic, partition = partitions[number % len(partitions)]
            producer.produce(topic, record(number)[:100], partition=partition)
            producer.poll(0)
        after, minutes = nodes.archive_metric("requests_total", 'operation="put"'), (time.monotonic() - started) / 60
        timestamps = nodes.archive_metric("manifest_timestamp_seconds")
        ages = [f"{time.time() - it:.0f} s" if it else "none" for it in timestamps]
        print(f"        PUTs {before} to {after}; age of the last manifests: {', '.join(ages)}", flush=True)
        assert producer.flush(TIMEOUT) == 0 and not any(errors), f"not acknowledged: {set(map(str, errors))}"

    measured = (mean(after) - mean(before)) / minutes
    uploads = len(partitions) / len(nodes.seeds) / OBJECT_AGE_MINUTES
    name = f"{len(partitions):,} slow partitions: PUTs a minute and node"
    report(name, f"{measured + uploads:.1f}", "at most 20")
    report(f"  measured over {minutes * 60:.0f} s", f"{measured:.1f}", "")
    report("  six-hourly uploads, calculated", f"{uploads:.1f}", "")
