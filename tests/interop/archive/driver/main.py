"""Runs the cases or the benchmarks, each with servers of its own."""

import argparse
import logging
import shutil
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parent / "../../applications/driver"))

from benchmarks import BENCHMARKS  # noqa: E402
from cases import CASES  # noqa: E402
from harness import Setup  # noqa: E402


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/interop/archive/run")
    parser.add_argument("work", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("binary", type=lambda path: Path(path).resolve())
    parser.add_argument("cases", nargs="*", metavar="CASE")
    parser.add_argument("--bench", action="store_true")
    parser.add_argument("--megabytes", type=int, help="the size of the story's topic: 200, or 2,000 with --bench")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the benchmarks' sizes and durations")
    args = parser.parse_intermixed_args()
    cases = {case.__name__: case for case in (BENCHMARKS if args.bench else CASES)}
    if not set(args.cases) <= cases.keys():
        parser.error(f"the cases are {', '.join(cases)}")

    # The clients would log each connection to a killed node.
    logging.getLogger("rdkafka").disabled = True
    megabytes = args.megabytes or (max(20, int(2_000 * args.scale)) if args.bench else 200)
    setup = Setup(args.binary, args.work, args.work, megabytes, args.scale)
    for name in args.cases or cases:
        setup.directory = args.work / "archive" / name
        shutil.rmtree(setup.directory, ignore_errors=True)
        setup.directory.mkdir(parents=True)
        with setup.step(name):
            cases[name](setup)

    if setup.rows:
        print()
        for case, measured, target in [("CASE", "MEASURED", "TARGET"), *setup.rows]:
            print(f"{case:<50}{measured:<56}{target}".rstrip())
    return 1 if setup.failures else 0


if __name__ == "__main__":
    sys.exit(main())
