"""Real nodes on loopback, and what Linux and their metrics tell about them."""

import os
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import IO, Self

NATIVE, PEER, CONTROL, HTTP, KAFKA = range(5)
PORTS_PER_NODE = 10
PARTITIONS_PER_TOPIC = 1_000
POLL_SECONDS = 0.05
SETUP_TIMEOUT_SECONDS = 300
HTTP_CLIENT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Failure(Exception):
    """A case could not be measured."""


def wait_until(condition: str, poll: Callable[[], object], timeout: float = SETUP_TIMEOUT_SECONDS) -> None:
    """Polls until `poll` returns a true value. The pauses grow with the wait, so that it costs the nodes little."""
    started = time.monotonic()
    while not poll():
        waited = time.monotonic() - started
        if waited > timeout:
            raise TimeoutError(f"timed out after {timeout:.0f} s waiting for {condition}")
        time.sleep(max(POLL_SECONDS, waited / 50))


class Cluster:
    """Nodes in a temporary directory. Leaving the `with` block ends all their processes and deletes the directory."""

    def __init__(self, binary: Path, parent: Path, first_port: int, size: int, settings: str = "") -> None:
        self.binary, self.first_port, self.settings = binary, first_port, settings
        self.nodes = range(1, size + 1)
        self.check_ports()
        self.directory = Path(tempfile.mkdtemp(prefix="highwater-storage-", dir=parent))
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.clients: list[subprocess.Popen[bytes]] = []
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("HIGHWATER_")}
        self.environment = inherited | {
            "XDG_CONFIG_HOME": str(self.directory),
            "HIGHWATER_CA": "highwater-certs/ca.pem",
            "HIGHWATER_SERVER": ",".join(self.address(node, NATIVE) for node in self.nodes),
        }

    def __enter__(self) -> Self:
        try:
            self.run("cert", "ca")
            for node in self.nodes:
                self.run("cert", "node", "--node", node)
                (self.directory / f"{node}.toml").write_text(self.config(node))
            self.start(self.nodes)
            self.wait_until_healthy()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for process in [*self.clients, *self.processes.values()]:
            process.kill()
            process.wait()
        shutil.rmtree(self.directory)

    def check_ports(self) -> None:
        """Fails if a port is in use, so that no load reaches another program."""
        for port in range(self.first_port, self.port(self.nodes[-1], KAFKA) + 1):
            socket.create_server(("127.0.0.1", port)).close()
            with socket.socket(type=socket.SOCK_DGRAM) as probe:
                probe.bind(("127.0.0.1", port))

    def port(self, node: int, kind: int) -> int:
        return self.first_port + PORTS_PER_NODE * (node - 1) + kind

    def address(self, node: int, kind: int) -> str:
        return f"127.0.0.1:{self.port(node, kind)}"

    def data_directory(self, node: int) -> Path:
        return self.directory / f"data-{node}"

    def config(self, node: int) -> str:
        seeds = ", ".join(
            f'{{ id = {seed}, peer = "{self.address(seed, PEER)}", control = "{self.address(seed, CONTROL)}" }}'
            for seed in self.nodes
        )
        listeners = ", ".join(
            f'{{ kind = "{name}", bind = "{self.address(node, kind)}" }}'
            for name, kind in [("native", NATIVE), ("http", HTTP), ("kafka", KAFKA)]
        )
        return f"""
            listener = [{listeners}]
            cluster.seeds = [{seeds}]
            node.id = {node}
            node.data_dir = "{self.data_directory(node).name}"
            node.peer_bind = "{self.address(node, PEER)}"
            node.control_bind = "{self.address(node, CONTROL)}"
            tls.certificate = "highwater-certs/node-{node}.pem"
            tls.key = "highwater-certs/node-{node}.key"
            {self.settings}
        """

    def start(self, nodes: Iterable[int]) -> None:
        for node in nodes:
            with (self.directory / f"{node}.log").open("ab") as log:
                self.processes[node] = subprocess.Popen(
                    [self.binary, "serve", "--config", f"{node}.toml"],
                    cwd=self.directory,
                    env=self.environment,
                    stdout=log,
                    stderr=log,
                )

    def kill(self, nodes: Iterable[int]) -> None:
        killed = [self.processes.pop(node) for node in nodes]
        for process in killed:
            process.send_signal(signal.SIGKILL)
        for process in killed:
            process.wait()

    def spawn(self, *arguments: object, output: int = subprocess.DEVNULL) -> subprocess.Popen[bytes]:
        """Starts a client command that reads from a pipe."""
        command = [str(self.binary), *map(str, arguments)]
        process = subprocess.Popen(
            command, cwd=self.directory, env=self.environment, stdin=subprocess.PIPE, stdout=output, stderr=output
        )
        self.clients.append(process)
        return process

    def producer(self, topic: str, *options: object) -> IO[bytes]:
        """Returns a pipe whose lines are sent to a topic."""
        pipe = self.spawn("produce", topic, *options).stdin
        assert pipe is not None
        return pipe

    def run(self, *arguments: object, stdin: bytes = b"") -> str:
        """Runs a client command, which must succeed, and returns its output."""
        command = [str(self.binary), *map(str, arguments)]
        result = subprocess.run(
            command,
            cwd=self.directory,
            env=self.environment,
            input=stdin,
            capture_output=True,
            timeout=SETUP_TIMEOUT_SECONDS,
            check=False,
        )
        if result.returncode:
            raise Failure(f"`highwater {' '.join(command[1:])}` failed: {result.stderr.decode()[-1000:]}")
        return result.stdout.decode()

    def create_topics(self, prefix: str, partitions: int) -> dict[str, int]:
        """Spreads partitions over as few topics as possible, and returns the number in each."""
        firsts = range(0, partitions, PARTITIONS_PER_TOPIC)
        topics = {f"{prefix}-{first}": min(PARTITIONS_PER_TOPIC, partitions - first) for first in firsts}
        for topic, count in topics.items():
            self.run("topic", "create", topic, "--partitions", count)
        return topics

    def get(self, node: int, path: str) -> str | None:
        """Returns the body of a successful HTTP response. Fails if the node has exited."""
        if self.processes[node].poll() is not None:
            raise Failure(f"node {node} exited: {(self.directory / f'{node}.log').read_text()[-1000:]}")
        with suppress(OSError), HTTP_CLIENT.open(f"http://{self.address(node, HTTP)}{path}", timeout=10) as response:
            return bytes(response.read()).decode()
        return None

    def metrics(self, node: int, *names: str) -> list[float] | None:
        """Returns the sum of the samples of each metric, or None if the node does not respond."""
        if (text := self.get(node, "/metrics")) is None:
            return None
        patterns = [rf"^{re.escape(name)}(?:{{.*}})? (\S+)$" for name in names]
        return [sum(map(float, re.findall(pattern, text, re.MULTILINE))) for pattern in patterns]

    def is_ready(self, node: int) -> bool:
        return self.get(node, "/health/ready") is not None

    def is_healthy(self) -> bool:
        """Whether all nodes are ready, and each knows a leader and three in-sync replicas of every Raft group."""
        faults = ["partitions_leaderless", "partitions_under_replicated", "coordinators_leaderless"]
        names = [f"highwater_{fault}" for fault in faults]
        is_ready = all(map(self.is_ready, self.nodes))
        return is_ready and all(self.metrics(node, *names) == [0] * len(names) for node in self.nodes)

    def wait_until_healthy(self, timeout: float = SETUP_TIMEOUT_SECONDS) -> None:
        wait_until("a healthy cluster", self.is_healthy, timeout)

    def cpu_seconds(self) -> float:
        """Returns the CPU time that the running nodes have used."""
        ticks = 0
        for process in self.processes.values():
            fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(") ")[2].split()
            ticks += int(fields[11]) + int(fields[12])
        return ticks / os.sysconf("SC_CLK_TCK")

    def resident_bytes(self, node: int) -> int:
        return int(Path(f"/proc/{self.processes[node].pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
