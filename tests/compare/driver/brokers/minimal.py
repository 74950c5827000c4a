"""The minimal replicator, which is part of the Go load. It is a reference, not a broker."""
from compare.driver.commands import execute
from compare.driver.network import NODES
from compare.driver.plan import MINIMAL_TLS

from .base import Broker, find


class Minimal(Broker):
    protocol = "minimal"
    is_paused_between_turns = False

    @property
    def tls_options(self) -> list[str]:
        return [f"-certificate={self.data / 'certificate.pem'}"] if self.name == MINIMAL_TLS.broker else []

    def install(self) -> str:
        return "Go " + find(r": go(\S+)", execute(["go", "version", self.setup.work / "load"]))

    def launch(self) -> None:
        program = self.setup.work / "load"
        if self.tls_options:
            execute([program, "-create-certificate", *self.tls_options])
        # The first node is the leader, which connects to the others when it starts.
        for node in reversed(NODES):
            self.spawn(f"node{node}", node, [program, f"-node={node}", f"-servers={','.join(self.servers)}", *self.tls_options])
            self.wait_for_output(f"node{node}", "listening")

    def load(self, arguments: list[str]) -> str:
        return super().load(arguments + self.tls_options)
