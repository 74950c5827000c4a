"""The command line of `tests/compare/cost`.

Both clusters run at the same time, and are measured over the same windows, so a change in the machine's speed affects
both alike. On shared cores, the scheduler can favour one for seconds. So each has half of the cores, and they swap several
times a second, because one core may be slower than another.
"""
import argparse
import json
import os
import signal
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict
from pathlib import Path

from compare.driver import network
from compare.driver.brokers.base import Setup
from compare.driver.commands import Failure
from compare.driver.cost import figures
from compare.driver.cost.cases import BY_NAME, Load
from compare.driver.cost.side import Side
from compare.driver.main import at_least, build_load, executable, exit_with, locked, work_directory
from compare.driver.plan import STEADY_RATE, Link
from compare.driver.rounds import STOP_SIGNALS, Progress, one_line

POLL_SECONDS, REPORT_SECONDS = 0.25, 10
FILL_SECONDS_MAX = 900
# For the backlog that the filling leaves.
SETTLE_SECONDS = 5
# Of the machine's cores. Beyond it, a paced load forms larger batches, and each side takes what it can get.
SATURATED_SHARE = 0.85


def variable(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not (name and equals):
        raise argparse.ArgumentTypeError(f"{text} is not NAME=VALUE")
    return name, value


def parse_arguments(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/compare/cost", description="Compares the CPU time per log entry of two builds that run at the same time.")
    parser.add_argument("binary", type=executable, metavar="BINARY", help="an optimized build of highwater")
    parser.add_argument("--baseline", type=executable, metavar="BINARY", help="the build to compare with; default: the same")
    parser.add_argument("--env", type=variable, action="append", default=[], metavar="NAME=VALUE", help="for the build's nodes and clients; repeatable")
    parser.add_argument("--baseline-env", type=variable, action="append", default=[], metavar="NAME=VALUE", help="the same for the baseline")
    parser.add_argument("--client", type=executable, metavar="BINARY", help="runs `bench produce` for both sides; default: each side's own binary")
    parser.add_argument("--spread", action="store_true", help="pass --spread to `bench produce`, which release 0.1.3 lacks; default: one key per sender")
    parser.add_argument(
        "--cases", nargs="+", choices=BY_NAME, default=["100x1000", "1000x1000"], metavar="NAME",
        help=f"{' '.join(BY_NAME)}; default: 100x1000 1000x1000; 12x64 is 12 partitions with 64 records in flight",
    )
    parser.add_argument("--rate", type=at_least(1), default=STEADY_RATE, metavar="N", help="records/s of `steady` on each side; default: %(default)s")
    parser.add_argument("--wal-mb", type=at_least(0), default=250, metavar="N", help="WAL that each node writes before the first window; default: %(default)s")
    parser.add_argument("--windows", type=at_least(1), default=6, metavar="N", help="default: %(default)s")
    parser.add_argument("--seconds", type=at_least(1), default=15, metavar="N", help="length of each window; default: %(default)s")
    parser.add_argument("--shared-cores", action="store_true", help="noisier, but includes wake-ups between all cores; default: the sides swap halves of the cores")
    parser.add_argument("--loopback", action="store_true", help="run everything on loopback instead of in network namespaces")
    parser.add_argument("-o", "--output", choices=["table", "json"], default="table", help="default: %(default)s")
    args = parser.parse_args(arguments)
    args.pin = not args.shared_cores and len(os.sched_getaffinity(0)) > 1
    args.baseline = args.baseline or args.binary
    return args


def connect(args: argparse.Namespace, work: Path, stack: ExitStack, progress: Progress) -> list[network.Network]:
    """Returns a network for each side."""
    if not args.loopback:
        try:
            return [stack.enter_context(network.namespaces(Link(), work / "load")) for _ in range(2)]
        except (Failure, OSError) as error:
            progress(f"skipped network namespaces, so the run uses loopback: {one_line(error)}")
    return [network.LOOPBACK] * 2


def fill(sides: list[Side], megabytes: int, progress: Progress) -> None:
    """Each side's filling ends at the same position of its WAL, so that their bursts of recycling begin in step."""
    started = reported = time.monotonic()
    while True:
        written = [side.least_wal_megabytes() for side in sides]
        for side, amount in zip(sides, written, strict=True):
            side.check_processes()
            if amount > megabytes:
                side.stop_filling()
        if min(written) > megabytes:
            return

        now = time.monotonic()
        if now > started + FILL_SECONDS_MAX:
            raise Failure(f"a node wrote only {min(written):.0f} MB of WAL in {FILL_SECONDS_MAX} s; lower --wal-mb")
        if now > reported + REPORT_SECONDS:
            reported = now
            progress(f"filling the WALs: {written[0]:.0f} and {written[1]:.0f} of {megabytes} MB")
        time.sleep(POLL_SECONDS)


def follow(sides: list[Side], seconds: int, is_pinned: bool) -> None:
    cores = sorted(os.sched_getaffinity(0))
    half, start = len(cores) // 2, time.monotonic()
    for step in range(round(seconds / POLL_SECONDS)):
        if is_pinned:
            sides[step % 2].pin(cores[:half])
            sides[1 - step % 2].pin(cores[-half:])
        time.sleep(max(0, start + (step + 1) * POLL_SECONDS - time.monotonic()))
        for side in sides:
            side.check_processes()
            side.wals[0].poll()


@contextmanager
def high_priority() -> Iterator[None]:
    """Waiting for a core would make the two sides' windows differ. Only root is allowed to avoid that."""
    usual = os.getpriority(os.PRIO_PROCESS, 0)
    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, min(usual, -15))
    try:
        yield
    finally:
        os.setpriority(os.PRIO_PROCESS, 0, usual)


def measure(args: argparse.Namespace, load: Load, sides: list[Side], progress: Progress) -> figures.Comparison:
    progress(f"{load.name}: starting both clusters")
    for side in sides:
        side.start()
    for side in sides:
        side.start_load(2 * FILL_SECONDS_MAX + args.windows * args.seconds, args.rate, args.spread)
    for side in sides:
        side.start_filling()
    fill(sides, args.wal_mb, progress)

    with high_priority(), ThreadPoolExecutor(len(sides)) as pool:
        follow(sides, SETTLE_SECONDS, args.pin)
        build, baseline = ([it] for it in pool.map(Side.usage, sides))
        for number in range(1, args.windows + 1):
            follow(sides, args.seconds, args.pin)
            for totals, usage in zip((build, baseline), pool.map(Side.usage, sides), strict=True):
                totals.append(usage)
            cost = figures.compare(load, build[-2:], baseline[-2:]).figures["cpu_us_per_entry"]
            if cost.ratio is None:
                raise Failure(f"a cluster wrote no entry in {args.seconds} s; see the logs in {sides[0].home} and {sides[1].home}")
            progress(f"{load.name}: window {number} of {args.windows}: {cost.build:,.0f} against {cost.baseline:,.0f} µs per entry, {cost.ratio:.3f}")

    comparison = figures.compare(load, build, baseline)
    cores = comparison.figures["cores"]
    if load.is_paced and (cores.build or 0) + (cores.baseline or 0) > SATURATED_SHARE * len(os.sched_getaffinity(0)):
        progress("warning: the paced loads saturate the machine, which hides differences in CPU time; lower --rate")
    return comparison


def stop(sides: list[Side]) -> None:
    # A second signal must not interrupt the cleanup.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    for side in sides:
        side.stop()
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def main() -> int:
    args, work, progress = parse_arguments(sys.argv[1:]), work_directory(), Progress()
    builds = {"build": (args.binary, dict(args.env)), "baseline": (args.baseline, dict(args.baseline_env))}
    with locked(work), ExitStack() as stack:
        build_load(work)
        networks = connect(args, work, stack, progress)
        conditions = {name: {"binary": str(binary), "client": str(args.client or binary), "env": env} for name, (binary, env) in builds.items()}
        if args.output == "table":
            for name, (binary, env) in builds.items():
                print(f"{name.capitalize()}:", *(f"{key}={value}" for key, value in env.items()), binary)
            print(network.describe(networks[0].link), "The sides swap halves of the cores." if args.pin else "The sides share all cores.")
            print(f"Windows: {args.windows} of {args.seconds} s, after {args.wal_mb} MB of WAL. ± is two standard errors of their ratios.")

        for load in dict.fromkeys(it for name in args.cases for it in BY_NAME[name]):
            sides = [
                Side(f"cost-{name}", Setup(work, 0, hosts), binary, args.client or binary, env, load)
                for (name, (binary, env)), hosts in zip(builds.items(), networks, strict=True)
            ]
            try:
                comparison = measure(args, load, sides, progress)
            finally:
                stop(sides)
            line = json.dumps(asdict(comparison) | conditions | {"is_loopback": networks[0].link is None, "is_pinned": args.pin})
            print(line if args.output == "json" else f"\n{figures.as_text(comparison)}", flush=True)
    return 0


if __name__ == "__main__":
    exit_with(main)
