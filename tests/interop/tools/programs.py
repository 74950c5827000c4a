"""Builds the replays."""

from pathlib import Path

from harness.tools import QUICK_START, RUNNER, build_go, compile_java

SOURCES = Path(__file__).parent
CLASSES = {"consoles": ["Replay", "Consoles"], "services": ["Replay", "Strimzi", "SchemaRegistry"]}


def go_program() -> str:
    return str(build_go(SOURCES / "go"))


def java_command(profile: str) -> list[str]:
    sources = [SOURCES / f"java/{name}.java" for name in CLASSES[profile]]
    class_path = compile_java(SOURCES / "java/pom.xml", profile, RUNNER, *sources, flags="-Xlint:all -Werror")
    return ["java", "-Xmx512m", *QUICK_START, "-cp", class_path]
