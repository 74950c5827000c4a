"""Real nodes of `highwater serve`, and the command line that reaches them.

The ports and files are laid out as `highwater dev` does: `certs/`, `node-N.toml`, `node-N.log`, and data in `node-N/`.
"""

import http.client
import json
import os
import re
import shutil
import signal
import subprocess
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Self

from harness.config import Config, update
from harness.options import options
from harness.ports import free_ports
from harness.programs import Command, Environment, Process, Program, attempt, output_of
from harness.waiting import TIMEOUT, wait_until

PORTS = ("native", "peer", "control", "http", "kafka", "rocketmq", "rocketmq_grpc", "amqp")
PORTS_PER_NODE = 10
LISTENERS = ("native", *PORTS[3:])
SEEDS_MAX = 3
EMPTY: Environment = {}
FAULT_METRICS = ("partitions_leaderless", "partitions_under_replicated", "coordinators_leaderless")


@dataclass(frozen=True)
class Host:
    address: str = "127.0.0.1"
    # The command that runs a program on this host, without a process in between.
    prefix: tuple[str, ...] = ()


class NodeExited(Exception):
    """A node has exited although the test has not stopped it. No wait retries this error."""


class Cluster:
    """Its `with` block starts the nodes. The end of the block kills them and deletes their data, but not their logs.

    The methods that take `*nodes` apply to all nodes if they get none.
    """

    # The clusters whose logs are shown if the current test fails.
    recent: ClassVar[list[Cluster]] = []

    def __init__(
        self,
        nodes: int = 3,
        config: Config = "",
        *,
        binary: Path | None = None,
        directory: Path | None = None,
        name: str = "dev",
        listeners: Sequence[str] = LISTENERS,
        new_host: Callable[[], Host] = Host,
    ) -> None:
        self.nodes = tuple(range(1, nodes + 1))
        self.seeds = self.nodes[:SEEDS_MAX]
        self.initial_configs, self.name, self.listeners = [config], name, listeners
        self.binary = binary or options.binary
        self.directory = directory or options.new_directory(name)
        self.directory.mkdir(parents=True, exist_ok=True)
        self.ca = self.directory / "certs/ca.pem"

        # The environment of nodes and commands. Profiles must not reach the user's own directories.
        self.env = {"XDG_CONFIG_HOME": str(self.directory), "XDG_CACHE_HOME": str(self.directory)}
        # What a node uses from its next start on, instead of `binary` and in addition to `env`.
        self.node_binary: dict[int, Path] = {}
        self.node_env: dict[int, dict[str, str]] = defaultdict(dict)

        self.hosts: dict[int, Host] = defaultdict(new_host)
        self.first_ports: dict[int, int] = defaultdict(lambda: free_ports(PORTS_PER_NODE))
        self.processes: dict[int, Process] = {}
        self.clients, self.is_closed = ExitStack(), False
        self.recent.append(self)

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Fails if a node has panicked or exited. Clients fail over, so the test need not have noticed."""
        with self.clients:
            self.is_closed = True
            self.wipe()
        panicked = [log.name for log in self.directory.glob("*.log") if b"panicked at" in log.read_bytes()]
        assert not panicked, f"see the panics in {panicked}"

    # Addresses and files

    def port(self, node: int, kind: str = "native") -> int:
        return self.first_ports[node] + PORTS.index(kind)

    def address(self, node: int, kind: str = "native") -> str:
        return f"{self.hosts[node].address}:{self.port(node, kind)}"

    def addresses(self, kind: str = "native") -> list[str]:
        return [self.address(node, kind) for node in self.nodes]

    def locator(self, *nodes: int) -> str:
        """Returns a value for `--cluster`. The running nodes come first."""
        contacts = nodes or sorted(self.nodes, key=lambda node: node not in self.processes)
        return f"highwater://{','.join(map(self.address, contacts))}?ca={self.ca}"

    def data_directory(self, node: int) -> Path:
        return self.directory / f"node-{node}"

    def log(self, node: int) -> str:
        return (self.directory / f"node-{node}.log").read_text(errors="replace")

    def config_file(self, node: int) -> Path:
        """Creates the node's certificate and config file unless the file exists, so that edits last."""
        file = self.directory / f"node-{node}.toml"
        if file.exists():
            return file

        host, certificates = self.hosts[node].address, ("--out", "certs", "--cluster-name", self.name)
        if not self.ca.exists():
            self.run("cert", "ca", *certificates)
        self.run("cert", "node", "--node", node, "--host", host, *certificates)

        def peering(member: int, suffix: str = "") -> dict[str, object]:
            return {"id": member} | {kind + suffix: self.address(member, kind) for kind in ("peer", "control")}

        admission = {"anonymous": host != Host.address}
        sections = {
            "cluster": {"name": self.name, "seeds": [peering(seed) for seed in self.seeds]},
            "node": peering(node, "_bind") | {"data_dir": f"node-{node}"},
            "tls": {"ca": "certs/ca.pem", "certificate": f"certs/node-{node}.pem", "key": f"certs/node-{node}.key"},
            "listener": [{"kind": kind, "bind": self.address(node, kind), **admission} for kind in self.listeners],
        }
        update(file, sections, *self.initial_configs)
        return file

    def configure(self, config: Config, *nodes: int) -> None:
        """Changes config files, for the next start."""
        for node in nodes or self.nodes:
            update(self.config_file(node), config)

    def add_listener(self, node: int, kind: str, **keys: object) -> str:
        """Adds a listener for the next start, and returns its address."""
        address = f"{self.hosts[node].address}:{free_ports()}"
        self.configure({"listener": [{"kind": kind, "bind": address, **keys}]}, node)
        return address

    # Processes

    def start(self, *nodes: int, wait: bool = True, args: Command = ()) -> None:
        """Starts nodes, and waits until they are ready. A new id joins the cluster."""
        self.nodes = tuple(sorted({*self.nodes, *nodes}))
        files = {node: self.config_file(node) for node in nodes or self.nodes}
        for node, file in files.items():
            assert node not in self.processes, f"node {node} is running"
            serve = [self.node_binary.get(node, self.binary), "serve", "--config", file, *args]
            self.processes[node] = self.launch([*self.hosts[node].prefix, *serve], file.stem, self.node_env[node])
        if wait:
            self.wait_until_ready(*nodes)

    def launch(self, command: Command, name: str, env: Environment) -> Process:
        with (self.directory / f"{name}.log").open("a") as log:
            # Linux shares the CPU by session, so in this one a starting JVM would starve the node.
            return Process(
                command, {**self.env, **env}, cwd=self.directory, stdout=log, stderr=log, start_new_session=True
            )

    def running(self) -> list[int]:
        return [node for node in self.nodes if self.pid(node)]

    def pid(self, node: int) -> int | None:
        process = self.processes.get(node)
        return process.pid if process and process.poll() is None else None

    def send_signal(self, number: int, *nodes: int) -> None:
        for node in nodes or self.running():
            pid = self.pid(node)
            assert pid, f"node {node} is not running"
            os.kill(pid, number)

    def pause(self, *nodes: int) -> None:
        self.send_signal(signal.SIGSTOP, *nodes)

    def resume(self, *nodes: int) -> None:
        self.send_signal(signal.SIGCONT, *nodes)

    def stop(self, *nodes: int) -> None:
        """Shuts nodes down, which must succeed."""
        self.send_signal(signal.SIGTERM, *nodes)
        for node in nodes or list(self.processes):
            with self.processes.pop(node) as process:
                assert process.wait(TIMEOUT) == 0, f"node {node} exited with {process.returncode}"

    def kill(self, *nodes: int) -> None:
        with ExitStack() as killed:
            try:
                self.check_running()
            finally:
                for node in nodes or list(self.processes):
                    killed.enter_context(self.processes.pop(node)).kill()

    def wipe(self, *nodes: int) -> None:
        """Kills nodes and deletes their data."""
        if running := self.processes.keys() & (nodes or self.nodes):
            self.kill(*running)
        for node in nodes or self.nodes:
            shutil.rmtree(self.data_directory(node), ignore_errors=True)

    # The command line

    def command(self, *args: object, via: str = "") -> list[str]:
        """`via` replaces the locator."""
        return [str(word) for word in (self.binary, "--cluster", via or self.locator(), *args)]

    def attempt(
        self, *args: object, via: str = "", env: Environment = EMPTY, stdin: str | bytes = "", timeout: float = TIMEOUT
    ) -> subprocess.CompletedProcess[str]:
        """Runs a command that may fail."""
        return attempt(self.command(*args, via=via), stdin, timeout, env={**self.env, **env}, cwd=self.directory)

    def run(self, *args: object, **how: Any) -> str:
        """Returns the output of a command that must succeed. Takes the options of `attempt`."""
        return output_of(self.attempt(*args, **how))

    def json(self, *args: object, **how: Any) -> Any:
        return json.loads(self.run("-o", "json", *args, **how))

    def spawn(self, *args: object, via: str = "", env: Environment = EMPTY) -> Program:
        """Starts a command, which ends with the cluster at the latest."""
        command, log = self.command(*args, via=via), self.directory / "client"
        return self.clients.enter_context(Program(command, log, env={**self.env, **env}, cwd=self.directory))

    # Health and metrics

    def check_running(self) -> None:
        for node, process in list(self.processes.items()):
            if process.poll() is not None:
                raise NodeExited(f"node {node} exited with {process.returncode}: {self.log(node)[-1000:]}")

    def http(self, node: int, path: str) -> tuple[int, str]:
        """Returns the status and body of the response to a GET. Raises `OSError` if there is none."""
        self.check_running()
        with closing(http.client.HTTPConnection(self.address(node, "http"), timeout=30)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def metrics(self, node: int, *names: str, labels: Sequence[str] = ()) -> list[float]:
        """Returns, for each name, the sum of the series of `highwater_NAME` whose labels contain all these texts."""
        status, text = self.http(node, "/metrics")
        if status != 200:
            raise ConnectionError(f"/metrics of node {node}: {status} {text}")

        def total(name: str) -> float:
            series = re.findall(rf"^highwater_{name}(\{{.*\}})? (\S+)$", text, re.M)
            return sum(float(value) for found, value in series if all(label in found for label in labels))

        return [total(name) for name in names]

    def metric(self, node: int, name: str, *labels: str) -> float:
        return self.metrics(node, name, labels=labels)[0]

    def is_ready(self, node: int) -> bool:
        return self.http(node, "/health/ready")[0] == 200

    def is_healthy(self) -> bool:
        """Whether each running node is ready, and knows a leader and no lagging replica of every Raft group."""
        self.check_running()
        return all(self.is_ready(node) and not any(self.metrics(node, *FAULT_METRICS)) for node in self.running())

    def wait_until_ready(self, *nodes: int) -> None:
        wait_until("ready nodes", lambda: all(map(self.is_ready, nodes or self.nodes)))

    def wait_until_healthy(self, timeout: float = TIMEOUT) -> None:
        wait_until("a healthy cluster", self.is_healthy, timeout)
