"""Runs one part: installs its tools, runs each of its commands, and ends the processes that they leave."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from runner.checkout import describe_checkout
from runner.plan import Command, Framework, Part
from runner.results import Result
from runner.tools import Tool

# How long a command has to stop its nodes and unmount their disks.
STOP_SECONDS = 20
PYTEST_NO_TESTS = 5
FAILURE_LINES = 120
TIMED_OUT = 124
# The default of `log.free_bytes_min`, and the files of a few nodes.
FREE_BYTES_MIN = 3 << 30


class Interrupted(Exception):
    """The run has received a signal."""


def show(text: str, end: str = "\n") -> None:
    """Reports progress. Only the table goes to stdout."""
    with suppress(OSError):
        print(("\r\x1b[K" if sys.stderr.isatty() else "") + text + end, end="", file=sys.stderr, flush=True)


@dataclass
class Executor:
    root: Path
    logs: Path
    # The checkout at the start of the run.
    checkout: tuple[str, bytes]
    # The seconds after which a command counts as hanging.
    timeout: float
    is_verbose: bool = False
    stop: threading.Event = field(default_factory=threading.Event)
    # Whether the checkout has differed since then. Later parts may use programs that were built meanwhile.
    is_modified: bool = False
    _tools: dict[Tool, bool] = field(default_factory=dict)
    _installing: threading.Lock = field(default_factory=threading.Lock)

    @property
    def commit(self) -> str:
        commit, _ = self.checkout
        return commit.rstrip("+") + "+" if self.is_modified else commit

    def log(self, part: Part) -> Path:
        return self.logs / f"{part.name}.log"

    def has_run_test(self, part: Part, word: str) -> bool:
        """Whether the part's log names a test, of libtest or of `pytest -v`, with this word."""
        text = self.log(part).read_text(errors="replace") if self.log(part).exists() else ""
        return any(word.lower() in name.lower() for name in re.findall(r"^test .+ \.\.\.|^\S+\.py::.+", text, re.M))

    def run(self, part: Part) -> Result:
        started = time.monotonic()
        self.logs.mkdir(parents=True, exist_ok=True)
        self.log(part).write_text("")

        result = Result(part.name)
        missing = [tool for tool in part.tools if not self._provide(tool, part)]
        result.not_run += [f"{tool.name} is not available; {tool.advice}" for tool in missing]
        if not missing:
            for command in part.commands:
                self._run_command(command, part, result)
                self.is_modified = describe_checkout(self.root) != self.checkout or self.is_modified

        # Root can go on building in a file system's reserve, which nodes do not count.
        for directory in {self.root, Path(tempfile.gettempdir())}:
            if result.failed and (free := shutil.disk_usage(directory).free) < FREE_BYTES_MIN:
                show(f"{part.name}: {directory} has only {free >> 20} MiB free, so nodes may reject all records")

        result.commit = self.commit
        result.seconds = time.monotonic() - started
        return result

    def _provide(self, tool: Tool, part: Part) -> bool:
        # Other parts wait for the lock, so this does not run at low priority.
        part = replace(part, is_background=False)
        with self._installing:
            if tool not in self._tools:
                status, _ = self._shell(tool.probe, part)
                if status and tool.install:
                    show(f"{part.name}: installing {tool.name}")
                    _, output = self._shell(tool.install, part)
                    status, _ = self._shell(tool.probe, part)
                    if status:
                        self._show_failure(output)
                self._tools[tool] = status == 0
            return self._tools[tool]

    def _run_command(self, command: Command, part: Part, result: Result) -> None:
        line = str(command)
        junit = self.log(part).with_suffix(".xml")
        if command.framework is Framework.PYTEST:
            junit.unlink(missing_ok=True)
            line += f" --junitxml={shlex.quote(str(junit))}"

        status, output = self._shell(line, part)

        total_before = result.total
        failed_before = len(result.failed)
        match command.framework:
            case Framework.LIBTEST:
                result.add_libtest(output)
            case Framework.PYTEST:
                result.add_junit(junit)
                status = 0 if status == PYTEST_NO_TESTS else status
            case Framework.NONE:
                result.passed += status == 0

        if status == TIMED_OUT:
            result.failed.append(f"`{command}` timed out")
        elif status and len(result.failed) == failed_before:
            result.failed.append(f"`{command}` exited with {status}")
        elif result.total == total_before and not command.filters:
            result.not_run.append(f"`{command}` has no test")
        if status:
            self._show_failure(output)

    def _show_failure(self, output: str) -> None:
        if not self.is_verbose:
            # libtest reports the failures of each binary at the end of that binary's output.
            output = "".join(re.findall(r"^failures:\n.*?^test result: FAILED.*?\n", output, re.M | re.S)) or output
            lines = [line for line in output.splitlines() if line and not line.endswith(" ... ok")]
            show("\n".join(lines[-FAILURE_LINES:]))

    def _shell(self, line: str, part: Part) -> tuple[int, str]:
        """Returns the exit status and the output, which is also appended to the part's log."""
        priority = ["nice", "-n", "19"] if part.is_background else []
        arguments = [*priority, "bash", "-e", "-o", "pipefail", "-c", line]
        with self.log(part).open("a") as log, self.log(part).open(errors="replace") as reader:
            print(f"\n$ {line}", file=log, flush=True)
            reader.seek(0, os.SEEK_END)
            process = subprocess.Popen(
                arguments, cwd=self.root, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0
            )

            started = time.monotonic()
            status, output = None, ""
            try:
                while status is None:
                    with suppress(subprocess.TimeoutExpired):
                        status = process.wait(0.5)
                    if self.stop.is_set():
                        raise Interrupted
                    output += (new := reader.read())
                    seconds = time.monotonic() - started
                    self._show_progress(part, seconds, output, new)
                    if status is None and seconds > self.timeout:
                        status = TIMED_OUT
            finally:
                _end_process_group(process)
        return status, output

    def _show_progress(self, part: Part, seconds: float, output: str, new: str) -> None:
        if self.is_verbose:
            print(new, end="", file=sys.stderr, flush=True)
        elif sys.stderr.isatty() and not part.is_background:
            last = "".join(filter(str.isprintable, output[-1000:].rstrip().rpartition("\n")[2]))
            show(f"{part.name}, {seconds:.0f} s: {last}"[: shutil.get_terminal_size().columns - 1], end="")


def _end_process_group(process: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGTERM)
        deadline = time.monotonic() + STOP_SECONDS
        while time.monotonic() < deadline:
            process.poll()
            os.killpg(process.pid, 0)
            time.sleep(0.05)
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
