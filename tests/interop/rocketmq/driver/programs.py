"""Installs the clients. A client's program takes a prefix and cases, and runs the cases concurrently.

A case uses the topic and the consumer group `PREFIX-CASE`, and prints `case CASE ok` or `case CASE FAILED REASON`.
The variables NAME_SERVERS and GRPC hold the addresses; ACCESS_KEY and SECRET_KEY switch on signatures and TLS.
"""
import shutil
from dataclasses import dataclass
from pathlib import Path

from brokers import Broker
from clients import Program, require_programs
from java import QUICK_START, build, compile_java, example_of

SOURCES = Path(__file__).parent.parent
REMOTING = ["Remoting", "Producers", "Consumers", "Administration"]
# The classes of each profile of `pom.xml`; the first is the main class.
JAVA_CLASSES = {
    "java-5": [*REMOTING, "Load", "Application"],
    "java-4": REMOTING,
    "java-grpc": ["Grpc"],
    "spring": ["Spring"],
    "mqadmin": ["MqAdmin", "Tools", *REMOTING],
    "dashboard": ["Dashboard", "Tools", *REMOTING],
    "bench": ["Bench"],
}
# What the sources say for 5.x, and what 4.9 needs instead: two packages, and the arguments of `deleteTopicInNameServer`.
IN_JAVA_4 = {
    "remoting.protocol.heartbeat": "common.protocol.heartbeat",
    "remoting.protocol.subscription": "common.subscription",
    "CLUSTER, topic)": "topic, CLUSTER)",
}


@dataclass
class Client:
    name: str
    logs: Path
    # What precedes the main class, script or binary.
    launcher: list[str]
    main: str

    def start(self, broker: Broker, *args: str, main: str | None = None, env: dict[str, str] | None = None) -> Program:
        # Clients write logs and the offsets of broadcasting consumers below the home directory.
        env = broker.env | {"HOME": str(self.logs / self.name), "ROCKETMQ_GO_LOG_LEVEL": "warn"} | (env or {})
        return Program([*self.launcher, main or self.main, *args], self.logs / self.name, 0, env)


def java_sources(name: str) -> dict[str, str]:
    sources = {it: (SOURCES / f"java/{it}.java").read_text() for it in ["Suite", *JAVA_CLASSES[name]]}
    if name == "java-5":
        sources["Orders"] = example_of("rocketmq-clients.md")
    if name == "java-4":
        for new, old in IN_JAVA_4.items():
            sources = {it: source.replace(new, old) for it, source in sources.items()}
    return sources


def install_java(name: str, directory: Path, logs: Path) -> Client:
    class_path = compile_java(directory, SOURCES / "java/pom.xml", name, java_sources(name))
    # With equal priority, the hundreds of threads of concurrent cases would starve the nodes on a small machine.
    launcher = ["java"] if name == "bench" else ["nice", "java", *QUICK_START]
    launcher += [f"-Duser.home={logs / name}", "-Drocketmq.namesrv.domain=localhost"]
    return Client(name, logs, [*launcher, "-cp", class_path], JAVA_CLASSES[name][0])


def install(name: str, work: Path, logs: Path) -> Client:
    directory = work / f"rocketmq-{name}"
    directory.mkdir(exist_ok=True)
    if name in JAVA_CLASSES:
        return install_java(name, directory, logs)

    shutil.copytree(SOURCES / name, directory, dirs_exist_ok=True)
    if name == "go":
        require_programs("go")
        build(directory, "go build -buildvcs=false -o interop .")
        return Client(name, logs, [], str(directory / "interop"))
    require_programs("node", "npm")
    build(directory, "[ node_modules -nt package.json ] || npm install --no-audit --ignore-scripts")
    return Client(name, logs, ["node"], str(directory / "cases.js"))
