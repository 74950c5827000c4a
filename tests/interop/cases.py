"""Makes a test of each case of each client, although the cases run concurrently: most of a case is spent waiting.

A client's program takes a prefix and cases, and prints `case CASE ok` or `case CASE FAILED REASON` for each.
"""

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol, Self

import pytest

from harness import TIMEOUT, Program, options, wait_until
from harness.tools import QUICK_START
from harness.waiting import TimedOut

# The cases of each client.
Cases = Mapping[str, Sequence[str]]


def each_case(cases: Cases, short: Cases | None = None, highwater_only: Collection[str] = ()) -> pytest.MarkDecorator:
    """Gives a test the parameters `name`, which is the client's, and `case`."""

    def marks(name: str, case: str) -> list[pytest.MarkDecorator]:
        applies = {"short": case in (short or {}).get(name, ()), "highwater_only": case in highwater_only}
        return [getattr(pytest.mark, mark) for mark in applies if applies[mark]]

    rows = [pytest.param(name, case, marks=marks(name, case)) for name in cases for case in cases[name]]
    return pytest.mark.parametrize(("name", "case"), rows)


def selected(request: pytest.FixtureRequest, test: Callable[..., None]) -> Cases:
    """Returns the cases of a test that this run includes."""
    cases: dict[str, list[str]] = {}
    for item in request.session.items:
        if isinstance(item, pytest.Function) and item.function is test:
            cases.setdefault(str(item.callspec.params["name"]), []).append(str(item.callspec.params["case"]))
    return cases


@contextmanager
def thread_pool(threads: int) -> Iterator[ThreadPoolExecutor]:
    """Cancels the calls that have not started if the run ends early."""
    pool = ThreadPoolExecutor(threads)
    try:
        yield pool
    finally:
        pool.shutdown(cancel_futures=True)


def original_address(broker: str) -> str | None:
    """Returns the address of the broker to test instead of Highwater, if there is one."""
    address = options.originals.get(broker)
    assert address or not options.originals, f"this suite takes `--original {broker}=ADDRESS`"
    return address


class Target(Protocol):
    @property
    def env(self) -> dict[str, str]:
        """The variables from which programs read the broker's addresses."""


@dataclass
class Client:
    name: str
    logs: Path
    # What precedes the main class, script or binary.
    launcher: list[str]
    main: str

    @classmethod
    def java(cls, name: str, logs: Path, class_path: str, main: str) -> Self:
        # With equal priority, the hundreds of threads of concurrent cases would starve the nodes on a small machine.
        launcher = ["java"] if name == "bench" else ["nice", "java", *QUICK_START]
        launcher += [f"-Duser.home={logs}", "-Drocketmq.namesrv.domain=localhost"]
        return cls(name, logs, [*launcher, "-cp", class_path], main)

    def start(self, broker: Target, *args: str, main: str | None = None, env: Mapping[str, str] = {}) -> Program:
        # Clients write logs and the offsets of broadcasting consumers below the home directory.
        env = {**broker.env, "HOME": str(self.logs), "ROCKETMQ_GO_LOG_LEVEL": "warn", **env}
        return Program([*self.launcher, main or self.main, *args], self.logs / self.name, env=env)

    def run(self, broker: Target, prefix: str, cases: Sequence[str], env: Mapping[str, str] = {}) -> Program:
        """Runs cases in one process. One that hangs has no outcome, and does not fail the others."""
        with self.start(broker, prefix, *cases, env=env) as program, suppress(TimedOut):
            wait_until("the cases", lambda: program.process.poll() is not None, 3 * TIMEOUT)
        return program


def assert_passed(program: Program, case: str) -> None:
    outcomes = re.findall(rf"^case {case} (.*?) *$", program.out.read_text(), re.M)
    assert outcomes, f"no outcome; {program.err} ends with: {program.err.read_text()[-1000:]}"
    assert outcomes == ["ok"], f"{outcomes}; see {program.err}"
