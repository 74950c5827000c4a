"""Prints what tiering costs. Each ratio compares measurements of the same run, and no time is asserted."""

import os
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import mean, median
from subprocess import DEVNULL, PIPE

from brokers import Broker
from confluent_kafka import KafkaError, Producer
from harness import Setup
from nodes import ENVIRONMENT, MB, SEEDS, TIMEOUT, Nodes, Section, record, records_in, tiered, wait_until
from seaweed import Seaweed, connect, delaying_proxy, request
from story import story

ROUNDS = 3
DELAY_SECONDS = 0.03
READERS = 20
OBJECT_AGE_MINUTES = 360
MIB = 1 << 20


def object_size(setup: Setup) -> dict[str, int]:
    """Returns the default at full scale."""
    return {"object_bytes": max(MIB, int(32 * MIB * min(1, setup.scale)))}


def write_history(setup: Setup, nodes: Nodes, topic: str, megabytes: float, local: float, *options: str) -> None:
    nodes.run("topic", "create", topic, *tiered(local), *options)
    nodes.produce(topic, range(records_in(megabytes)))
    nodes.wait_for_eviction(topic, records_in(megabytes - local - 2 * object_size(setup)["object_bytes"] / MB))
    os.sync()


def producing(setup: Setup) -> None:
    megabytes, lines = 1_000 * setup.scale, setup.directory / "lines"
    archive: Section = {"url": "bucket", **object_size(setup)}
    rates: dict[bool, list[float]] = {False: [], True: []}
    shares, sustained = [], []
    with setup.nodes(archive, log={}) as nodes:
        with lines.open("wb") as file:
            file.writelines(record(number) + b"\n" for number in range(records_in(megabytes)))

        # The first run only warms up.
        for run, is_tiered in enumerate([False] + [True, False] * ROUNDS):
            topic = f"run-{run}"
            nodes.run("topic", "create", topic, *(tiered(megabytes / 5) if is_tiered else []))
            os.sync()
            started = time.monotonic()
            nodes.run("produce", topic, "--file", lines)
            rate = megabytes / (time.monotonic() - started)
            rates[is_tiered] += [rate] if run else []
            remark = "without tiering" if run else "to warm up"
            if is_tiered:
                shares.append(nodes.storage(topic)["archived_bytes"] / MB / megabytes)
                wait_for_uploads(nodes, topic, megabytes * MB - object_size(setup)["object_bytes"])
                sustained.append(megabytes / (time.monotonic() - started))
                remark = f"with tiering; {shares[-1]:.0%} archived at the end, {sustained[-1]:.0f} MB/s with the rest"
            print(f"        {rate:.0f} MB/s {remark}", flush=True)
            nodes.run("topic", "delete", topic)
    lines.unlink()
    shutil.rmtree(setup.directory / "bucket")

    plain, with_tiering = median(rates[False]), median(rates[True])
    measured = f"{with_tiering / plain:.0%}: {with_tiering:.0f} of {plain:.0f} MB/s, {median(shares):.0%} archived"
    setup.rows.append(("producing with tiering on", measured, "at least 85%"))
    setup.rows.append(("  until the uploads have caught up", f"{median(sustained) / plain:.0%}", ""))


def wait_for_uploads(nodes: Nodes, topic: str, size: float) -> None:
    wait_until("the uploads to catch up", lambda: nodes.storage(topic)["archived_bytes"] >= size)


@contextmanager
def distant_history(setup: Setup) -> Iterator[tuple[Seaweed, int, Nodes, int]]:
    """Yields the server, its proxy's port, nodes with empty caches, and the number of evicted records of `history`."""
    with setup.seaweed() as s3, delaying_proxy(s3.port, DELAY_SECONDS) as port:
        with setup.nodes({**s3.section(port), **object_size(setup)}, log={}) as nodes:
            write_history(setup, nodes, "history", 1_000 * setup.scale, 20 * setup.scale)
            nodes.kill()
            nodes.start()
            yield s3, port, nodes, nodes.storage("history")["partitions"][0]["local_start"]


def download(port: int, objects: dict[str, int]) -> float:
    """Returns the rate of eight parallel downloads of 1 MiB ranges, in MB/s."""
    spans = [(name, f"{start}-{start + MIB - 1}") for name, size in objects.items() for start in range(0, size, MIB)]

    def download_share(index: int) -> int:
        with closing(connect(port)) as connection:
            return sum(len(request(connection, "GET", name, span=span)) for name, span in spans[index::8])

    started = time.monotonic()
    with ThreadPoolExecutor(8) as pool:
        return sum(pool.map(download_share, range(8))) / MB / (time.monotonic() - started)


def one_reader(setup: Setup) -> None:
    with distant_history(setup) as (s3, port, nodes, count):
        parallel = download(port, s3.objects("/topics/"))
        started = time.monotonic()
        command = nodes.command("consume", "history", "--from", "earliest", "--count", str(count))
        reader = subprocess.run(command, env=ENVIRONMENT, stdout=DEVNULL, stderr=PIPE, timeout=3 * TIMEOUT)
        assert reader.returncode == 0, reader.stderr
        rate = count / records_in(1) / (time.monotonic() - started)
        # The better baseline counts: the first may have warmed the server's caches.
        parallel = max(parallel, download(port, s3.objects("/topics/")))
    measured = f"{rate / parallel:.0%}: {rate:.0f} MB/s, eight downloads {parallel:.0f} MB/s"
    setup.rows.append(("one reader, 30 ms per request", measured, "at least 50%"))


