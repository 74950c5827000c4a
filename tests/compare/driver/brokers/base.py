"""What all brokers share: their processes, and the Go load."""
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import machine
from clients import require_programs
from java import compile_java
from plan import READ_MEGABYTES, Case, Kind, Subject
from results import Sample

SOURCES = Path(__file__).parents[2]
NODES = (0, 1, 2)
TIMEOUT_SECONDS = 180
# For the failure detectors of brokers that are paused during the turns of others.
DAY_MS = 86_400_000

Command = Sequence[str | Path]


class Failure(Exception):
    """A broker or a measurement failed, and the run continues without it."""


@dataclass(frozen=True)
class Setup:
    work: Path
    # The time of one sync of the disk.
    sync_seconds: float


def execute(command: Command, env: dict[str, str] | None = None, cwd: Path | None = None, timeout: float | None = None) -> str:
    """Runs a program, and returns its output."""
    program = Path(command[0]).name
    try:
        process = subprocess.run(command, env=os.environ | (env or {}), cwd=cwd, timeout=timeout, capture_output=True, text=True)
    except subprocess.TimeoutExpired:
        raise Failure(f"{program} timed out after {timeout} s") from None
    if process.returncode != 0:
        raise Failure(f"{program}: {(process.stderr or process.stdout)[-300:]}")
    return process.stdout


def find(pattern: str, text: str) -> str:
    if found := re.search(pattern, text):
        return found[1]
    raise Failure(f"no match for {pattern}")


def to_sample(subject: Subject, case: Case, output: str, options: str = "") -> Sample:
    """Parses the output of `highwater bench` or of the Go load."""
    figures: dict[str, Any] = json.loads(output)
    value = figures["second_read_mb_per_s" if case.kind is Kind.READ else "acks_per_s"]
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
        self.home = setup.work / name
        self.data = self.home / "data"
        self.home.mkdir(exist_ok=True)
        self.port = machine.reserve_ports()
        self.processes: dict[Path, subprocess.Popen[bytes]] = {}

    @abstractmethod
    def install(self) -> str:
        """Returns the version."""

    @abstractmethod
    def launch(self) -> None:
        """Starts the nodes in an empty `data` directory, and waits until each is ready."""

    @property
    def servers(self) -> list[str]:
        return [f"127.0.0.1:{self.port + node}" for node in NODES]

    def spawn(self, name: str, command: Command, env: dict[str, str] | None = None) -> None:
        log = self.home / f"{name}.log"
        with log.open("w") as output:
            self.processes[log] = subprocess.Popen(command, cwd=self.data, env=os.environ | (env or {}), stdout=output, stderr=output)

    def wait_until(self, what: str, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            for log, process in self.processes.items():
                if process.poll() is not None:
                    raise Failure(f"a process exited with code {process.returncode}; see {log}")
            if time.monotonic() > deadline:
                raise Failure(f"timed out waiting for {what}; see the logs in {self.home}")
            time.sleep(0.1)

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
            process.wait()
        self.processes.clear()
        shutil.rmtree(self.data, ignore_errors=True)

    def wait_until_writable(self) -> None:
        def accepts_a_record() -> bool:
            try:
                return bool(self.load(["-duration=1ms"]))
            except Failure as error:
                (self.home / "probe.log").write_text(str(error))
                return False

        self.wait_until("the first acknowledgement", accepts_a_record)

    def idle_megabytes(self) -> float:
        """Returns the resident memory of the largest process."""
        return max(map(machine.resident_megabytes, self.pids()), default=0)

    def client_options(self, subject: Subject, case: Case) -> list[str]:
        """Returns the alternatives that are worth trying."""
        return [""]

    def load(self, arguments: list[str]) -> str:
        return execute([self.setup.work / "load", f"-protocol={self.protocol}", f"-servers={','.join(self.servers)}", *arguments])

    def measure(self, subject: Subject, case: Case, seconds: int, options: str) -> Sample:
        arguments = [f"-partitions={case.partitions}", f"-inflight={case.inflight}", "-warm=500ms", f"-duration={seconds}s"]
        if case.kind is Kind.READ:
            arguments = [f"-read={READ_MEGABYTES}"]
        return to_sample(subject, case, self.load(arguments + options.split()), options)


class JavaBroker(Broker):
    warm_up_share = 1.0

    def install_jars(self, artifact: str, *classes: str) -> str:
        """Returns the version of `artifact`, and that of Java."""
        require_programs("java")
        sources = {it: (SOURCES / f"java/{it}.java").read_text() for it in classes}
        self.class_path = compile_java(self.home, SOURCES / "java/pom.xml", self.name, sources)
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
