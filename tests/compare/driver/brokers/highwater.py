"""`highwater dev` with the WAL files of production. The native client is `highwater bench` of the same binary."""
import hashlib
import re
import shutil
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

from plan import LISTENER, MANY_PARTITIONS, READ_MEGABYTES, Case, Kind, Subject
from results import Sample

from .base import NODES, TIMEOUT_SECONDS, Broker, Failure, Setup, execute, to_sample
from .kafka import linger_options


def without_wal_file_size(config: str) -> str:
    """Removes the small size of WAL files that `dev` writes into a node's config, so that the default applies."""
    changed, count = re.subn(r"(?m)^wal_file_bytes = .*\n", "", config)
    if count != 1:
        raise Failure("the config of `highwater dev` does not set wal_file_bytes")
    return changed


class Highwater(Broker):
    protocol = "kafka"
    is_paused_between_turns = False

    def __init__(self, name: str, setup: Setup, binary: Path) -> None:
        super().__init__(name, setup)
        self.binary = binary

    def install(self) -> str:
        # Builds of different commits have the same version.
        digest = hashlib.sha256(self.binary.read_bytes()).hexdigest()
        return f"{execute([self.binary, '--version']).split()[1]}, binary {digest[:8]}"

    def launch(self) -> None:
        # `dev` has no option for the nodes' configs, so a first start only writes them.
        self.start_dev()
        self.interrupt_dev(TIMEOUT_SECONDS)
        for node in NODES:
            config = self.data / f"dev/node-{node + 1}.toml"
            config.write_text(without_wal_file_size(config.read_text()))
            shutil.rmtree(config.with_suffix(""))
        self.start_dev()

    def interrupt_dev(self, timeout: float) -> None:
        (process,) = self.processes.values()
        process.send_signal(signal.SIGINT)
        with suppress(subprocess.TimeoutExpired):
            process.wait(timeout)
        if process.returncode != 0:
            raise Failure(f"`highwater dev` did not stop in order; see the logs in {self.home}")

    def start_dev(self) -> None:
        ports = ["--kafka-port", str(self.port), "--port", str(self.port + 10)]
        # `dev` writes a profile for other commands, which must not reach the user's own directory.
        self.spawn("dev", [self.binary, "dev", "--data-dir", self.data / "dev", "--no-restart", *ports], {"XDG_CONFIG_HOME": str(self.data)})
        self.wait_for_output("dev", f"kafka {','.join(self.servers)}")

    def wait_until_writable(self) -> None:
        """`dev` has already waited for the cluster."""

    def client_options(self, subject: Subject, case: Case) -> list[str]:
        return linger_options(case) if subject == LISTENER else [""]

    def measure(self, subject: Subject, case: Case, seconds: int, options: str) -> Sample:
        if subject == LISTENER:
            return super().measure(subject, case, seconds, options)

        # Many partitions take longer to elect their leaders, and their acknowledgements come in bursts.
        warm_up, seconds = (3, 2 * seconds) if case == MANY_PARTITIONS else (1, seconds)
        arguments = f"produce --partitions {case.partitions} --inflight {case.inflight} --warm {warm_up} --seconds {seconds}"
        if case.kind is Kind.READ:
            arguments = f"consume --megabytes {READ_MEGABYTES}"
        command = [str(self.binary), "--cluster", str(self.data / "dev/dev.toml"), "-o", "json", "bench", *arguments.split()]
        return to_sample(subject, case, execute(command, {"XDG_CONFIG_HOME": str(self.data)}, timeout=seconds + TIMEOUT_SECONDS))
