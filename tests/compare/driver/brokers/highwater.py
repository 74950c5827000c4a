"""Three nodes of `highwater serve` with default settings. The native client is `highwater bench` of the same binary."""
import hashlib
import math
from pathlib import Path

from compare.driver.commands import Command, Failure, execute
from compare.driver.network import NODES
from compare.driver.plan import LISTENERS, OVER_TCP, READ_MEGABYTES, RECORD_BYTES, STEADY_RATE, Case, Kind, Subject
from compare.driver.results import Sample
from harness import NotRun

from .base import TIMEOUT_SECONDS, Broker, Setup, Timing, to_sample
from .kafka import linger_options

# Offsets from the broker's first port. The Kafka listeners have none.
NATIVE, PEER, CONTROL = 10, 20, 30
# The default of `log.wal_file_bytes`. Recycling begins with the third file.
WAL_FILE_BYTES, FRAME_BYTES_MIN = 64 << 20, 4096
# Bounds a case on a slow link or disk, which then ends before recycling begins.
FILE_SECONDS_MAX = 30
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

    def __init__(self, name: str, setup: Setup, binary: Path, fallback_client: Path | None = None) -> None:
        super().__init__(name, setup)
        self.binary = binary
        # Spreads the records for a binary that is too old to do so.
        self.fallback_client = fallback_client
        # Records per second, from a short trial.
        self.rates: dict[tuple[Subject, Case], float] = {}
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

    def run_client(self, arguments: str, url_options: str = "", seconds: int = 0, client: Path | None = None) -> str:
        command = self.client_command(client or self.binary, arguments, url_options)
        return execute(command, self.env, self.data, seconds + TIMEOUT_SECONDS, self.setup.network.client.prefix)

    def client_options(self, subject: Subject, case: Case) -> list[str]:
        return linger_options(case) if subject in LISTENERS else [""]

    def timing(self, subject: Subject, case: Case, seconds: int, options: str) -> Timing:
        """Warms up until the recycler works on the case's own entries, and measures at least one of its cycles."""
        least = super().timing(subject, case, seconds, options)
        if case.kind is Kind.READ or not self.setup.includes_recycling:
            return least
        if (subject, case) not in self.rates:
            self.rates[subject, case] = STEADY_RATE if case.kind is Kind.STEADY else self.measure(subject, case, least, options).value

        # A lone record has a frame to itself.
        record_bytes = FRAME_BYTES_MIN if case.kind is Kind.PRODUCE and case.inflight == 1 else RECORD_BYTES
        file_seconds = min(WAL_FILE_BYTES / max(1, self.rates[subject, case] * record_bytes), FILE_SECONDS_MAX)
        return Timing(max(least.warm_up_seconds, 2 * file_seconds), max(least.seconds, math.ceil(file_seconds)))

    def spreading_client(self) -> Path:
        for client in filter(None, (self.binary, self.fallback_client)):
            if "--spread" in execute([client, "bench", "produce", "--help"]):
                return client
        raise NotRun("this binary has no `bench produce --spread`; it can be the --baseline of one that has")

    def measure(self, subject: Subject, case: Case, timing: Timing, options: str) -> Sample:
        if subject in LISTENERS:
            return super().measure(subject, case, timing, options)

        url_options = "&transport=tcp" if subject == OVER_TCP else ""
        if url_options:
            try:
                self.run_client("topic list", url_options)
            except Failure as error:
                raise NotRun(f"this binary does not connect over TCP: {error}") from None

        client, warm_up = self.binary, math.ceil(timing.warm_up_seconds)
        arguments = f"produce --partitions {case.partitions} --inflight {case.inflight} --warm {warm_up} --seconds {timing.seconds}"
        if case.kind is Kind.READ:
            arguments = f"consume --megabytes {READ_MEGABYTES}"
        elif case.partitions > 1:
            client, arguments = self.spreading_client(), f"{arguments} --spread"
        return to_sample(subject, case, self.run_client(f"bench {arguments}", url_options, warm_up + timing.seconds, client))
