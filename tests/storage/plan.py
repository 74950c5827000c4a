"""The options and the results that all cases share."""

import sys
from dataclasses import dataclass
from pathlib import Path

from cluster import Cluster


@dataclass(frozen=True)
class Plan:
    binary: Path
    baseline: Path | None
    baseline_seconds: float
    directory: Path
    segment_directory: Path
    port: int
    scale: float

    def scaled(self, count: int) -> int:
        return max(1, round(count * self.scale))

    def cluster(self, size: int, settings: str = "", parent: Path | None = None) -> Cluster:
        return Cluster(self.binary, parent or self.directory, self.port, size, settings)


@dataclass(frozen=True)
class Row:
    """A measured value, and the one that it is compared with."""

    measurement: str
    value: float
    reference: float
    unit: str
    note: str = ""

    @property
    def ratio(self) -> float:
        return self.value / self.reference


def progress(message: str) -> None:
    print(f"  {message}", file=sys.stderr, flush=True)
