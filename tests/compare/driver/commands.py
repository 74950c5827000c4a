"""Runs programs to their end."""
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

Command = Sequence[str | Path]


class Failure(Exception):
    """A broker, a measurement or the network failed, and the run continues without it."""


def execute(command: Command, env: dict[str, str] | None = None, cwd: Path | None = None, timeout: float | None = None, prefix: Command = ()) -> str:
    """Runs a program, on the host with this `prefix`, and returns its output."""
    program = Path(command[0]).name
    try:
        process = subprocess.run([*prefix, *command], env=os.environ | (env or {}), cwd=cwd, timeout=timeout, capture_output=True, text=True)
    except subprocess.TimeoutExpired:
        raise Failure(f"{program} timed out after {timeout} s") from None
    if process.returncode != 0:
        raise Failure(f"{program}: {(process.stderr or process.stdout)[-300:]}")
    return process.stdout
