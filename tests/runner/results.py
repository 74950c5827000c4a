"""The result of a part: how it is read from its commands' reports, and how it is stored."""

import json
import re
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path
from xml.etree import ElementTree


class Status(StrEnum):
    PASSED = "passed"
    FAILED = "FAILED"
    NOT_RUN = "NOT RUN"
    EXCLUDED = "excluded"


@dataclass
class Result:
    """Counts tests. A command without a test framework counts as one."""

    part: str
    commit: str = "-"
    passed: int = 0
    failed: list[str] = field(default_factory=list)
    not_run: list[str] = field(default_factory=list)
    expected_failures: list[str] = field(default_factory=list)
    seconds: float = 0
    is_excluded: bool = False

    @property
    def status(self) -> Status:
        if self.is_excluded:
            return Status.EXCLUDED
        return Status.FAILED if self.failed else Status.NOT_RUN if self.not_run else Status.PASSED

    @property
    def total(self) -> int:
        return self.passed + len(self.failed) + len(self.not_run) + len(self.expected_failures)

    def add_libtest(self, output: str) -> None:
        """libtest can neither skip at run time nor expect a failure, so such tests print a line that says so."""
        self.passed += sum(map(int, re.findall(r"^test result: \S+ (\d+) passed", output, re.M)))
        for names in re.findall(r"^failures:\n((?:    .+\n)+)\ntest result: ", output, re.M):
            self.failed += [name.strip() for name in names.splitlines()]
        self.not_run += re.findall(r"\bnot run: (.+)", output)
        self.expected_failures += re.findall(r"\bexpected failure: (.+)", output)

    def add_junit(self, report: Path) -> None:
        try:
            cases = ElementTree.parse(report).iter("testcase")
        except OSError, ElementTree.ParseError:
            self.failed.append("pytest wrote no report")
            return

        # pytest reports a test that was interrupted without its name.
        for case in (case for case in cases if case.get("name")):
            name = f"{case.get('classname')}.{case.get('name')}"
            if case.find("failure") is not None or case.find("error") is not None:
                self.failed.append(name)
            elif skips := case.findall("skipped"):
                for skip in skips:
                    outcomes = self.expected_failures if skip.get("type") == "pytest.xfail" else self.not_run
                    outcomes.append(f"{name}: {skip.get('message')}")
            else:
                self.passed += 1


class Store:
    """A directory with the result of each part in a file of its own."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def load(self, part: str) -> Result | None:
        """Returns `None` for a damaged file too, so that its part runs again."""
        try:
            return Result(**json.loads((self.directory / f"{part}.json").read_text()))
        except OSError, ValueError, TypeError:
            return None

    def save(self, result: Result) -> None:
        self.directory.mkdir(parents=True, exist_ok=True)
        (self.directory / f"{result.part}.json").write_text(json.dumps(asdict(result)))
