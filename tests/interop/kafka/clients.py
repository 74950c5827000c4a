"""Installs the clients and runs their programs. Each program has three subcommands:

produce SERVERS TOPIC CODEC plain|idempotent
    Sends each line `key|value` of its input with the headers h=1 and h=2. Succeeds when all are acknowledged.
consume SERVERS TOPICS GROUP
    Prints `partition|headers|key|value` and commits what it has printed, until SIGTERM.
admin SERVERS NAME
    Creates NAME-new with 2 partitions, grows NAME-kept to 2, deletes NAME-old. Prints all topics, the retention.ms of NAME-kept
    and all groups, and deletes the group NAME-idle.

If the variable LOGIN is set, `produce` logs in with its settings; see `harness.logins.Login`.
"""
import sys
from pathlib import Path

from harness import Program, require_programs
from harness.tools import QUICK_START, build_go, compile_java, install_node

SOURCES = Path(__file__).parent
NAMES = ["java", "kafka-tools", "franz-go", "platformatic", "kafkajs", "confluent-kafka", "kafka-python", "kcat"]
# Features that a client does not support with any broker.
UNSUPPORTED = {
    ("kafkajs", "lz4"): "kafkajs has no lz4 codec",
    ("kafkajs", "zstd"): "kafkajs has no zstd codec",
    ("kcat", "jwt"): "kcat takes only unsigned JWTs",
    ("kcat", "renewal"): "kcat takes only unsigned JWTs",
    ("kcat", "admin"): "kcat has no admin commands",
}
# Consumers that exit on a retriable error. The driver restarts them, as a supervisor would.
EXITS_ON_ERROR = {
    "kcat": "kcat exits when its coordinator moves while it fetches offsets",
    "platformatic": "it retries a fetch as a whole, even when its partitions no longer share a leader",
}
RESTARTS_MAX = 8


def install(name):
    """Returns the command that runs a client's program."""
    if name in ("java", "kafka-tools"):
        path = compile_java(SOURCES / "java/pom.xml", "", *SOURCES.glob("java/*.java"))
        env = ["env", f"CLASSPATH={path}", f"JDK_JAVA_OPTIONS={' '.join(QUICK_START)}"]
        return [*env, "java", "Interop"] if name == "java" else [*env, SOURCES / "kafka-tools.sh"]
    if name in ("kafkajs", "platformatic"):
        return ["node", install_node(SOURCES / "node") / f"{name}.js"]
    if name == "franz-go":
        return [build_go(SOURCES / "go")]
    if name == "kcat":
        require_programs("kcat")
        return [SOURCES / "kcat.sh"]
    return [sys.executable, "-u", SOURCES / "python" / {"confluent-kafka": "confluent.py", "kafka-python": "kafka_python.py"}[name]]


class ClientProgram(Program):
    def records(self):
        """Lists what a running consumer has printed, as `key|value`."""
        rows = [line.split("|", 2) for line in self.lines() if "|" in line]
        assert all(headers in ("h=1,h=2", "h:1,h:2") for _, headers, _ in rows), "consumed headers differ from those produced"
        return [record for _, _, record in rows]


class Client:
    def __init__(self, name, cluster):
        self.name, self.logs, self.cluster, self.command = name, cluster.directory, cluster, install(name)

    def run(self, subcommand, *args, login=None):
        restarts_max = RESTARTS_MAX if self.name in EXITS_ON_ERROR else 0
        command = [*self.command, subcommand, (login or self.cluster).servers, *args]
        return ClientProgram(command, self.logs / f"{self.name}-{subcommand}", restarts_max, login and login.env)
