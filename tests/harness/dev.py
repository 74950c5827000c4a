"""A cluster whose nodes `highwater dev` configures and supervises."""

import re
import signal
import tomllib
from pathlib import Path

from harness.cluster import PORTS_PER_NODE, Cluster, NodeExited
from harness.ports import free_ports
from harness.programs import Command, Process
from harness.waiting import TIMEOUT, wait_until


class DevCluster(Cluster):
    """Starts and stops only as a whole. `args` are further options of `dev`."""

    def __init__(
        self, nodes: int = 3, args: Command = (), *, binary: Path | None = None, directory: Path | None = None
    ) -> None:
        super().__init__(nodes, binary=binary, directory=directory)
        first = free_ports(PORTS_PER_NODE * nodes)
        self.first_ports = {node: first + PORTS_PER_NODE * (node - 1) for node in self.nodes}
        self.args, self.cluster_file = list(args), self.directory / "dev.toml"
        self.supervisor: Process | None = None

    @property
    def banner(self) -> str:
        """What `dev` has printed since its last start."""
        return (self.directory / "dev.log").read_text()

    @property
    def console_url(self) -> str:
        return str(re.findall(r"Console: (\S+)/\n", self.banner)[0])

    def locator(self, *nodes: int) -> str:
        return super().locator(*nodes) if nodes else str(self.cluster_file)

    def config_file(self, node: int) -> Path:
        if not self.cluster_file.exists():
            DevCluster.start(self)
            self.stop()
        return self.directory / f"node-{node}.toml"

    def start(self, *nodes: int, wait: bool = True, args: Command = ()) -> None:
        assert not nodes and not self.supervisor, "`dev` starts all nodes at once"
        (self.directory / "dev.log").write_text("")
        layout = ["--data-dir", self.directory, "--port", self.port(1), "--nodes", len(self.nodes)]
        self.supervisor = self.launch([self.binary, "dev", *layout, *self.args, *args], "dev", {})

        def has_started() -> bool:
            self.check_running()
            return "Press Ctrl-C" in self.banner

        if wait:
            wait_until("`highwater dev`", has_started)

    def check_running(self) -> None:
        if self.supervisor and self.supervisor.poll() is not None:
            raise NodeExited(f"`highwater dev` exited with {self.supervisor.returncode}: {self.banner}")

    def pid(self, node: int) -> int | None:
        pid: int | None = tomllib.loads(self.cluster_file.read_text())["node"][node - 1].get("pid")
        return pid

    def stop(self, *nodes: int) -> None:
        assert not nodes, "`dev` stops all nodes at once"
        supervisor, self.supervisor = self.supervisor, None
        if supervisor:
            with supervisor:
                supervisor.send_signal(signal.SIGINT)
                supervisor.wait(TIMEOUT)
            # Tests and the demo end nodes only with SIGKILL.
            if supervisor.returncode or re.search(r"node \d+ exited \((?!signal: 9 )", self.banner):
                raise NodeExited(f"`highwater dev` exited with {supervisor.returncode}: {self.banner}")

    def kill(self, *nodes: int) -> None:
        """Kills nodes, and waits until `dev` has restarted them."""
        pids = {node: self.pid(node) for node in nodes or self.nodes}
        self.send_signal(signal.SIGKILL, *nodes)
        wait_until("a restart", lambda: all(self.pid(node) not in (None, pid) for node, pid in pids.items()))

    def wipe(self, *nodes: int) -> None:
        self.stop(*nodes)
        super().wipe()
