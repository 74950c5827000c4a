"""The cases in which a program replays a tool's requests, and checks the responses itself."""

import re

from harness import run
from interop.tools.programs import go_program, java_command
from interop.tools.targets import Target

TIMEOUT = 600
# The highest `metadata.version` for which Kafka UI 1.5.0 has a name.
KAFKA_UI_LEVEL_MAX = 29


def run_go(target: Target, name: str, *args: str) -> str:
    return run([go_program(), name, target.broker.servers, *args], timeout=TIMEOUT)


def run_java(target: Target, profile: str, main: str, name: str) -> str:
    """The case gets `tool-NAME` as its argument."""
    java = java_command(profile)
    output = run([*java, f"-Dservers={target.broker.servers}", main, "tool", name], timeout=TIMEOUT)
    assert f"case {name} ok" in output, output
    return output


def test_kafka_ui(target: Target) -> None:
    target.fill("tool-kafka_ui")
    (level,) = re.findall(r"metadata.version (\d+)", run_java(target, "consoles", "Consoles", "kafka_ui"))
    # Kafka 4.4 is newer than this release of Kafka UI.
    assert target.is_kafka or int(level) <= KAFKA_UI_LEVEL_MAX, f"Kafka UI does not know the level {level}"


def test_akhq(target: Target) -> None:
    target.fill("tool-akhq")
    run_java(target, "consoles", "Consoles", "akhq")


def test_redpanda_console(target: Target) -> None:
    name = target.fill("tool-redpanda")
    print(run_go(target, "redpanda_console", name, name).strip())


def test_kminion_probe(target: Target) -> None:
    run_go(target, "kminion_probe")


def test_topic_operator(target: Target) -> None:
    run_java(target, "services", "Strimzi", "topic_operator")


def test_user_operator(target: Target) -> None:
    run_java(target, "services", "Strimzi", "user_operator")


def test_schema_registry(target: Target) -> None:
    run_java(target, "services", "SchemaRegistry", "schema_registry")
