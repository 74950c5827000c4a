"""Identifies the code that a run tests."""

import os
import subprocess
from pathlib import Path


def describe_checkout(root: Path) -> tuple[str, bytes]:
    """Returns the commit, followed by `+` if there are uncommitted changes, and bytes that identify those."""

    def git(*arguments: str, stdin: bytes = b"") -> bytes:
        return subprocess.run(["git", *arguments], cwd=root, input=stdin, capture_output=True, check=True).stdout

    try:
        untracked = git("ls-files", "--others", "--exclude-standard")
        changes = git("diff", "HEAD") + untracked + git("hash-object", "--stdin-paths", stdin=untracked)
        return git("rev-parse", "--short=8", "HEAD").decode().strip() + ("+" if changes else ""), changes
    except OSError, subprocess.CalledProcessError:
        # Nothing shows that the code is unchanged, so the run cannot be continued.
        return "unknown", os.urandom(8)
