"""Apache Kafka from Maven, on loopback. Each node is a broker and a controller."""

import shutil
import socket
from collections.abc import Mapping
from pathlib import Path

from harness import ROOT, free_ports, require_programs, run, wait_until
from harness.programs import Process
from harness.tools import QUICK_START, maven_jars

START_TIMEOUT = 600
INTERNAL_TOPICS = ("offsets.topic", "transaction.state.log", "share.coordinator.state.topic")
USER, PASSWORD = "mirror", "a-password-for-mirroring"
MODULES = "org.apache.kafka.common.security"


class Kafka:
    """Leaving its `with` block kills the nodes and deletes their data, but not their logs.

    `secure` adds an authorizer, and a listener for each way to log in, whose files are in `secrets`.
    """

    def __init__(
        self,
        directory: Path,
        nodes: int = 1,
        config: Mapping[str, object] = {},
        secure: bool = False,
        quick_start: bool = True,
    ) -> None:
        self.directory, self.secrets = directory / "kafka", directory / "highwater-secrets"
        self.nodes, self.config, self.secure = range(1, nodes + 1), config, secure
        self.ports = {name: free_ports(nodes) for name in ["PLAINTEXT", "CONTROLLER", *["SSL", "SASL_SSL"] * secure]}
        self.servers = self.addresses()
        self.processes: dict[int, Process] = {}

        self.directory.mkdir(parents=True)
        (self.directory / "hosts").write_text(f"127.0.0.1 localhost {socket.gethostname()}\n")
        self.java = ["java", "-Xmx768m", *(QUICK_START if quick_start else ["-XX:+UseSerialGC"])]
        self.java += [f"-Djdk.net.hosts.file={self.directory}/hosts", f"-Djava.io.tmpdir={self.directory}"]
        self.java += ["-cp", maven_jars(ROOT / "tests/compare/java/pom.xml", "kafka")]

    def __enter__(self) -> Kafka:
        format_storage = [*self.java, "kafka.tools.StorageTool", "format", "-t", "ZGlmZmVyZW50aWFsLXRlcw"]
        if self.secure:
            self.create_certificates()
            format_storage += [f"--add-scram=SCRAM-SHA-{bits}=[name={USER},password={PASSWORD}]" for bits in (256, 512)]
        for node in self.nodes:
            run([*format_storage, "-c", self.write_config(node)], timeout=START_TIMEOUT)
        try:
            self.start(*self.nodes)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(*self.processes)
        for node in self.nodes:
            shutil.rmtree(self.directory / f"data{node}")

    def address(self, node: int, listener: str = "PLAINTEXT") -> str:
        return f"127.0.0.1:{self.ports[listener] + node - 1}"

    def addresses(self, listener: str = "PLAINTEXT") -> str:
        return ",".join(self.address(node, listener) for node in self.nodes)

    def start(self, *nodes: int) -> None:
        for node in nodes:
            command = [*self.java, "kafka.Kafka", self.directory / f"{node}.properties"]
            with (self.directory / f"{node}.log").open("w") as log:
                self.processes[node] = Process(command, stdout=log, stderr=log, start_new_session=True)
        wait_until("Kafka", lambda: all([self.has_started(node) for node in nodes]), START_TIMEOUT)

    def has_started(self, node: int) -> bool:
        log = (self.directory / f"{node}.log").read_text()
        assert self.processes[node].poll() is None, log[-2_000:]
        return "Kafka Server started" in log

    def kill(self, *nodes: int) -> None:
        for process in [self.processes.pop(node) for node in nodes]:
            process.kill()
            process.wait()

    def create_certificates(self) -> None:
        require_programs("openssl")
        self.secrets.mkdir()
        request = "openssl req -x509 -newkey rsa:2048 -nodes -days 2"
        signed = "-CA kafka-ca.pem -CAkey kafka-ca.key -addext basicConstraints=CA:FALSE"
        run(f"{request} -subj /CN=ca -out kafka-ca.pem -keyout kafka-ca.key".split(), cwd=self.secrets)
        for name in ("broker", USER):
            names = f"-subj /CN={name} -addext subjectAltName=IP:127.0.0.1"
            run(f"{request} {signed} {names} -out {name}.pem -keyout {name}.key".split(), cwd=self.secrets)
        (self.directory / "keystore.pem").write_text(run(["cat", "broker.key", "broker.pem"], cwd=self.secrets))
        (self.secrets / "password").write_text(PASSWORD + "\n")
        (self.secrets / "wrong").write_text("a-wrong-password\n")

    def write_config(self, node: int) -> str:
        scram = f"{MODULES}.scram.ScramLoginModule required;"
        security = {
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": self.directory / "keystore.pem",
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": self.secrets / "kafka-ca.pem",
            "listener.name.ssl.ssl.client.auth": "required",
            "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
            "listener.name.sasl_ssl.plain.sasl.jaas.config":
                f'{MODULES}.plain.PlainLoginModule required user_{USER}="{PASSWORD}";',
            "listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config": scram,
            "listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config": scram,
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": f"User:ANONYMOUS;User:{USER};User:CN={USER}",
        }
        replicas = len(self.nodes)
        layout = {"replication.factor": replicas, "num.partitions": 3, "min.isr": 1}
        config = {
            "process.roles": "broker,controller",
            "node.id": node,
            "controller.quorum.voters": ",".join(f"{it}@{self.address(it, 'CONTROLLER')}" for it in self.nodes),
            "controller.listener.names": "CONTROLLER",
            "listeners": ",".join(f"{name}://{self.address(node, name)}" for name in self.ports),
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SSL:SSL,SASL_SSL:SASL_SSL",
            "log.dirs": self.directory / f"data{node}",
            "default.replication.factor": replicas,
            **{f"{topic}.{key}": value for topic in INTERNAL_TOPICS for key, value in layout.items()},
            "group.initial.rebalance.delay.ms": 0,
            "log.cleaner.backoff.ms": 500,
            "log.cleaner.dedupe.buffer.size": 8 << 20,
            "log.segment.delete.delay.ms": 0,
            **(security if self.secure else {}),
            **self.config,
        }
        file = self.directory / f"{node}.properties"
        file.write_text("".join(f"{key}={value}\n" for key, value in config.items()))
        return str(file)
