"""What the suites of RocketMQ and JMS do to a cluster: enforce security, kill nodes, and check a history."""
import json
import subprocess
from pathlib import Path
from typing import Any

from harness import attempt, wait_until
from harness.kafka import KafkaNodes

PASSWORD = "correct-horse-battery"


def steady_cluster(nodes: int) -> KafkaNodes:
    """Returns a cluster for cases that kill no node."""
    return KafkaNodes(nodes, {"log": {"wal_file_bytes": 8 << 20}})


def write_password(cluster: KafkaNodes) -> Path:
    file = cluster.directory / "password"
    file.write_text(PASSWORD)
    return file


def enforce(cluster: KafkaNodes) -> list[str | Path]:
    """Creates the topic `private`, and switches security on for good. Returns the arguments that log an administrator in."""
    cluster.create("private", 1)
    del cluster.admin
    password = write_password(cluster)
    cluster.highwater("user", "create", "admin", "--new-password-file", password)
    cluster.highwater("acl", "add", "admin", "--role", "admin")

    as_admin: list[str | Path] = ["--user", "admin", "--password-file", password]
    cluster.highwater(*as_admin, "security", "enforce")
    wait_until("all nodes to enforce", lambda: not any(b"private" in cluster.request(node, 3, 0, bytes(4)) for node in cluster.nodes))
    return as_admin


def check_history(checker: Path, path: Path, history: list[dict[str, Any]]) -> subprocess.CompletedProcess[str]:
    path.write_text("".join(json.dumps(event) + "\n" for event in history))
    return attempt([checker, "check", path])


def run_chaos(cluster: KafkaNodes, logs: Path) -> None:
    """Lets `highwater chaos` kill nodes for 25 s, beside a light load of its own."""
    load = "--partitions", "3", "--producers", "1", "--rate", "100"
    cluster.highwater("chaos", "--kill", "any", "--for", "25s", "--every", "6s", "--html", logs / "chaos.html", *load)
    cluster.wait_for_all_brokers()