@contextmanager
def readers(nodes: Nodes, total: int, count: int) -> Iterator[None]:
    """Keeps readers going at different offsets, so that they share no downloads."""
    stopped = threading.Event()

    def read(start: int) -> None:
        while not stopped.is_set():
            command = nodes.command("consume", "history", "--from", str(start), "--count", str(count - start))
            with subprocess.Popen(command, env=ENVIRONMENT, stdout=DEVNULL, stderr=PIPE) as process:
                while process.poll() is None and not stopped.wait(0.2):
                    pass
                if process.poll():
                    # On a busy machine, its connection can time out.
                    print(f"        restarting a reader: {process.communicate()[1][-200:]!r}", flush=True)
                    continue
                process.kill()
            start = 0

    with ThreadPoolExecutor(total) as pool:
        futures = [pool.submit(read, count * index // total) for index in range(total)]
        try:
            yield
        finally:
            stopped.set()
        for future in futures:
            future.result()


def many_readers(setup: Setup) -> None:
    def measure(nodes: Nodes) -> tuple[float, list[float]]:
        """Returns a producer's p99, and the peak memory of each node in MB."""
        seconds = str(max(2, round(15 * setup.scale)))
        options = ("--partitions", "3", "--inflight", "1", "--warm", "2", "--seconds", seconds)
        command = ("bench", "produce", *options, "--probe-dir", str(setup.directory))
        # While the readers start, its connection can time out.
        p99_ms = wait_until("a producer's run", lambda: nodes.json(*command))["p99_ms"]
        statuses = [Path(f"/proc/{process.pid}/status").read_text() for process in nodes.processes.values()]
        return p99_ms, [int(status.split("VmHWM:")[1].split()[0]) * 1_024 / MB for status in statuses]

    with distant_history(setup) as (_, _, nodes, count):
        alone, memory_alone = measure(nodes)
        total, started = max(2, round(READERS * min(1, setup.scale))), time.monotonic()
        with readers(nodes, total, count):
            beside, memory_beside = measure(nodes)
            rate = sum(nodes.metric("downloaded_bytes_total")) / MB / (time.monotonic() - started)
    measured = f"{beside / alone:.1f} times: {beside:.1f} and {alone:.1f} ms; {rate:.0f} MB/s downloaded"
    setup.rows.append((f"producer's p99 beside {total} readers", measured, "at most 2 times"))
    growth = max(after - before for before, after in zip(memory_alone, memory_beside, strict=True))
    setup.rows.append(("  more memory per node", f"{growth:.0f} MB", "at most 256 MB"))


def new_replica(setup: Setup) -> None:
    seconds: dict[str, list[float]] = {"short": [], "long": []}
    with setup.seaweed() as s3, setup.nodes({**s3.section(), **object_size(setup)}, log={}) as nodes:
        for topic, megabytes in (("short", 200), ("long", 2_000)):
            write_history(setup, nodes, topic, megabytes * setup.scale, 100 * setup.scale, "--replication-factor=1")
        for topic in [*seconds] * ROUNDS:
            local, started = nodes.storage(topic)["local_bytes"], time.monotonic()
            nodes.run("topic", "alter", topic, "--replication-factor=2", "--throttle=unlimited")
            seconds[topic].append(time.monotonic() - started)
            print(f"        {seconds[topic][-1]:.2f} s for the {topic} history, {local / MB:.0f} MB local", flush=True)
            nodes.run("topic", "alter", topic, "--replication-factor=1")
    short, long = map(median, seconds.values())
    measured = f"{long / short:.2f} times: {long:.2f} and {short:.2f} s"
    setup.rows.append(("new replica, ten times the history", measured, "at most 1.5 times"))


def slow_partitions(setup: Setup) -> None:
    """Writes a record a minute to each partition, with the default intervals."""
    per_topic, seconds = max(1, int(1_000 * setup.scale)), 180 * setup.scale
    partitions = [(f"slow-{topic}", partition) for partition in range(per_topic) for topic in range(10)]
    errors: list[KafkaError | None] = []
    with setup.seaweed() as s3, setup.nodes(s3.section(), log={}) as nodes:
        for topic, _ in partitions[:10]:
            nodes.run("topic", "create", topic, "--partitions", str(per_topic), *tiered(100))
        kafka = Broker(nodes.addresses("kafka"))
        for topic, _ in partitions[:10]:
            kafka.partitions(topic)

        producer = Producer(kafka.config | {"linger.ms": 200, "on_delivery": lambda error, _: errors.append(error)})
        before, started = nodes.metric("requests_total", 'operation="put"'), time.monotonic()
        for number in range(int(len(partitions) * seconds / 60)):
            time.sleep(max(0, started + number * 60 / len(partitions) - time.monotonic()))
            topic, partition = partitions[number % len(partitions)]
            producer.produce(topic, record(number)[:100], partition=partition)
            producer.poll(0)
        after, minutes = nodes.metric("requests_total", 'operation="put"'), (time.monotonic() - started) / 60
        ages = [f"{time.time() - it:.0f} s" if it else "none" for it in nodes.metric("manifest_timestamp_seconds")]
        print(f"        PUTs {before} to {after}; age of the last manifests: {', '.join(ages)}", flush=True)
        assert producer.flush(TIMEOUT) == 0 and not any(errors), f"not acknowledged: {set(map(str, errors))}"

    measured, uploads = (mean(after) - mean(before)) / minutes, len(partitions) / len(SEEDS) / OBJECT_AGE_MINUTES
    name = f"{len(partitions):,} slow partitions: PUTs a minute and node"
    setup.rows.append((name, f"{measured + uploads:.1f}", "at most 20"))
    setup.rows.append((f"  measured over {minutes * 60:.0f} s", f"{measured:.1f}", ""))
    setup.rows.append(("  six-hourly uploads, calculated", f"{uploads:.1f}", ""))


BENCHMARKS = [producing, one_reader, many_readers, new_replica, slow_partitions, story]
