"""What all brokers share: their processes, and the Go load."""
import json
import os
import re
import shutil
import signal
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from compare.driver import machine
from compare.driver.commands import Command, Failure, execute
from compare.driver.network import LOOPBACK, NODES, Host, Network
from compare.driver.plan import MANY_PARTITIONS, READ_MEGABYTES, STEADY_RATE, Case, Kind, Subject
from compare.driver.results import Sample
from harness import free_ports, wait_until
from harness.programs import Process
from harness.tools import compile_java, maven_jars

SOURCES = Path(__file__).parents[2]
TIMEOUT_SECONDS = 180
# For the failure detectors of brokers that are paused during the turns of others.
DAY_MS = 86_400_000
VALUE_KEYS = {Kind.PRODUCE: "acks_per_s", Kind.READ: "second_read_mb_per_s", Kind.STEADY: "p99_ms"}


@dataclass(frozen=True)
class Setup:
    work: Path
    # The time of one sync of the disk.
    sync_seconds: float
    network: Network = LOOPBACK
    # Added to each sync of a node. `sync_seconds` includes it.
    sync_delay_ms: int = 0
    # Whether Highwater's measurements are lengthened until they include the recycling of its WAL.
    includes_recycling: bool = True


@dataclass(frozen=True)
class Timing:
    warm_up_seconds: float
    seconds: int


def find(pattern: str, text: str) -> str:
    if found := re.search(pattern, text):
        return found[1]
    raise Failure(f"no match for {pattern}")


def to_sample(subject: Subject, case: Case, output: str, options: str = "") -> Sample:
    """Parses the output of `highwater bench` or of the Go load."""
    figures: dict[str, Any] = json.loads(output)
    value = figures[VALUE_KEYS[case.kind]]
    client_cpu = figures.get("client_cpu_ms_per_mb" if case.kind is Kind.READ else "client_cpu_us_per_record")
    return Sample(subject.name, case.name, value, figures.get("p50_ms"), figures.get("p99_ms"), options, client_cpu)


