"""Starts Kafka and Highwater, and runs the cases or the benchmarks."""

import argparse
import logging
import shutil
import sys
import time
import traceback
from pathlib import Path

sys.path += [str(Path(__file__).parent / it) for it in ("../../applications/driver", "../../../compare/driver")]

from apache_kafka import Kafka  # noqa: E402
from benchmarks import BENCHMARKS  # noqa: E402
from cases import CASES  # noqa: E402
from mirrors import Setup, start_highwater  # noqa: E402


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/interop/mirror/run")
    parser.add_argument("work", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("binary", type=lambda path: Path(path).resolve())
    parser.add_argument("--only", nargs="+", choices=[it.__name__ for it in CASES + BENCHMARKS])
    parser.add_argument("--bench", action="store_true")
    parser.add_argument("--megabytes", type=int, default=2_000, help="the backlog of the benchmarks")
    args = parser.parse_args()

    # The clients would log each connection to a killed node.
    logging.getLogger("rdkafka").disabled = True
    directory = args.work / "mirror"
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    failures = 0
    # A benchmark's source has one node, so that it leaves the processors to the mirror.
    with Kafka(args.work, directory, nodes=1 if args.bench else 3) as kafka:
        with start_highwater(args.binary, directory, "first", 8900) as highwater:
            setup = Setup(kafka, kafka.broker(), highwater, args.work, directory, args.megabytes)
            for case in BENCHMARKS if args.bench else CASES:
                if args.only and case.__name__ not in args.only:
                    continue
                started = time.monotonic()
                try:
                    case(setup)
                    print(f"ok      {case.__name__} ({time.monotonic() - started:.0f} s)", flush=True)
                except Exception:
                    failures += 1
                    print(f"FAILED  {case.__name__}\n{traceback.format_exc()}", flush=True)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
