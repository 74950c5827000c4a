"""The table at the end of a run."""

import json
from collections.abc import Sequence
from dataclasses import asdict

from runner.results import Result, Status

PART_MINUTES_MAX = 40
HEADER = ("PART", "RESULT", "PASSED", "FAILED", "NOT RUN", "EXPECTED FAILURES", "MINUTES", "COMMIT")
ROW = "{:22} {:8} {:>7} {:>7} {:>8} {:>18} {:>8}  {}"


def has_passed(results: Sequence[Result]) -> bool:
    return all(result.status in (Status.PASSED, Status.EXCLUDED) for result in results)


def as_json(results: Sequence[Result], seconds: float) -> str:
    parts = [asdict(result) | {"status": result.status.name.lower()} for result in results]
    return json.dumps({"passed": has_passed(results), "seconds": seconds, "parts": parts}, indent=2)


def as_table(results: Sequence[Result], seconds: float) -> str:
    total = Result("total", commit="", seconds=seconds)
    for result in results:
        total.passed += result.passed
        total.failed += [f"FAILED: {result.part}: {name}" for name in result.failed]
        total.not_run += [f"NOT RUN: {result.part}: {name}" for name in result.not_run]
        total.expected_failures += [f"expected failure: {result.part}: {name}" for name in result.expected_failures]

    slow = [
        f"over {PART_MINUTES_MAX} minutes: {result.part}"
        for result in results
        if result.seconds > 60 * PART_MINUTES_MAX
    ]
    details = [*slow, *total.expected_failures, *total.not_run, *total.failed]
    summary = f"{total.passed} passed, {len(total.failed) + len(total.not_run)} failed"
    return "\n".join([*details, "", ROW.format(*HEADER), *map(_row, [*results, total]), "", summary])


def _row(result: Result) -> str:
    counts = result.passed, len(result.failed), len(result.not_run), len(result.expected_failures)
    return ROW.format(result.part, result.status, *counts, f"{result.seconds / 60:.1f}", result.commit).rstrip()
