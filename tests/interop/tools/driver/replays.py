"""The cases in which a program replays a tool's requests, and checks the responses itself."""

import re
import subprocess

from programs import go_program, java_command
from targets import Target

TIMEOUT = 600
# The highest `metadata.version` for which Kafka UI 1.5.0 has a name.
KAFKA_UI_LEVEL_MAX = 29


def run(target: Target, name: str, command: list[str]) -> str:
    log = target.directory / f"{name}.log"
    with log.open("w") as errors:
        process = subprocess.run(command, stdout=subprocess.PIPE, stderr=errors, text=True, timeout=TIMEOUT)
    assert process.returncode == 0, log.read_text()[:2_000]
    return process.stdout


def run_go(target: Target, name: str, *args: str) -> str:
    return run(target, name, [go_program(target.directory.parent), name, target.broker.servers, *args])


def run_java(target: Target, profile: str, main: str, name: str) -> str:
    """The case gets `tool-NAME` as its argument."""
    java = java_command(target.directory.parent, profile)
    output = run(target, name, [*java, f"-Dservers={target.broker.servers}", main, "tool", name])
    assert f"case {name} ok" in output, output
    return output


def kafka_ui(target: Target) -> None:
    target.fill("tool-kafka_ui")
    (level,) = re.findall(r"metadata.version (\d+)", run_java(target, "consoles", "Consoles", "kafka_ui"))
    # Kafka 4.4 is newer than this release of Kafka UI.
    assert target.kafka or int(level) <= KAFKA_UI_LEVEL_MAX, f"Kafka UI does not know the level {level}"


def akhq(target: Target) -> None:
    target.fill("tool-akhq")
    run_java(target, "consoles", "Consoles", "akhq")


def redpanda_console(target: Target) -> None:
    name = target.fill("tool-redpanda")
    print("       ", run_go(target, "redpanda_console", name, name).strip())


def kminion_probe(target: Target) -> None:
    run_go(target, "kminion_probe")


def topic_operator(target: Target) -> None:
    run_java(target, "services", "Strimzi", "topic_operator")


def user_operator(target: Target) -> None:
    run_java(target, "services", "Strimzi", "user_operator")


def schema_registry(target: Target) -> None:
    run_java(target, "services", "SchemaRegistry", "schema_registry")


CASES = (kafka_ui, akhq, redpanda_console, kminion_probe, topic_operator, user_operator, schema_registry)
