"""The command line of `tests/compare/run`."""
import argparse
import datetime
import fcntl
import json
import math
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

from compare.driver import bottleneck, chart, machine, network, report
from compare.driver.brokers import PEERS, Broker, Highwater
from compare.driver.brokers.base import SOURCES, Setup
from compare.driver.commands import Failure, execute
from compare.driver.plan import BASELINE, CASES, DISTANT, HIGHWATER, ON_LOOPBACK, SUBJECTS, Link
from compare.driver.results import Results
from compare.driver.rounds import STOP_SIGNALS, Job, Progress, Run, one_line
from harness import ROOT, NotRun, require_programs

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


def below(limit: float) -> Callable[[str], float]:
    def number(text: str) -> float:
        if not 0 <= float(text) < limit:
            raise argparse.ArgumentTypeError(f"must be at least 0 and below {limit:g}")
        return float(text)

    return number


def parse_arguments(arguments: list[str]) -> argparse.Namespace:
    subjects, cases = [it.name for it in SUBJECTS], [it.name for it in CASES]
    parser = argparse.ArgumentParser(prog="tests/compare/run", description="Compares Highwater with other brokers on this machine, which should be idle.")
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument("binary", nargs="?", type=executable, metavar="BINARY", help="an optimized build of highwater")
    source.add_argument("--from", dest="saved", type=Path, metavar="FILE", help="report the JSON of an earlier run instead of measuring")
    parser.add_argument("--baseline", type=executable, metavar="BINARY", help="an earlier build to compare with")
    parser.add_argument("--subjects", nargs="+", choices=subjects, default=subjects, metavar="NAME", help=f"default: {' '.join(subjects)}")
    parser.add_argument(
        "--cases", nargs="+", choices=cases, default=[it for it in cases if it != DISTANT.name], metavar="NAME",
        help=f"{' '.join(cases)}; default: all but {DISTANT.name}; 12x64 is 12 partitions with 64 records in flight",
    )
    parser.add_argument("--delay", type=below(1000), default=0, metavar="MS", help="round trip between two hosts; that from the client is half as long")
    parser.add_argument("--loss", type=below(100), default=0, metavar="PERCENT", help="packets lost in each direction")
    parser.add_argument("--bandwidth", type=below(math.inf), default=0, metavar="MBIT", help="Mbit/s to and from each host; default: unlimited")
    parser.add_argument("--beside-tcp", action="store_true", help="only measure how Highwater and a TCP stream share the --bandwidth")
    parser.add_argument("--loopback", action="store_true", help="run everything on loopback instead of in network namespaces")
    parser.add_argument("--rounds", type=at_least(1), default=3, metavar="N", help="default: %(default)s")
    parser.add_argument("--seconds", type=at_least(1), default=3, metavar="N", help="least length of each measurement; default: %(default)s")
    parser.add_argument("--short", action="store_true", help="do not lengthen Highwater's measurements until they include the recycling of its WAL")
    parser.add_argument("--warm-up", type=at_least(0), default=40, metavar="SECONDS", help="for each cluster of JVMs; default: %(default)s")
    parser.add_argument("-o", "--output", choices=FORMATS, default="table", help="default: %(default)s")
    parser.add_argument("--update-docs", action="store_true", help="replace the results in README.md and on the benchmark page, without targets and the baseline")
    args = parser.parse_args(arguments)
    args.link = Link(args.delay, args.loss, args.bandwidth)
    if args.loopback and args.link != Link():
        parser.error("--delay, --loss and --bandwidth need network namespaces; remove --loopback")
    if args.short and args.update_docs:
        parser.error("the docs describe measurements that include recycling; remove --short")
    if args.beside_tcp and not (args.binary and args.bandwidth):
        parser.error("--beside-tcp needs a binary and --bandwidth")
    return args


def connect(link: Link, load: Path, stack: ExitStack, results: Results) -> network.Network:
    """Returns hosts in namespaces that last as long as `stack`, or else loopback."""
    try:
        hosts = stack.enter_context(network.namespaces(link, load))
    except (Failure, OSError) as error:
        results.skipped.append(f"network namespaces, so the run uses loopback without delay, loss or a bandwidth limit: {one_line(error)}")
        print(f"skipped {results.skipped[-1]}", file=sys.stderr)
        return network.LOOPBACK

    results.link, results.capacity = link, network.capacity(hosts, load)
    print(network.describe(link), results.capacity, sep="\n", file=sys.stderr)
    return hosts


