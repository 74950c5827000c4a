"""Installs programs into `target/tools`: once for each set of inputs, also if several runs want them at once."""

import fcntl
import hashlib
import re
import shutil
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from harness.options import ROOT
from harness.programs import require_programs, run

TOOLS = ROOT / "target/tools"
INSTALL_TIMEOUT = 1800
QUICK_START = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xshare:auto"]
# Runs the cases of a Java program concurrently.
RUNNER = Path(__file__).with_name("Runner.java")


@contextmanager
def locked(name: str) -> Iterator[None]:
    TOOLS.mkdir(parents=True, exist_ok=True)
    with (TOOLS / f"{name}.lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def install(name: str, files: Mapping[str, str], script: str, lock: str | None = None) -> Path:
    """Returns a directory with `files`, given by path and text, in which a shell script has succeeded."""
    key = hashlib.sha256(repr((sorted(files.items()), script)).encode()).hexdigest()[:12]
    directory = TOOLS / f"{name}-{key}"
    done = directory / ".installed"
    if done.exists():
        return directory

    with locked(lock or directory.name):
        if not done.exists():
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
            for path, text in files.items():
                (directory / path).parent.mkdir(parents=True, exist_ok=True)
                (directory / path).write_text(text)
            run(["sh", "-ec", script], cwd=directory, timeout=INSTALL_TIMEOUT)
            done.touch()
    return directory


def read_files(directory: Path, *patterns: str) -> dict[str, str]:
    paths = (path for pattern in patterns for path in directory.glob(pattern))
    return {str(path.relative_to(directory)): path.read_text() for path in paths}


def maven_jars(pom: Path, profile: str = "") -> str:
    """Returns the class path of a profile's dependencies."""
    require_programs("java", "mvn")
    maven = f"MAVEN_OPTS='{' '.join(QUICK_START)}' mvn -q -B {profile and '-P'} {profile}"
    script = f"{maven} dependency:build-classpath -Dmdep.outputFile=path"
    # Concurrent runs of Maven can corrupt its local repository.
    return (install("jars", {"pom.xml": pom.read_text()}, script, lock="maven") / "path").read_text()


def compile_java(pom: Path, profile: str, *files: Path, texts: Mapping[str, str] = {}, flags: str = "-nowarn") -> str:
    """Compiles files, and further sources given by class name. Returns the class path."""
    require_programs("javac")
    jars = maven_jars(pom, profile)
    sources = {file.name: file.read_text() for file in files} | {f"{name}.java": texts[name] for name in texts}
    quick_start = " ".join(f"-J{option}" for option in QUICK_START)
    script = f'javac {quick_start} -encoding UTF-8 -proc:none {flags} -cp "$(cat path)" *.java'
    return f"{install('java', sources | {'path': jars}, script)}:{jars}"


def example_of(guide: str) -> str:
    """Returns the first Java example of a page in `docs/guides`."""
    return str(re.findall(r"```java\n(.*?)```", (ROOT / "docs/guides" / guide).read_text(), re.S)[0])


def build_go(module: Path, package: str = ".") -> Path:
    """Returns the binary of a package."""
    require_programs("go")
    files = read_files(module, "go.*", "**/*.go")
    return install("go", files, f"go build -buildvcs=false -o program {package}") / "program"


def build_rust(package: Path) -> Path:
    """Returns the binary of a standalone Cargo package, which is named after its directory."""
    require_programs("cargo")
    run(["cargo", "build", "--locked", "--target-dir", TOOLS / "cargo"], cwd=package, timeout=INSTALL_TIMEOUT)
    return TOOLS / "cargo/debug" / package.name


def install_node(package: Path) -> Path:
    """Returns a copy of a package's directory, with its dependencies."""
    require_programs("node", "npm")
    return install("node", read_files(package, "*.json", "*.*js"), "npm install --no-audit --ignore-scripts")


def install_python(package: Path) -> Path:
    """Returns a copy of a directory with a program, beside its requirements and the runner of its cases."""
    files = read_files(package, "*.py", "requirements.txt") | read_files(RUNNER.parent, "case_runner.py")
    return install("python", files, f"{sys.executable} -m pip install -q --target . -r requirements.txt")


def install_conda(*packages: str) -> Path:
    """Returns the prefix of an environment with packages from conda-forge, such as `seaweedfs=4.18`."""
    require_programs("micromamba")
    script = f'micromamba create -q -y -p "$PWD/prefix" -c conda-forge {" ".join(packages)}'
    return install("conda", {}, script, lock="conda") / "prefix"
