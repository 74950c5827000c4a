"""Apache Kafka from Maven. Each node is a broker and a controller, and has a listener for each way to log in."""

import shutil
import subprocess
from pathlib import Path

from brokers import Broker
from clients import require_programs
from cluster import wait_until
from java import QUICK_START, build

POM = Path(__file__).parent / "../../../compare/java/pom.xml"
PORTS = {"PLAINTEXT": 8960, "CONTROLLER": 8965, "SSL": 8970, "SASL_SSL": 8975}
USER, PASSWORD = "mirror", "a-password-for-mirroring"
MODULES = "org.apache.kafka.common.security"


class Kafka:
    def __init__(self, work: Path, directory: Path, nodes: int, ports: dict[str, int] = PORTS) -> None:
        require_programs("java", "mvn", "openssl")
        self.ports = ports
        self.directory, self.nodes = directory / "kafka", range(1, nodes + 1)
        self.secrets = directory / "highwater-secrets"
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        jars = work / "mirror-kafka"
        for it in (jars, self.directory, self.secrets):
            it.mkdir(exist_ok=True)
        shutil.copy2(POM, jars)
        build(jars, "[ path -nt pom.xml ] || mvn -q -B -P kafka dependency:build-classpath -Dmdep.outputFile=path")
        self.java = ["java", "-Xmx768m", "-XX:+UseSerialGC", "-cp", (jars / "path").read_text()]
        self.java += QUICK_START[:1] if nodes > 1 else []

    def __enter__(self) -> "Kafka":
        self.create_certificates()
        scram = [f"--add-scram=SCRAM-SHA-{bits}=[name={USER},password={PASSWORD}]" for bits in (256, 512)]
        format_storage = [*self.java, "kafka.tools.StorageTool", "format", "-t", "A" * 22, *scram, "-c"]
        for node in self.nodes:
            subprocess.run([*format_storage, self.write_config(node)], check=True, capture_output=True)
        self.start(*self.nodes)
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(*self.processes)
        for node in self.nodes:
            shutil.rmtree(self.directory / f"data{node}")

    def addresses(self, listener: str = "PLAINTEXT") -> str:
        return ",".join(f"127.0.0.1:{self.ports[listener] + node}" for node in self.nodes)

    def broker(self) -> Broker:
        wait_until("all of Kafka's nodes", lambda: Broker(self.addresses()).replicas == len(self.nodes))
        return Broker(self.addresses())

    def start(self, *nodes: int) -> None:
        logs = [self.directory / f"{node}.log" for node in nodes]
        for node, log in zip(nodes, logs, strict=True):
            command = [*self.java, "kafka.Kafka", str(self.directory / f"{node}.properties")]
            self.processes[node] = subprocess.Popen(command, stdout=log.open("w"), stderr=subprocess.STDOUT)
        for _ in range(3):
            try:
                wait_until("Kafka", lambda: all("Kafka Server started" in log.read_text() for log in logs))
                return
            except AssertionError:
                assert all(self.processes[node].poll() is None for node in nodes), logs[0].read_text()[-2_000:]
        raise AssertionError("Kafka has not started")

    def kill(self, *nodes: int) -> None:
        for process in [self.processes.pop(node) for node in nodes]:
            process.kill()
            process.wait()

    def create_certificates(self) -> None:
        request = "openssl req -x509 -newkey rsa:2048 -nodes -days 2"
        signed = "-CA kafka-ca.pem -CAkey kafka-ca.key -addext basicConstraints=CA:FALSE"
        build(self.secrets, f"{request} -subj /CN=ca -out kafka-ca.pem -keyout kafka-ca.key")
        for name in ("broker", USER):
            names = f"-subj /CN={name} -addext subjectAltName=IP:127.0.0.1"
            build(self.secrets, f"{request} {signed} {names} -out {name}.pem -keyout {name}.key")
        build(self.secrets, f"cat broker.key broker.pem > {self.directory}/keystore.pem")
        (self.secrets / "password").write_text(PASSWORD + "\n")
        (self.secrets / "wrong").write_text("a-wrong-password\n")

    def write_config(self, node: int) -> str:
        scram = f"{MODULES}.scram.ScramLoginModule required;"
        replicas = len(self.nodes)
        voters = ",".join(f"{it}@127.0.0.1:{self.ports['CONTROLLER'] + it}" for it in self.nodes)
        config = {
            "process.roles": "broker,controller",
            "node.id": node,
            "controller.quorum.voters": voters,
            "controller.listener.names": "CONTROLLER",
            "listeners": ",".join(f"{name}://127.0.0.1:{port + node}" for name, port in self.ports.items()),
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SSL:SSL,SASL_SSL:SASL_SSL",
            "log.dirs": self.directory / f"data{node}",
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
            "default.replication.factor": replicas,
            "offsets.topic.replication.factor": replicas,
            "offsets.topic.num.partitions": 3,
            "transaction.state.log.replication.factor": replicas,
            "transaction.state.log.min.isr": 1,
            "transaction.state.log.num.partitions": 3,
            "group.initial.rebalance.delay.ms": 0,
            "log.cleaner.backoff.ms": 500,
            "log.cleaner.dedupe.buffer.size": 8 << 20,
            "log.segment.delete.delay.ms": 0,
        }
        file = self.directory / f"{node}.properties"
        file.write_text("".join(f"{key}={value}\n" for key, value in config.items()))
        return str(file)
