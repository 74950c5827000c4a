"""`highwater dev` with its defaults. The native client is `highwater bench` of the same binary."""
import hashlib
from pathlib import Path

from plan import LISTENER, MANY_PARTITIONS, READ_MEGABYTES, Case, Kind, Subject
from results import Sample

from .base import TIMEOUT_SECONDS, Broker, Setup, execute, to_sample
from .kafka import linger_options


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
