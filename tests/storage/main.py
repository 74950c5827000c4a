"""Measures how storage scales, on real nodes of a Highwater binary. Needs Linux and an idle machine."""

import argparse
import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

from cluster import Failure
from plan import Plan, Row, progress
from rebuild import rebuild
from restarts import restart_cpu, restart_time
from scrub import scrub
from segments import segments
from wal import wal

CASES: dict[str, Callable[[Plan], list[Row]]] = {
    "segments": segments,
    "restart-cpu": restart_cpu,
    "scrub": scrub,
    "rebuild": rebuild,
    "wal": wal,
    "restart-time": restart_time,
}


def absolute(path: str) -> Path:
    return Path(path).resolve()


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="tests/storage/run", description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument
    add("binary", type=absolute, help="the highwater binary to measure")
    add("--case", action="append", choices=CASES, help="run only this case; can be repeated")
    add("--baseline", type=absolute, help="an older binary; without it, restart-time is left out")
    add("--baseline-seconds", type=float, default=60, help="time after which the baseline's restart is extrapolated")
    add("--scale", type=float, default=1, help="factor on all sizes, such as 0.05 for a quick check")
    add("--directory", type=absolute, default=Path(__file__).parents[2] / "target", help="directory for the data")
    add("--segment-directory", type=absolute, default="/dev/shm", help="the same for the case `segments`")
    add("--port", type=int, default=26_000, help="the first of 30 ports on loopback")
    add("-o", "--output", choices=["table", "json"], default="table", help="json prints one line for each row")
    return parser.parse_args()


def format_row(case: str, row: Row, output: str) -> str:
    if output == "json":
        return json.dumps({"case": case, **asdict(row), "ratio": row.ratio})
    value, reference = (f"{number:,.{2 if number < 100 else 0}f} {row.unit:4}" for number in (row.value, row.reference))
    return f"{row.measurement:66} {value:>12} {reference:>12} {row.ratio:6.2f}  {row.note}".rstrip()


def main() -> int:
    arguments = parse_arguments()
    # An exit stops the nodes and deletes their data.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    plan = Plan(**{name: value for name, value in vars(arguments).items() if name not in ("case", "output")})
    plan.directory.mkdir(parents=True, exist_ok=True)
    if arguments.output == "table":
        print(f"{'MEASUREMENT':66} {'VALUE':>7}      {'AGAINST':>7}      {'RATIO':>6}", flush=True)

    failures = 0
    for case in arguments.case or [case for case in CASES if plan.baseline or case != "restart-time"]:
        started = time.monotonic()
        try:
            for row in CASES[case](plan):
                print(format_row(case, row, arguments.output), flush=True)
        except (Failure, OSError, subprocess.TimeoutExpired) as error:
            print(f"{case} failed: {error}", file=sys.stderr)
            failures += 1
        progress(f"{case} took {time.monotonic() - started:.0f} s")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