class Broker(ABC):
    # The Go load's name for the protocol.
    protocol: str
    # Whether it is paused during the turns of others. Otherwise it is stopped, and starts anew for each turn.
    is_paused_between_turns = True
    # Its part of the warm-up time.
    warm_up_share = 0.0

    def __init__(self, name: str, setup: Setup) -> None:
        self.name, self.setup = name, setup
        self.hosts = setup.network.hosts
        self.home = setup.work / name
        self.data = self.home / "data"
        self.home.mkdir(exist_ok=True)
        self.port = free_ports(100)
        self.processes: dict[Path, Process] = {}

    @abstractmethod
    def install(self) -> str:
        """Returns the version."""

    @abstractmethod
    def launch(self) -> None:
        """Starts the nodes in an empty `data` directory, and waits until each is ready."""

    def addresses(self, port_offset: int) -> list[str]:
        """Returns an address on each node's host. The ports differ, because on loopback the hosts are the same."""
        return [f"{self.hosts[node].address}:{self.port + port_offset + node}" for node in NODES]

    @property
    def servers(self) -> list[str]:
        return self.addresses(0)

    def spawn(self, name: str, node: int, command: Command, env: dict[str, str] | None = None) -> None:
        if delay := self.setup.sync_delay_ms:
            command = [self.setup.work / "load", f"-slow-syncs={delay}ms", f"-sync-count={self.data / name}.syncs", *command]
        self.spawn_on(self.hosts[node], name, command, env)

    def spawn_on(self, host: Host, name: str, command: Command, env: dict[str, str] | None) -> Path:
        """Returns the log, which is also the key in `processes`."""
        log = self.home / f"{name}.log"
        with log.open("w") as output:
            self.processes[log] = Process([*host.prefix, *command], env, cwd=self.data, stdout=output, stderr=output)
        return log

    def check_processes(self) -> None:
        for log, process in self.processes.items():
            if process.poll() is not None:
                raise Failure(f"a process exited with code {process.returncode}; see {log}")

    def wait_until(self, what: str, condition: Callable[[], object]) -> None:
        def poll() -> object:
            self.check_processes()
            return condition()

        wait_until(f"{what}; see the logs in {self.home}", poll, TIMEOUT_SECONDS)

    def wait_for_output(self, name: str, line: str) -> None:
        self.wait_until(name, lambda: line in (self.home / f"{name}.log").read_text(errors="replace"))

    def write(self, name: str, content: str) -> Path:
        (self.data / name).write_text(content)
        return self.data / name

    def pids(self) -> list[int]:
        return machine.with_descendants([it.pid for it in self.processes.values() if it.poll() is None])

    def signal_all(self, number: signal.Signals) -> None:
        for pid in self.pids():
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def start(self) -> None:
        shutil.rmtree(self.data, ignore_errors=True)
        self.data.mkdir()
        self.launch()
        if exposed := machine.exposed_listeners(self.pids()):
            raise Failure(f"it listens on other addresses than loopback: {', '.join(exposed)}")

    def stop(self) -> None:
        # The data is deleted, so nothing needs an orderly shutdown.
        self.signal_all(signal.SIGKILL)
        for process in self.processes.values():
            process.kill()
            process.wait()
        self.processes.clear()
        shutil.rmtree(self.data, ignore_errors=True)

    def wait_until_success(self, what: str, probe: Callable[[], object]) -> None:
        def succeeds() -> bool:
            try:
                probe()
            except Failure as error:
                (self.home / "probe.log").write_text(str(error))
                return False
            return True

        self.wait_until(what, succeeds)

    def wait_until_writable(self) -> None:
        self.wait_until_success("the first acknowledgement", lambda: self.load(["-duration=1ms"]))

    def delayed_syncs(self) -> int:
        return sum(int(it.read_text() or 0) for it in self.data.glob("*.syncs"))

    def idle_megabytes(self) -> float:
        """Returns the resident memory of the largest process."""
        return max(map(machine.resident_megabytes, self.pids()), default=0)

    def client_options(self, subject: Subject, case: Case) -> list[str]:
        """Returns the alternatives that are worth trying."""
        return [""]

    def load_command(self, arguments: list[str]) -> Command:
        return [self.setup.work / "load", f"-protocol={self.protocol}", f"-servers={','.join(self.servers)}", *arguments]

    def load(self, arguments: list[str]) -> str:
        return execute(self.load_command(arguments), prefix=self.setup.network.client.prefix)

    def timing(self, subject: Subject, case: Case, seconds: int, options: str) -> Timing:
        """Returns the lengths for a round of at least `seconds`."""
        if case.kind is Kind.STEADY:
            # A p99 needs more time than a rate.
            return Timing(3, 2 * seconds)
        # Many partitions take longer to elect their leaders, and their acknowledgements come in bursts.
        return Timing(3, 2 * seconds) if case in MANY_PARTITIONS else Timing(0.5, seconds)

    def measure(self, subject: Subject, case: Case, timing: Timing, options: str) -> Sample:
        load = f"-rate={STEADY_RATE}" if case.kind is Kind.STEADY else f"-inflight={case.inflight}"
        arguments = [f"-partitions={case.partitions}", load, f"-warm={timing.warm_up_seconds}s", f"-duration={timing.seconds}s"]
        if case.kind is Kind.READ:
            arguments = [f"-read={READ_MEGABYTES}"]
        return to_sample(subject, case, self.load(arguments + options.split()), options)


class JavaBroker(Broker):
    warm_up_share = 1.0

    def install_jars(self, artifact: str, *classes: str) -> str:
        """Returns the version of `artifact`, and that of Java."""
        sources = [SOURCES / f"java/{it}.java" for it in classes]
        pom = SOURCES / "java/pom.xml"
        self.class_path = compile_java(pom, self.name, *sources) if sources else maven_jars(pom, self.name)
        version = find(rf"/{artifact}-([\d.]+)\.jar", self.class_path)
        java_version = find(r"(\d+)", execute(["java", "--version"]))
        return f"{version}, Java {java_version}"

    def java(self, *arguments: str | Path) -> Command:
        # With its own hosts file, a JVM resolves no other name and asks no name server.
        hosts = self.write("hosts", f"127.0.0.1 localhost {socket.gethostname()}\n")
        options = [f"-Djdk.net.hosts.file={hosts}", "-Djava.net.preferIPv4Stack=true", f"-Duser.home={self.data}", f"-Djava.io.tmpdir={self.data}"]
        return ["java", "-Xms2g", "-Xmx2g", "-XX:+UseG1GC", "-XX:-UsePerfData", *options, "-cp", self.class_path, *arguments]

    def write_properties(self, name: str, properties: dict[str, object]) -> Path:
        return self.write(name, "".join(f"{key}={value}\n" for key, value in properties.items()))
