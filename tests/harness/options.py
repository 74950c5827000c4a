"""The options of a run. `conftest.py` sets them before it collects the tests."""

import tempfile
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


@dataclass
class Options:
    binary: Path = ROOT / "target/release/highwater"
    # The brokers to test instead of Highwater, by name. The address is empty if the suite starts the broker.
    originals: dict[str, str] = field(default_factory=dict)
    # The directory for the files of nodes and programs; set before the first test.
    scratch: Path | None = None

    def new_directory(self, name: str) -> Path:
        return Path(tempfile.mkdtemp(prefix=f"{name}-", dir=self.scratch))


options = Options()
