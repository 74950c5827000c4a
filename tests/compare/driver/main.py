"""The command line of `tests/compare/run`. The first argument is the working directory."""
import argparse
import datetime
import fcntl
import json
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path

import chart
import machine
import report
from brokers import PEERS, Broker, Highwater
from brokers.base import SOURCES, Failure, Setup, execute
from clients import NotRun, require_programs
from plan import BASELINE, CASES, SUBJECTS
from results import Results
from rounds import Job, Run

FORMATS = {"table": report.as_text, "markdown": report.as_markdown, "json": report.as_json, "svg": chart.svg}
INTERRUPTED = 130


def executable(text: str) -> Path:
    if not (os.path.isfile(text) and os.access(text, os.X_OK)):
        raise argparse.ArgumentTypeError(f"{text} is not an executable file; build one with `cargo build --release`")
    return Path(text).resolve()


def at_least(lowest: int) -> Callable[[str], int]:
    def integer(text: str) -> int:
        if int(text) < lowest:
            raise argparse.ArgumentTypeError(f"must be at least {lowest}")
        return int(text)

    return integer


def parse_arguments(arguments: list[str]) -> argparse.Namespace:
    subjects, cases = [it.name for it in SUBJECTS], [it.name for it in CASES]
    parser = argparse.ArgumentParser(prog="tests/compare/run", description="Compares Highwater with other brokers on this machine, which should be idle.")
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument("binary", nargs="?", type=executable, metavar="BINARY", help="an optimized build of highwater")
    source.add_argument("--from", dest="saved", type=Path, metavar="FILE", help="report the JSON of an earlier run instead of measuring")
    parser.add_argument("--baseline", type=executable, metavar="BINARY", help="an earlier build to compare with")
    parser.add_argument("--subjects", nargs="+", choices=subjects, default=subjects, metavar="NAME", help=f"default: {' '.join(subjects)}")
    parser.add_argument("--cases", nargs="+", choices=cases, default=cases, metavar="NAME", help=f"default: {' '.join(cases)}; 12x64 is 12 partitions with 64 records in flight")
    parser.add_argument("--rounds", type=at_least(1), default=5, metavar="N", help="default: %(default)s")
    parser.add_argument("--seconds", type=at_least(1), default=2, metavar="N", help="length of each measurement; default: %(default)s")
    parser.add_argument("--warm-up", type=at_least(0), default=40, metavar="SECONDS", help="for each cluster of JVMs; default: %(default)s")
    parser.add_argument("-o", "--output", choices=FORMATS, default="table", help="default: %(default)s")
    parser.add_argument("--update-docs", action="store_true", help="replace the results in README.md and on the benchmark page, without targets and the baseline")
    return parser.parse_args(arguments)


def select_jobs(args: argparse.Namespace, setup: Setup) -> dict[Broker, list[Job]]:
    subjects = [it for it in SUBJECTS if it.name in args.subjects and (args.baseline or it != BASELINE)]
    by_name: dict[str, list[Job]] = {}
    for subject in subjects:
        by_name.setdefault(subject.broker, []).extend((subject, case) for case in subject.cases if case.name in args.cases)

    def create(name: str) -> Broker:
        return PEERS[name](name, setup) if name in PEERS else Highwater(name, setup, args.baseline if name == BASELINE.broker else args.binary)

    return {create(name): sorted(jobs, key=lambda job: CASES.index(job[1])) for name, jobs in by_name.items() if jobs}


def measure(args: argparse.Namespace, work: Path) -> tuple[Results, bool]:
    """Returns the results, and whether the run reached its end."""
    setup = Setup(work, machine.measure_sync_seconds(work))
    jobs = select_jobs(args, setup)
    if not jobs:
        raise Failure("the selected subjects run none of the selected cases; the subject `baseline` also needs --baseline")

    print("building the load", file=sys.stderr)
    require_programs("go")
    execute(["go", "build", "-buildvcs=false", "-o", work / "load", "."], cwd=SOURCES / "load")

    results = Results(datetime.date.today().isoformat(), machine.describe(work, setup.sync_seconds), args.rounds, args.seconds, args.warm_up)
    is_complete = True
    try:
        Run(jobs, results).run()
    except KeyboardInterrupt:
        results.failures.append("the run was interrupted, so some figures have fewer rounds")
        is_complete = False

    saved = work / f"results-{datetime.datetime.now():%Y%m%d-%H%M%S}.json"
    saved.write_text(report.as_json(results))
    print(f"saved {saved}\n", file=sys.stderr)
    return results, is_complete


def read_results(path: Path) -> Results:
    try:
        return Results.from_json(json.loads(path.read_text()))
    except (ValueError, KeyError, TypeError) as error:
        raise Failure(f"{path} is not the JSON of a run: {error!r}") from None


def main() -> int:
    work, args = Path(sys.argv[1]), parse_arguments(sys.argv[2:])
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)

    if args.saved:
        results, is_complete = read_results(args.saved), True
    else:
        with (work / "lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise Failure(f"another comparison is running in {work}; wait for it to end") from None
            results, is_complete = measure(args, work)

    print(FORMATS[args.output](results), end="")
    if not is_complete:
        return INTERRUPTED
    if args.update_docs:
        report.update_docs(results, SOURCES.parents[1])
    return 1 if results.failures else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (Failure, NotRun, OSError, ValueError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
