"""Nodes of `highwater serve` with a bucket, and numbered records. `--short` uses it, so it needs no packages.

`highwater dev` cannot take their place: its bucket and its intervals are fixed.
"""

import json
import os
import random
import re
import shutil
import socket
import subprocess
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")
Command = Sequence[str | Path]
Section = Mapping[str, str | int]

TIMEOUT = 90
# Timeout of a command that moves a whole topic.
TRANSFER_TIMEOUT = 600
MB = 1_000_000
RECORD_BYTES = 10_000
TEXT = random.Random(0).randbytes(MB).hex().encode()
SEEDS = (1, 2, 3)
LISTENERS = ("native", "kafka", "rocketmq", "amqp", "http")
# Neither the user's clusters nor the user's cloud account may reach a node.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "HIGHWATER_"))}

FAST_INTERVALS: Section = {"recovery_interval_ms": 500, "delete_delay_ms": 5_000}
# Small files and caches, so that evicted records are neither on the disks nor in memory.
SMALL_LOG: Section = {"wal_file_bytes": 4 << 20, "cache_bytes": 4 << 20, "tail_bytes": 4 << 20}

# Below the ephemeral range, where an outgoing connection could take the port of a stopped server.
PORTS = iter(random.sample(range(20_000, 32_000), 12_000))


def free_port() -> int:
    for port in PORTS:
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
            except OSError:
                continue
        return port
    raise AssertionError("no port is free")


def wait_until(condition: str, poll: Callable[[], T], timeout: float = TIMEOUT) -> T:
    """Like that of `cluster`, which imports confluent-kafka. A failed assertion in `poll` means "not yet"."""
    deadline, last = time.monotonic() + timeout, ""
    while time.monotonic() < deadline:
        try:
            if found := poll():
                return found
        except (AssertionError, OSError) as error:
            last = f" ({error})"
        time.sleep(0.2)
    raise AssertionError(f"timed out after {timeout} s waiting for {condition}{last}")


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
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=errors, env=ENVIRONMENT, bufsize=MB) as process,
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
            process.kill()
    found = found if is_ordered else sorted(found)
    assert found == list(numbers), f"{len(found)} records, {found[:1]} to {found[-1:]}; expected {numbers}"


