"""Measures a mirror between two Highwater clusters of one node each, over a link in network namespaces."""

import json
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from commands import execute
from mirrors import Setup
from network import Host, measure_stream, namespaces
from plan import Link

LINK = Link(delay_ms=20, megabits=200)
LOAD_SOURCES = Path(__file__).parent / "../../../compare/load"
CONFIG = """cluster = {{ name = "{name}", seeds = [{{ id = 1, peer = "{host}:7421", control = "{host}:7422" }}] }}
node = {{ id = 1, data_dir = "{name}", peer_bind = "{host}:7421", control_bind = "{host}:7422", secrets_dir = "a-ca" }}
listener = [{{ kind = "native", bind = "{host}:7420", anonymous = true }}]
tls = {{ ca = "{name}-ca/ca.pem", certificate = "{name}-ca/node-1.pem", key = "{name}-ca/node-1.key" }}
"""


class Node:
    def __init__(self, binary: Path, directory: Path, name: str, host: Host) -> None:
        self.directory, self.name, self.host = directory, name, host
        self.command = [*host.prefix, str(binary)]

    def run(self, arguments: str, stdin: bytes | None = None) -> bytes:
        url = f"highwater://{self.host.address}?ca={self.name}-ca/ca.pem"
        command = [*self.command, "--cluster", url, "-o", "json", *arguments.split()]
        process = subprocess.run(command, cwd=self.directory, input=stdin, capture_output=True)
        assert process.returncode == 0, process.stdout + process.stderr
        return process.stdout

    @contextmanager
    def serving(self) -> Iterator["Node"]:
        certificates = f"--out {self.name}-ca --cluster-name {self.name}"
        self.run(f"cert ca {certificates}")
        self.run(f"cert node {certificates} --node 1 --host {self.host.address}")
        config = self.directory / f"{self.name}.toml"
        config.write_text(CONFIG.format(name=self.name, host=self.host.address))
        with config.with_suffix(".log").open("w") as log:
            process = subprocess.Popen([*self.command, "serve", "--config", config], cwd=self.directory, stderr=log)
        try:
            time.sleep(2)
            yield self
        finally:
            process.kill()
            process.wait()


def distant_cluster(setup: Setup) -> None:
    directory, binary, megabytes = setup.directory / "distant", setup.highwater.cluster.binary, setup.megabytes // 5
    directory.mkdir()
    load = directory / "load"
    execute(["go", "build", "-buildvcs=false", "-o", load, "."], cwd=LOAD_SOURCES)

    with namespaces(LINK, load) as network:
        a, b, _ = network.hosts
        with Node(binary, directory, "a", a).serving() as source, Node(binary, directory, "b", b).serving() as mirror:
            source.run("topic create distant --partitions 12")
            lines = b"".join(os.urandom(5_000).hex().encode() + b"\n" for _ in range(megabytes * 100))
            source.run("produce distant --compression none", lines)
            carried = measure_stream(a, b, load, 2, 5)["mb_per_s"]

            started = time.monotonic()
            mirror.run(f"mirror create dr --from highwater://{a.address}?ca=ca.pem --topics distant")
            while not (status := json.loads(mirror.run("mirror status"))[0])["topics"] or status["lag"] != 0:
                time.sleep(0.5)
            rate = megabytes / (time.monotonic() - started)
    print(f"{megabytes} MB over 20 ms: {rate:.1f} MB/s, {rate / carried:.0%} of one TCP stream ({carried:.1f} MB/s)")
