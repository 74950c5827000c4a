"""The clusters of `tests/scenarios`, and expected failures."""

import shlex
import shutil
import time
from pathlib import Path
from typing import Any

import pytest

from harness.config import Config
from harness.kafka import KafkaNodes
from harness.programs import attempt, output_of, require_programs
from harness.tools import install, read_files
from harness.waiting import wait_until

TIERED = "--set remote.storage.enable=true --set local.retention.bytes=0"
# Small files and caches, so that evicted records are neither on the disks nor in memory.
SMALL_LOG = {"wal_file_bytes": 4 << 20, "cache_bytes": 4 << 20, "tail_bytes": 4 << 20}
FAST_ARCHIVE = {"object_bytes": 1 << 20, "object_age_ms": 1000, "recovery_interval_ms": 500, "delete_delay_ms": 5000}


class Unmet(AssertionError):
    """The final assertion of a scenario has failed."""


def expect(condition: object, message: object) -> None:
    if not condition:
        raise Unmet(message)


def known_fault(reason: str) -> pytest.MarkDecorator:
    """Marks a scenario whose `expect` fails. It fails the run if it passes, or if it fails anywhere else."""
    return pytest.mark.xfail(strict=True, raises=Unmet, reason=reason)


def records(count: int, size: int = 20, label: str = "record") -> str:
    """Returns numbered lines of `size` bytes."""
    return "".join(f"{label}-{number}:".ljust(size - 1, "x") + "\n" for number in range(count))


class Site(KafkaNodes):
    """A cluster with small files and short intervals, whose disks can be slowed down.

    Sites that share the directory `secrets` can mirror each other, by their `url`.
    """

    def __init__(
        self, nodes: int = 3, config: Config = "", *, secrets: Path, bucket: Path | None = None, **keys: Any
    ) -> None:
        super().__init__(nodes, {"log": SMALL_LOG, "retention": {"check_ms": 500}}, **keys)
        self.secrets = secrets
        archive = {"archive": {"url": bucket, **FAST_ARCHIVE}} if bucket else {}
        self.initial_configs += [{"node": {"secrets_dir": secrets}}, archive, config]

    def start(self, *nodes: int, **how: Any) -> None:
        require_programs("cc")
        source = read_files(Path(__file__).parent, "slow_disk.c")
        library = install("slow-disk", source, "cc -Wall -Werror -shared -fPIC -o slow.so slow_disk.c") / "slow.so"
        for node in nodes or self.nodes:
            self.node_env[node].setdefault("LD_PRELOAD", str(library))
            self.node_env[node]["SLOW_DISK"] = f"{self.directory}/disk-{node}"
        super().start(*nodes, **how)

    def slow_disks(self, *nodes: int, sync_ms: float = 0, megabytes_per_second: float = 0) -> None:
        """Applies from the next sync on. Zero means no delay, and no limit."""
        for node in nodes or self.nodes:
            new = self.directory / "disk"
            new.write_text(f"{sync_ms * 1e3:.0f} {megabytes_per_second * 1e6:.0f}")
            new.replace(self.directory / f"disk-{node}")

    def restart_with_clock(self, node: int, offset: str) -> None:
        """Shifts a node's wall clock by an offset such as `+2h`. Its disk can no longer be slowed down."""
        require_programs("faketime")
        library = output_of(attempt(["faketime", "-m", "-f", offset, "printenv", "LD_PRELOAD"])).strip()
        self.stop(node)
        self.node_env[node] |= {"LD_PRELOAD": library, "FAKETIME": offset, "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        self.start(node)
        self.wait_until_healthy()

    def cli(self, line: str, stdin: str = "") -> str:
        """Like `run`, with the arguments as they are typed."""
        return self.run(*shlex.split(line), stdin=stdin)

    def succeeds(self, line: str) -> bool:
        result = self.attempt(*shlex.split(line))
        assert "try '--help'" not in result.stderr, result.stderr
        return result.returncode == 0

    @property
    def url(self) -> str:
        ca = self.secrets / f"{self.directory.name}.pem"
        if not ca.exists():
            shutil.copy(self.ca, ca)
        return f"highwater://{','.join(self.addresses())}?ca={ca.name}"

    def wait_until_holds(self, topic: str, count: int) -> None:
        wait_until(f"{count} records in {topic}", lambda: len(self.read(topic)) == count, retry=(AssertionError,))

    def wait_until_evicted(self, topic: str, count: int) -> None:
        """Waits until this many records are only in the bucket."""

        def evicted() -> int:
            archive = self.json("topic", "describe", topic).get("archive") or {"partitions": []}
            return sum(partition["local_start"] or 0 for partition in archive["partitions"])

        wait_until(f"the eviction of {topic}", lambda: evicted() >= count)

    def wait_until_restorable(self) -> str:
        """Waits until a restore would get all records so far, and returns the cluster's id in the bucket."""
        now = time.time()
        is_recent = lambda node: self.metric(node, "archive_manifest_timestamp_seconds") > now
        wait_until("a new manifest of each node", lambda: all(map(is_recent, self.running())))
        return next(str(entry["id"]) for entry in self.json("archive", "list") if entry["is_this_cluster"])
