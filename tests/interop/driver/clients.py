"""Installs the clients and runs their programs. Each program has three subcommands:

produce SERVERS TOPIC CODEC plain|idempotent
    Sends each line `key|value` of its input with the headers h=1 and h=2. Succeeds when all are acknowledged.
consume SERVERS TOPICS GROUP
    Prints `partition|headers|key|value` and commits what it has printed, until SIGTERM.
admin SERVERS NAME
    Creates NAME-new with 2 partitions, grows NAME-kept to 2, deletes NAME-old. Prints all topics, the retention.ms of NAME-kept
    and all groups, and deletes the group NAME-idle.

If the variable LOGIN is set, `produce` logs in with its settings; see `logins.Login`.
"""
import itertools
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from cluster import TIMEOUT

SOURCES = Path(__file__).parent.parent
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


class NotRun(Exception):
    """A toolchain is missing on this machine."""


def require_programs(*programs: str) -> None:
    for program in programs:
        if not shutil.which(program):
            raise NotRun(f"{program} is not installed")


def build(work, directory, command):
    shutil.copytree(SOURCES / directory, work / directory, dirs_exist_ok=True)
    process = subprocess.run(command, shell=True, cwd=work / directory, capture_output=True, text=True)
    assert process.returncode == 0, f"{command}: {(process.stdout + process.stderr)[-1000:]}"


def newer_node(work):
    """Finds a Node.js version that @platformatic/kafka supports: the installed one, or one from conda-forge."""
    version = tuple(map(int, subprocess.check_output(["node", "-p", "process.versions.node"]).split(b".")))
    if version >= (22, 22):
        return "node"
    node = work / "nodejs/bin/node"
    if not node.exists() and shutil.which("micromamba"):
        subprocess.run(["micromamba", "create", "-y", "-p", work / "nodejs", "-c", "conda-forge", "nodejs=24"], capture_output=True)
    if not node.exists():
        raise NotRun("Node.js 22.22 or later is not installed")
    return node


def install(name, work):
    """Returns the command that runs a client's program."""
    if name in ("java", "kafka-tools"):
        require_programs("java", "javac", "mvn")
        build(work, "java", "[ path -nt pom.xml ] || mvn -q -B dependency:build-classpath -Dmdep.outputFile=path")
        path = f"{work}/java:{(work / 'java/path').read_text()}"
        env = ["env", f"CLASSPATH={path}", "JDK_JAVA_OPTIONS=-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"]
        if name == "kafka-tools":
            return [*env, SOURCES / "kafka-tools.sh"]
        build(work, "java", '[ Interop.class -nt Interop.java -a Logins.class -nt Logins.java ] || javac -proc:none -cp "$(cat path)" *.java')
        return [*env, "java", "Interop"]
    if name in ("kafkajs", "platformatic"):
        require_programs("node", "npm")
        build(work, "node", "[ node_modules -nt package.json ] || npm install --no-audit")
        return ["node" if name == "kafkajs" else newer_node(work), work / f"node/{name}.js"]
    if name == "franz-go":
        require_programs("go")
        build(work, "go", "go build -buildvcs=false -o interop .")
        return [work / "go/interop"]
    if name == "kcat":
        if not shutil.which("kcat") and os.getuid() == 0 and os.environ.get("CI"):
            subprocess.run("apt-get install -y kcat || { apt-get update && apt-get install -y kcat; }", shell=True, capture_output=True)
        require_programs("kcat")
        return [SOURCES / "kcat.sh"]
    return [sys.executable, "-u", SOURCES / "python" / {"confluent-kafka": "confluent.py", "kafka-python": "kafka_python.py"}[name]]


class Program:
    """A running program, whose output goes to files. Leaving its `with` block kills it."""

    count = itertools.count()

    def __init__(self, command, log, restarts_max, env=None):
        self.out, self.err = (log.with_suffix(f".{next(self.count)}.{suffix}") for suffix in ("out", "err"))
        self.command, self.restarts, self.restarts_max = command, 0, restarts_max
        self.env = os.environ | (env or {})
        self.start()

    def start(self):
        with self.out.open("a") as out, self.err.open("a") as err:
            self.process = subprocess.Popen(self.command, stdin=subprocess.PIPE, stdout=out, stderr=err, bufsize=0, env=self.env)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def check(self, *codes):
        assert self.process.poll() in codes, f"{self.err.name}: exit code {self.process.poll()}: {self.err.read_text()[-600:]}"

    def feed(self, lines):
        self.check(None)
        self.process.stdin.write("".join(f"{line}\n" for line in lines).encode())

    def finish(self):
        self.process.stdin.close()
        self.process.wait(TIMEOUT)
        self.check(0)
        return self.out.read_text()

    def stop(self):
        self.process.terminate()
        self.process.wait(TIMEOUT)
        self.check(0, 128 + signal.SIGTERM)

    def records(self):
        """Lists what a running consumer has printed, as `key|value`."""
        if self.process.poll() == 1 and self.restarts < self.restarts_max:
            self.restarts += 1
            self.start()
        self.check(None)
        rows = [line.split("|", 2) for line in self.out.read_text().split("\n")[:-1] if "|" in line]
        assert all(headers in ("h=1,h=2", "h:1,h:2") for _, headers, _ in rows), "consumed headers differ from those produced"
        return [record for _, _, record in rows]


class Client:
    def __init__(self, name, work, cluster):
        self.name, self.logs, self.cluster, self.command = name, work / "logs", cluster, install(name, work)

    def run(self, subcommand, *args, login=None):
        restarts_max = RESTARTS_MAX if self.name in EXITS_ON_ERROR else 0
        command = [*self.command, subcommand, (login or self.cluster).servers, *args]
        return Program(command, self.logs / f"{self.name}-{subcommand}", restarts_max, login and login.env)