def select_jobs(args: argparse.Namespace, setup: Setup) -> dict[Broker, list[Job]]:
    subjects = [it for it in SUBJECTS if it.name in args.subjects and (args.baseline or it.broker != BASELINE.broker)]
    if setup.network == network.LOOPBACK:
        subjects = [it for it in subjects if it != ON_LOOPBACK]
    by_name: dict[str, list[Job]] = {}
    for subject in subjects:
        cases = [it for it in subject.cases if it.name in args.cases and it.sync_delay_ms == setup.sync_delay_ms]
        by_name.setdefault(subject.broker, []).extend((subject, case) for case in cases)

    def create(name: str) -> Broker:
        if name == ON_LOOPBACK.broker:
            return Highwater(name, replace(setup, network=network.LOOPBACK), args.binary)
        return PEERS[name](name, setup) if name in PEERS else Highwater(name, setup, args.baseline if name == BASELINE.broker else args.binary, args.binary)

    return {create(name): sorted(jobs, key=lambda job: CASES.index(job[1])) for name, jobs in by_name.items() if jobs}


def build_load(work: Path) -> None:
    print("building the load", file=sys.stderr)
    require_programs("go")
    execute(["go", "build", "-buildvcs=false", "-o", work / "load", "."], cwd=SOURCES / "load")


def measure_beside_tcp(args: argparse.Namespace, work: Path) -> None:
    with network.namespaces(args.link, work / "load") as hosts:
        print(network.describe(args.link), network.capacity(hosts, work / "load"), sep="\n", flush=True)
        broker = Highwater(HIGHWATER.broker, Setup(work, 0, hosts), args.binary)
        print(bottleneck.measure(broker, hosts, work / "load"))


def measure(args: argparse.Namespace, work: Path) -> tuple[Results, bool]:
    """Returns the results, and whether the run reached its end."""
    sync_seconds = machine.measure_sync_seconds(work)
    results = Results(datetime.date.today().isoformat(), machine.describe(work, sync_seconds), args.rounds, args.seconds, args.warm_up)
    is_complete, progress = True, Progress()
    with ExitStack() as stack:
        hosts = network.LOOPBACK if args.loopback else connect(args.link, work / "load", stack, results)
        setups = [Setup(work, sync_seconds + it / 1000, hosts, it, not args.short) for it in sorted({case.sync_delay_ms for case in CASES})]
        phases = [jobs for setup in setups if (jobs := select_jobs(args, setup))]
        if not phases:
            raise Failure("the selected subjects run none of the selected cases; the baseline also needs --baseline, and `loopback` needs namespaces")
        try:
            for jobs in phases:
                Run(jobs, results, progress).run()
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


def work_directory() -> Path:
    work = Path(os.environ.get("INTEROP_DIR", ROOT / "target/compare")).resolve()
    work.mkdir(parents=True, exist_ok=True)
    return work


@contextmanager
def locked(work: Path) -> Iterator[None]:
    with (work / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Failure(f"another comparison is running in {work}; wait for it to end") from None
        yield


def main() -> int:
    args, work = parse_arguments(sys.argv[1:]), work_directory()
    if args.saved:
        results, is_complete = read_results(args.saved), True
    else:
        with locked(work):
            build_load(work)
            if args.beside_tcp:
                measure_beside_tcp(args, work)
                return 0
            results, is_complete = measure(args, work)

    print(FORMATS[args.output](results), end="")
    if not is_complete:
        return INTERRUPTED
    if args.update_docs:
        report.update_docs(results, SOURCES.parents[1])
    return 1 if results.failures else 0


def exit_with(command: Callable[[], int]) -> None:
    for number in STOP_SIGNALS:
        signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(command())
    except (Failure, NotRun, AssertionError, OSError, ValueError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)


if __name__ == "__main__":
    exit_with(main)
