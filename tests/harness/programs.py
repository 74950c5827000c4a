"""Runs programs. Neither they nor their children outlive this process, however it ends."""

import itertools
import os
import shutil
import signal
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from subprocess import PIPE
from typing import Any, Self
from unittest import SkipTest

from harness.options import options
from harness.waiting import TIMEOUT

Command = Sequence[object]
Environment = Mapping[str, str]

# Only this process has the pipe's write end. A guard in each process group kills the group when that end closes.
GUARD_PIPE, _ = os.pipe()
GUARD = f'(trap "" HUP INT TERM; exec </dev/fd/{GUARD_PIPE} >/dev/null 2>&1; read _; kill -KILL 0) & exec "$@"'


class NotRun(SkipTest):
    """This machine lacks something that a test needs. The test is skipped, which fails `tests/run`."""


def require_programs(*programs: str) -> None:
    for program in programs:
        if not shutil.which(program):
            raise NotRun(f"{program} is not installed")


class Process(subprocess.Popen[Any]):
    """A `Popen` with its own process group, which `kill` and the end of its `with` block kill as a whole."""

    def __init__(self, command: Command, env: Environment | None = None, **popen: Any) -> None:
        # Neither the user's clusters nor the user's cloud account may reach a program.
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "HIGHWATER"))}
        super().__init__(
            ["sh", "-c", GUARD, "sh", *map(str, command)],
            env={**inherited, **(env or {})},
            pass_fds=[GUARD_PIPE],
            process_group=None if popen.get("start_new_session") else 0,
            stdin=popen.pop("stdin", subprocess.DEVNULL),
            **popen,
        )
        self.args, self.is_killed = list(map(str, command)), False

    def kill(self) -> None:
        # The guard keeps the group's id from being reused, until the first kill.
        if not self.is_killed:
            self.is_killed = True
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)

    def __exit__(self, *error: Any) -> None:
        self.kill()
        super().__exit__(*error)


def attempt(
    command: Command, stdin: str | bytes = "", timeout: float = TIMEOUT, **popen: Any
) -> subprocess.CompletedProcess[str]:
    """Runs a command that may fail. `env` adds to the environment."""
    with Process(command, stdin=PIPE, stdout=PIPE, stderr=PIPE, **popen) as process:
        printed = process.communicate(stdin.encode() if isinstance(stdin, str) else stdin, timeout)
    out, err = (data.decode(errors="replace") for data in printed)
    return subprocess.CompletedProcess(process.args, process.returncode, out, err)


def output_of(done: subprocess.CompletedProcess[str]) -> str:
    if done.returncode:
        printed = done.stdout[-2000:] + done.stderr[-2000:]
        raise AssertionError(f"`{' '.join(done.args)[-500:]}` exited with {done.returncode}: {printed}")
    return done.stdout


def run(command: Command, **how: Any) -> str:
    """Returns the output of a command that must succeed. Takes the options of `attempt`."""
    return output_of(attempt(command, **how))


class Program:
    """A running program, whose output goes to files named after `log`. Leaving its `with` block kills it."""

    count = itertools.count()

    def __init__(
        self,
        command: Command,
        log: Path | None = None,
        restarts_max: int = 0,
        env: Environment | None = None,
        cwd: Path | None = None,
    ) -> None:
        stem = f"{log or options.new_directory('program') / 'output'}.{next(self.count)}"
        self.out, self.err = Path(f"{stem}.out"), Path(f"{stem}.err")
        self.command, self.env, self.cwd = command, env, cwd
        self.restarts, self.restarts_max = 0, restarts_max
        self.start()

    def start(self) -> None:
        with self.out.open("a") as out, self.err.open("a") as err:
            self.process = Process(self.command, self.env, cwd=self.cwd, stdin=PIPE, stdout=out, stderr=err, bufsize=0)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.__exit__(None, None, None)

    def check(self, *codes: int | None) -> None:
        """Checks the exit code, which is None while the program runs."""
        code = self.process.poll()
        assert code in codes, f"{self.err}: exit code {code}: {self.err.read_text(errors='replace')[-1000:]}"

    def feed(self, lines: Iterable[object]) -> None:
        self.check(None)
        assert self.process.stdin
        self.process.stdin.write("".join(f"{line}\n" for line in lines).encode())

    def finish(self, timeout: float = TIMEOUT) -> str:
        """Ends the input, waits for success, and returns the output."""
        assert self.process.stdin
        self.process.stdin.close()
        self.process.wait(timeout)
        self.check(0)
        return self.out.read_text()

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(TIMEOUT)
        self.check(0, 128 + signal.SIGTERM)

    def kill(self) -> None:
        self.check(None)
        self.__exit__()

    def printed(self) -> list[str]:
        """Lists the complete lines of the output."""
        return self.out.read_text().split("\n")[:-1]

    def lines(self) -> list[str]:
        """Like `printed`, for a program that must be running. Restarts it after an error, `restarts_max` times."""
        if self.process.poll() == 1 and self.restarts < self.restarts_max:
            self.restarts += 1
            self.__exit__()
            self.start()
        self.check(None)
        return self.printed()