class Nodes:
    """A cluster of three seeds. Leaving its `with` block kills the nodes and deletes their data, but not their logs."""

    def __init__(self, binary: Path, directory: Path, archive: Section, log: Section = SMALL_LOG) -> None:
        self.binary, self.directory = binary, directory
        self.sections: dict[str, Section] = {"archive": archive, "log": log, "retention": {"check_ms": 500}}
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.ports: dict[tuple[int, str], int] = {}
        directory.mkdir(parents=True, exist_ok=True)
        for arguments in (["ca"], ["node", *(f"--node={node}" for node in (*SEEDS, 4))]):
            command: Command = [binary, "cert", *arguments, "--out", directory / "certs"]
            subprocess.run(command, env=ENVIRONMENT, capture_output=True, check=True)

    def __enter__(self) -> "Nodes":
        return self

    def __exit__(self, *_: object) -> None:
        self.destroy()

    def address(self, node: int, kind: str) -> str:
        if (node, kind) not in self.ports:
            self.ports[node, kind] = free_port()
        return f"127.0.0.1:{self.ports[node, kind]}"

    def addresses(self, kind: str) -> str:
        return ",".join(self.address(node, kind) for node in SEEDS)

    def write_config(self, node: int) -> Path:
        def table(header: str, keys: Section) -> str:
            return f"{header}\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items())

        text = ""
        for seed in SEEDS:
            addresses = {kind: self.address(seed, kind) for kind in ("peer", "control")}
            text += table("[[cluster.seeds]]", {"id": seed, **addresses})
        binds = {f"{kind}_bind": self.address(node, kind) for kind in ("peer", "control")}
        text += table("[node]", {"id": node, "data_dir": f"data/{node}", **binds})
        files = {"ca": "ca.pem", "certificate": f"node-{node}.pem", "key": f"node-{node}.key"}
        text += table("[tls]", {key: f"certs/{file}" for key, file in files.items()})
        text += "".join(table("[[listener]]", {"kind": kind, "bind": self.address(node, kind)}) for kind in LISTENERS)
        text += "".join(table(f"[{name}]", keys) for name, keys in self.sections.items())

        path = self.directory / f"node-{node}.toml"
        path.write_text(text)
        return path

    def start(self, nodes: Sequence[int] = SEEDS) -> None:
        for node in nodes:
            command: Command = [self.binary, "serve", "--config", self.write_config(node)]
            with (self.directory / f"node-{node}.log").open("a") as log:
                process = subprocess.Popen(command, cwd=self.directory, env=ENVIRONMENT, stdout=log, stderr=log)
            self.processes[node] = process

        def exited() -> list[int]:
            return [node for node, process in self.processes.items() if process.poll() is not None]

        def is_healthy() -> bool:
            return sum(node["alive"] for node in self.json("cluster", "status")["nodes"]) == len(self.processes)

        wait_until("a healthy cluster", lambda: exited() or is_healthy())
        assert not exited(), (self.directory / f"node-{exited()[0]}.log").read_text()[-1_000:]

    def kill(self) -> None:
        for process in self.processes.values():
            process.kill()
        while self.processes:
            self.processes.popitem()[1].wait()

    def destroy(self) -> None:
        self.kill()
        shutil.rmtree(self.directory / "data", ignore_errors=True)

    def command(self, *args: str | Path) -> Command:
        url = f"highwater://{self.addresses('native')}?ca={self.directory}/certs/ca.pem"
        return [self.binary, "--cluster", url, *args]

    def attempt(self, *args: str | Path, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self.command(*args), input=stdin, env=ENVIRONMENT, capture_output=True, text=True, timeout=TRANSFER_TIMEOUT
        )

    def run(self, *args: str | Path, stdin: str = "") -> str:
        process = self.attempt(*args, stdin=stdin)
        assert process.returncode == 0, f"{args}: {process.stdout[-1_000:]}{process.stderr[-1_000:]}"
        return process.stdout

    def json(self, *args: str | Path) -> Any:
        return json.loads(self.run("-o", "json", *args))

    def produce(self, topic: str, numbers: range) -> None:
        command, pipe = self.command("produce", topic), subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, env=ENVIRONMENT, bufsize=MB) as process:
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

        wait_until(f"the eviction of {topic} up to offset {offset}", is_evicted)

    def disk_bytes(self, node: int) -> int:
        du = subprocess.run(["du", "-sk", self.directory / f"data/{node}"], capture_output=True, text=True)
        return int(du.stdout.split()[0]) * 1_024

    def metric(self, name: str, *labels: str) -> list[float]:
        """Returns, for each node, the sum of the series of `highwater_archive_NAME` that have these labels."""

        def of(node: int) -> float:
            direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with direct.open(f"http://{self.address(node, 'http')}/metrics", timeout=TIMEOUT) as response:
                series = re.findall(rf"^highwater_archive_{name}(\{{.*\}})? (\S+)$", response.read().decode(), re.M)
            return sum(float(value) for found, value in series if all(label in found for label in labels))

        return [of(node) for node in self.processes]

    def restore_after_losing_all_disks(self) -> Any:
        """Waits until recent changes are in the bucket, and replaces the nodes. Returns the restore's report."""
        time.sleep(2 * int(self.sections["archive"]["recovery_interval_ms"]) / 1_000 + 2)
        (original,) = (it["id"] for it in self.json("archive", "list") if it["is_this_cluster"])
        self.destroy()
        self.start()
        assert self.json("topic", "list") == []
        assert original in [it["id"] for it in self.json("archive", "list") if not it["is_this_cluster"]]
        return self.json("archive", "restore", original) | {"original": original}
