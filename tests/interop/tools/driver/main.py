"""Starts Highwater or Kafka, and runs the cases."""

import argparse
import logging
import shutil
import sys
import time
import traceback
from pathlib import Path

sys.path += [str(Path(__file__).parent / it) for it in ("../../applications/driver", "../../mirror/driver")]

import replays  # noqa: E402
from lag_monitors import lag_monitors  # noqa: E402
from mirror_maker import mirror_maker  # noqa: E402
from targets import start_highwater, start_kafka  # noqa: E402

# The lag monitors come last, because their case kills a node.
CASES = {it.__name__: it for it in (*replays.CASES, mirror_maker, lag_monitors)}


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/interop/tools/run", epilog=f"cases: {', '.join(CASES)}")
    parser.add_argument("work", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--kafka", action="store_true", help="test Apache Kafka instead of a binary")
    parser.add_argument("names", nargs="*", metavar="BINARY|CASE")
    args = parser.parse_intermixed_args()
    if not args.kafka and not (args.names and Path(args.names[0]).is_file()):
        parser.error("name the `highwater` binary, or use --kafka")
    selected = args.names[0 if args.kafka else 1 :] or list(CASES)
    if unknown := set(selected) - set(CASES):
        parser.error(f"unknown cases {sorted(unknown)}; choose from {', '.join(CASES)}")

    # The clients would log each connection to a killed node.
    logging.getLogger("rdkafka").disabled = True
    directory = args.work / ("tools-on-kafka" if args.kafka else "tools-on-highwater")
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()

    failures = 0
    with start_kafka(directory) if args.kafka else start_highwater(Path(args.names[0]).resolve(), directory) as target:
        for name in selected:
            started = time.monotonic()
            try:
                CASES[name](target)
                print(f"ok      {name} ({time.monotonic() - started:.0f} s)", flush=True)
            except Exception:
                failures += 1
                print(f"FAILED  {name}\n{traceback.format_exc()}", flush=True)
    print(f"{len(selected) - failures} passed, {failures} failed")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
