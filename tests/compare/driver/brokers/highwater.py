"""Three nodes of `highwater serve` with default settings. The native client is `highwater bench` of the same binary."""
import hashlib
from pathlib import Path

from compare.driver.commands import Command, Failure, execute
from compare.driver.network import NODES
from compare.driver.plan import LISTENERS, MANY_PARTITIONS, OVER_TCP, READ_MEGABYTES, Case, Kind, Subject
from compare.driver.results import Sample
from harness import NotRun

from .base import TIMEOUT_SECONDS, Broker, Setup, to_sample
from .kafka import linger_options

# Offsets from the broker's first port. The Kafka listeners have none.
NATIVE, PEER, CONTROL = 10, 20, 30
CONFIG = """cluster = {{ name = "highwater", seeds = [{seeds}] }}
node = {{ id = {id}, data_dir = "node{id}", peer_bind = "{peer}", control_bind = "{control}"{settings} }}
listener = [
  {{ kind = "native", bind = "{native}", anonymous = true }},
  {{ kind = "kafka", bind = "{kafka}", anonymous = true }},
  {listeners}
]
tls = {{ ca = "certs/ca.pem", certificate = "certs/node-{id}.pem", key = "certs/node-{id}.key" }}
"""


class Highwater(Broker):
    protocol = "kafka"
    is_paused_between_turns = False
    # Further keys of `node`, each after a comma.
    node_settings = ""

    def __init__(self, name: str, setup: Setup, binary: Path) -> None:
        super().__init__(name, setup)
        self.binary = binary
        # The user's own profiles must not apply.
        self.env = {"XDG_CONFIG_HOME": str(self.data)}

    def install(self) -> str:
        # Builds of different commits have the same version.
        digest = hashlib.sha256(self.binary.read_bytes()).hexdigest()
        return f"{execute([self.binary, '--version']).split()[1]}, binary {digest[:8]}"

    def more_listeners(self, node: int) -> str:
        return ""

    def config(self, node: int) -> str:
        peers, controls = self.addresses(PEER), self.addresses(CONTROL)
        seeds = ", ".join(f'{{ id = {it + 1}, peer = "{peers[it]}", control = "{controls[it]}" }}' for it in NODES)
        native = self.addresses(NATIVE)[node]
        return CONFIG.format(
            seeds=seeds, id=node + 1, peer=peers[node], control=controls[node], settings=self.node_settings,
            native=native, kafka=self.servers[node], listeners=self.more_listeners(node),
        )

    def launch(self) -> None:
        execute([self.binary, "cert", "ca", "--out", "certs"], self.env, self.data)
        for node in NODES:
            execute([self.binary, "cert", "node", "--out", "certs", "--node", str(node + 1), "--host", self.hosts[node].address], self.env, self.data)
        # Each case deletes its topic, whose space the next one needs. A baseline before 0.1.4 lacks the key.
        purging = "topics = { delete_grace_ms = 0 }\n" if b"delete_grace_ms" in self.binary.read_bytes() else ""
        for node in NODES:
            self.spawn(f"node{node}", node, [self.binary, "serve", "--config", self.write(f"node{node}.toml", self.config(node) + purging)], self.env)
        self.wait_until_success("a healthy cluster", lambda: self.run_client("cluster status"))

    def client_command(self, client: Path, arguments: str, url_options: str = "") -> Command:
        url = f"highwater://{','.join(self.addresses(NATIVE))}?ca=certs/ca.pem{url_options}"
        return [client, "--cluster", url, "-o", "json", *arguments.split()]

    def run_client(self, arguments: str, url_options: str = "", seconds: int = 0) -> str:
        command = self.client_command(self.binary, arguments, url_options)
        return execute(command, self.env, self.data, seconds + TIMEOUT_SECONDS, self.setup.network.client.prefix)

    def client_options(self, subject: Subject, case: Case) -> list[str]:
        return linger_options(case) if subject in LISTENERS else [""]

    def measure(self, subject: Subject, case: Case, seconds: int, options: str) -> Sample:
        if subject in LISTENERS:
            return super().measure(subject, case, seconds, options)

        url_options = "&transport=tcp" if subject == OVER_TCP else ""
        if url_options:
            try:
                self.run_client("topic list", url_options)
            except Failure as error:
                raise NotRun(f"this binary does not connect over TCP: {error}") from None

        # Many partitions take longer to elect their leaders, and their acknowledgements come in bursts.
        warm_up, seconds = (3, 2 * seconds) if case in MANY_PARTITIONS else (1, seconds)
        arguments = f"produce --partitions {case.partitions} --inflight {case.inflight} --warm {warm_up} --seconds {seconds}"
        if case.kind is Kind.READ:
            arguments = f"consume --megabytes {READ_MEGABYTES}"
        return to_sample(subject, case, self.run_client(f"bench {arguments}", url_options, seconds))
