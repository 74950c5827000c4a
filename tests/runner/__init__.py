"""The program `tests/run`. It uses only the standard library, because it installs everything else."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
