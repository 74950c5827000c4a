"""Builds the replays, once for each run."""

import shutil
from functools import cache
from pathlib import Path

from clients import require_programs
from java import QUICK_START, build, compile_java

SOURCES = Path(__file__).parent.parent
CLASSES = {"consoles": ["Replay", "Consoles"], "services": ["Replay", "Strimzi", "SchemaRegistry"]}


@cache
def go_program(work: Path) -> str:
    require_programs("go")
    directory = work / "tools-go"
    shutil.copytree(SOURCES / "go", directory, dirs_exist_ok=True)
    build(directory, "go build -buildvcs=false -o tools .")
    return str(directory / "tools")


@cache
def java_command(work: Path, profile: str) -> list[str]:
    directory = work / f"tools-{profile}"
    directory.mkdir(exist_ok=True)
    sources = {name: (SOURCES / f"java/{name}.java").read_text() for name in CLASSES[profile]}
    class_path = compile_java(directory, SOURCES / "java/pom.xml", profile, sources)
    return ["java", "-Xmx512m", *QUICK_START, "-cp", class_path]
