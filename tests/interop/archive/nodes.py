"""Nodes with a bucket, and numbered records."""

import random
import tempfile
import threading
import time
from collections.abc import Mapping
from contextlib import closing
from subprocess import PIPE
from typing import Any

from confluent_kafka import Consumer

from harness import TIMEOUT, Cluster, attempt, wait_until
from harness.programs import Command, Process
from harness.scenario import SMALL_LOG
from interop.applications.brokers import Broker

Section = Mapping[str, str | int]

# Timeout of a command that moves a whole topic.
TRANSFER_TIMEOUT = 600
MB = 1_000_000
RECORD_BYTES = 10_000
TEXT = random.Random(0).randbytes(MB).hex().encode()
FAST_ARCHIVE: Section = {"object_bytes": 1 << 20, "recovery_interval_ms": 500, "delete_delay_ms": 5_000}


def record(number: int) -> bytes:
    start = number * 7_919 % MB
    return b"%010d" % number + TEXT[start : start + RECORD_BYTES - 10]


def records_in(megabytes: float) -> int:
    return int(megabytes * MB) // RECORD_BYTES


def tiered(local_megabytes: float) -> list[str]:
    return ["--set", "remote.storage.enable=true", "--set", f"local.retention.bytes={int(local_megabytes * MB)}"]


def assert_prints(command: Command, numbers: range, is_ordered: bool = True) -> None:
    """Checks that a program prints exactly these records, one on each line."""
    found = []
    with (
        tempfile.TemporaryFile() as errors,
        Process(command, stdout=PIPE, stderr=errors, bufsize=MB) as process,
    ):
        deadline = threading.Timer(TIMEOUT + len(numbers) / 500, process.kill)
        deadline.start()
        try:
            for line in process.stdout or ():
                found.append(int(line[:10]))
                assert line[:-1] == record(found[-1]), f"record {found[-1]} differs"
            code = process.wait()
            errors.seek(0)
            assert code == 0, f"exit code {code} after {len(found)} records: {errors.read()[-1_000:]!r}"
        finally:
            deadline.cancel()
    found = found if is_ordered else sorted(found)
    assert found == list(numbers), f"{len(found)} records, {found[:1]} to {found[-1:]}; expected {numbers}"


def kafka_consumer(kafka: Broker, **config: Any) -> closing[Consumer]:
    options = {"group.id": "driver", "enable.auto.commit": False, "fetch.queue.backoff.ms": 10}
    return closing(Consumer(kafka.config | options | {key.replace("_", "."): it for key, it in config.items()}))


class Nodes(Cluster):
    def __init__(self, archive: Section, log: Section = SMALL_LOG) -> None:
        super().__init__(config={"archive": archive, "log": log, "retention": {"check_ms": 500}})

    def start(self, *nodes: int, **how: Any) -> None:
        def are_alive() -> bool:
            return sum(node["alive"] for node in self.json("cluster", "status")["nodes"]) == len(self.processes)

        super().start(*nodes, **how)
        wait_until("a status without problems", are_alive, retry=(AssertionError,))

    def kafka(self) -> Broker:
        return Broker(",".join(self.address(node, "kafka") for node in self.seeds))

    def produce(self, topic: str, numbers: range) -> None:
        with Process(self.command("produce", topic), stdin=PIPE, stdout=PIPE, stderr=PIPE, bufsize=MB) as process:
            assert process.stdin
            process.stdin.writelines(record(number) + b"\n" for number in numbers)
            _, errors = process.communicate(timeout=TRANSFER_TIMEOUT)
            assert process.returncode == 0, errors

    def assert_holds(self, topic: str, numbers: range) -> None:
        assert_prints(self.command("consume", topic, "--from", "earliest"), numbers)

    def storage(self, topic: str) -> Any:
        found = self.json("topic", "describe", topic).get("archive")
        assert found and found["partitions"], f"`topic describe {topic}` shows no archive"
        return found

    def wait_for_eviction(self, topic: str, offset: int) -> None:
        """Waits until the first partition reads the records before `offset` from the bucket."""

        def is_evicted() -> bool:
            partition = self.storage(topic)["partitions"][0]
            assert partition["local_start"] >= offset, partition
            return True

        wait_until(f"the eviction of {topic} up to offset {offset}", is_evicted, retry=(AssertionError,))

    def wait_for_uploads(self, topic: str, size: float) -> None:
        wait_until("the uploads", lambda: self.storage(topic)["archived_bytes"] >= size, retry=(AssertionError,))

    def disk_bytes(self, node: int) -> int:
        return int(attempt(["du", "-sk", self.data_directory(node)]).stdout.split()[0]) * 1_024

    def archive_metric(self, name: str, *labels: str) -> list[float]:
        """Returns, for each node, the sum of the series of `highwater_archive_NAME` that have these labels."""
        return [self.metric(node, f"archive_{name}", *labels) for node in self.running()]

    def restore_after_losing_all_disks(self) -> Any:
        """Waits until recent changes are in the bucket, and replaces the nodes. Returns the restore's report."""
        # Positions are saved one round after they were read, so each node must complete two new rounds.
        saved = time.time()
        for _ in range(2):
            wait_until("newer manifests", lambda: min(self.archive_metric("manifest_timestamp_seconds")) > saved)
            saved = max(self.archive_metric("manifest_timestamp_seconds"))
        (original,) = (it["id"] for it in self.json("archive", "list") if it["is_this_cluster"])
        self.wipe()
        self.start(*self.seeds)
        assert self.json("topic", "list") == []
        assert original in [it["id"] for it in self.json("archive", "list") if not it["is_this_cluster"]]
        return self.json("archive", "restore", original, timeout=TRANSFER_TIMEOUT) | {"original": original}
