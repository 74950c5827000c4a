"""What a case gets: its options, a directory, and the means to start servers and report steps."""

import shutil
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from clients import NotRun, require_programs
from java import build
from nodes import FAST_INTERVALS, SMALL_LOG, Nodes, Section
from seaweed import Seaweed, install

HERE = Path(__file__).parent


@dataclass
class Setup:
    binary: Path
    work: Path
    directory: Path
    megabytes: int
    scale: float
    failures: list[str] = field(default_factory=list)
    # The benchmarks' table: case, measurement and target.
    rows: list[tuple[str, str, str]] = field(default_factory=list)

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Reports the outcome of its block. The run continues after a failure."""
        failures, started = len(self.failures), time.monotonic()
        try:
            yield
            outcome = "ok" if len(self.failures) == failures else "FAILED"
            print(f"{outcome:<8}{name} ({time.monotonic() - started:.0f} s)", flush=True)
        except NotRun as reason:
            print(f"not run {name}: {reason}", flush=True)
        except Exception:
            self.failures.append(name)
            print(f"FAILED  {name}\n{traceback.format_exc()}", flush=True)

    def seaweed(self) -> Seaweed:
        return Seaweed(install(self.work), self.directory)

    @contextmanager
    def nodes(self, archive: Section, log: Section = SMALL_LOG) -> Iterator[Nodes]:
        with Nodes(self.binary, self.directory, archive, log) as nodes:
            nodes.start()
            yield nodes

    @contextmanager
    def cluster(self, object_bytes: int = 1 << 20) -> Iterator[tuple[Seaweed, Nodes]]:
        with self.seaweed() as s3, self.nodes({**s3.section(), **FAST_INTERVALS, "object_bytes": object_bytes}) as it:
            yield s3, it

    def go_program(self, name: str, suite: str) -> Path:
        """Builds `go/NAME.go` with the client that another suite has pinned."""
        require_programs("go")
        directory = self.work / f"archive-{name}"
        shutil.copytree(HERE / "../.." / suite / "go", directory, dirs_exist_ok=True)
        shutil.copy(HERE / f"../go/{name}.go", directory / "main.go")
        build(directory, "go build -buildvcs=false -o interop .")
        return directory / "interop"
