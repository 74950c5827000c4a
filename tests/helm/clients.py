"""A user's machine: it runs the manual's commands, and native and Kafka clients."""

import itertools
import shlex
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from harness import wait_until
from helm.chart import manual_commands
from helm.kubernetes import Cluster
from helm.network import EXTERNAL_NETWORK, TIMEOUT_SECONDS, Host

TOPIC = "orders"
# Turns `kubectl create` into an update.
REPLACE = " --dry-run=client -o yaml | kubectl replace -f -"
KAFKA_CERTIFICATE = [
    "security.protocol=SSL",
    "ssl.certificate.location=highwater-certs/client-admin.pem",
    "ssl.key.location=highwater-certs/client-admin.key",
]


class Client:
    def __init__(self, cluster: Cluster, native: str, kafka: str, *, outside: bool) -> None:
        """`native` and `kafka` are the bootstrap addresses."""
        self.cluster = cluster
        self.files = cluster.directory / "work"
        self.files.mkdir(exist_ok=True)
        self.kafka = kafka
        self.kafka_login = KAFKA_CERTIFICATE
        self.acknowledged: list[str] = []
        self._producers: list[Future[None]] = []

        names = cluster.outside_names if outside else cluster.inside_names
        self.host = Host(cluster.binary, names, EXTERNAL_NETWORK if outside else "default", ipv6=cluster.is_ipv6)
        self.host.directory = "/var/lib/work"
        self.host.mount(self.files, self.host.directory)
        self.host.variables = {
            "HIGHWATER_SERVER": native,
            "HIGHWATER_CA": "highwater-certs/ca.pem",
            "HIGHWATER_CERTIFICATE": "highwater-certs/client-admin.pem",
            "HIGHWATER_KEY": "highwater-certs/client-admin.key",
        }

    def follow_manual(self, heading: str) -> None:
        """Runs the first shell block below a heading of the deployment page."""
        for line in manual_commands(heading):
            if not line.startswith(("kubectl", "helm")):
                self.host.run(line)
                continue

            command, _, stdin = line.removesuffix(REPLACE).partition(" < ")
            match self.host.run(f"printf '%s\\n' {command}").splitlines():
                case ["kubectl", "create", "secret", "generic", name, *files]:
                    assert (name in self.cluster.secrets) == line.endswith(REPLACE), line
                    self.cluster.write_secret(name, [self.files / file.removeprefix("--from-file=") for file in files])
                case ["helm", "install", self.cluster.release, "config/helm", *options, "--wait"]:
                    self.cluster.apply(*options)
                    self.cluster.reconcile()
                case ["helm", "upgrade", self.cluster.release, "config/helm", "--reuse-values", *options, "--wait"]:
                    check = self.cluster.check_update(*options)
                    assert check.returncode == 0, check.stderr
                    self.cluster.apply(*options)
                    self.cluster.reconcile()
                case ["kubectl", "exec", name, "--", *words] | ["kubectl", "exec", "-i", name, "--", *words]:
                    [pod] = [pod for pod in self.cluster.pods.values() if pod.name == name]
                    run_when_settled(pod.host, shlex.join(words), (self.files / stdin).read_text() if stdin else "")
                case _:
                    raise AssertionError(f"unknown command: {line}")

    def kafka_command(self, action: str) -> list[str]:
        settings = [f"bootstrap.servers={self.kafka}", "ssl.ca.location=highwater-certs/ca.pem", "log_level=0"]
        script = Path(__file__).with_name("kafka_client.py")
        return [sys.executable, "-B", str(script), action, TOPIC, *settings, *self.kafka_login]

    @contextmanager
    def producing(self) -> Iterator[None]:
        """Produces with both protocols during the block. Every record must be acknowledged."""
        done = threading.Event()
        first = len(self.acknowledged)

        def produce_natively() -> None:
            for batch in itertools.count():
                records = [f"native-{first}-{batch}-{number}" for number in range(12)]
                self.host.run(f"highwater produce {TOPIC} --key-separator :", "".join(f"{it}:{it}\n" for it in records))
                self.acknowledged.extend(records)
                if done.wait(0.5):
                    return

        def collect() -> None:
            for line in kafka.stdout or []:
                self.acknowledged.append(line.strip())

        command = self.host.command(self.kafka_command("produce"))
        kafka = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert kafka.stdin
        with ThreadPoolExecutor() as pool:
            self._producers = [pool.submit(produce_natively), pool.submit(collect)]
            try:
                self.wait_for_acknowledgements()
                yield
                self.wait_for_acknowledgements()
            finally:
                done.set()
                kafka.stdin.close()
        for producer in self._producers:
            producer.result()
        assert kafka.wait() == 0

    def wait_for_acknowledgements(self) -> None:
        """Waits until further records of both protocols have been acknowledged."""
        start = len(self.acknowledged)

        def has_both() -> bool:
            for producer in self._producers:
                assert not producer.done(), f"a producer has ended: {producer.exception()}"
            return {record.split("-")[0] for record in self.acknowledged[start:]} == {"native", "kafka"}

        wait_until("acknowledgements", has_both, TIMEOUT_SECONDS)

    def verify_records(self) -> None:
        """Both protocols must return each acknowledged record as often as it was sent, and no other."""
        for command in [f"highwater consume {TOPIC} --from earliest", shlex.join(self.kafka_command("consume"))]:
            records = self.host.run(command).split()
            assert sorted(records) == sorted(self.acknowledged), set(records) ^ set(self.acknowledged)
        print(f"  read all {len(self.acknowledged)} acknowledged records with both protocols")


def run_when_settled(host: Host, command: str, stdin: str = "") -> None:
    """Retries a command, because a cluster of ready pods may still be electing leaders."""
    wait_until(command, lambda: host.run(command, stdin) is not None, TIMEOUT_SECONDS, retry=(AssertionError,))
