"""Runs the test suites, and prints one table. Exits with 1 if a part failed, or did not run and was not excluded.

  quick   formatting and `cargo test --workspace`; the default
  ci      also the linters, a simulation, kills of real nodes, and a short case of each protocol
  full    everything, on optimized programs; takes hours

A PART selects itself and every PART-*. Any other word is a FILTER, which selects the tests that have it in their names.
Arguments after `--` go to pytest, such as `-- -m bench`. Repeat an interrupted command to continue it.
"""

import argparse
import fcntl
import hashlib
import os
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from shutil import rmtree

from runner import ROOT, report
from runner.checkout import describe_checkout
from runner.execute import Executor, show
from runner.parts import Options, all_parts
from runner.plan import Level, Part, UsageError, select, with_builds
from runner.results import Result, Store
from runner.schedule import run_parts

# Twice the time that a part may take on two idle cores.
TIMEOUT_SECONDS = 80 * 60
CUSTOMIZING_VARIABLES = ("HIGHWATER_", "PYTEST_ADDOPTS", "UPDATE_", "INSTA_", "PROPTEST_")
LEVELS = {level.name.lower(): level for level in Level}


def main(root: Path = ROOT, define_parts: Callable[[Options], list[Part]] = all_parts) -> int:
    parser = _new_parser()
    end = sys.argv.index("--") if "--" in sys.argv else len(sys.argv)
    arguments = parser.parse_intermixed_args(sys.argv[1:end])
    options = Options(arguments.effort, arguments.binary, arguments.old_binary, tuple(sys.argv[end + 1 :]))
    try:
        parts, excluded = _select(define_parts(options), arguments)
    except UsageError as error:
        parser.error(str(error))

    if arguments.list:
        for part in parts:
            print(f"{part.name:22} {part.level.name.lower() if part.level else '':6} {part.about}")
            if arguments.verbose:
                print("".join(f"    {command}\n" for command in part.commands), end="")
        return 0

    history = Store(root / "target/test-runs/latest")
    if arguments.report:
        names = [part.name for part in with_builds(parts)]
        results = [history.load(name) or Result(name, not_run=["no result is recorded"]) for name in names]
        seconds = sum(result.seconds for result in results)
        commit = describe_checkout(root)[0].rstrip("+")
        show(f"{sum(result.commit == commit for result in results)} of {len(results)} results are from {commit}")
    else:
        started = time.monotonic()
        history.directory.mkdir(parents=True, exist_ok=True)
        with history.directory.with_name("lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                parser.error("another run is using this checkout; wait for it to end")
            results = _run(root, parts, options, history, arguments)
        seconds = time.monotonic() - started

    results += [Result(part.name, is_excluded=True) for part in excluded]
    print((report.as_json if arguments.output == "json" else report.as_table)(results, seconds))
    return 0 if report.has_passed(results) else 1


def _new_parser() -> argparse.ArgumentParser:
    def program(path: str) -> Path:
        if not (Path(path).is_file() and os.access(path, os.X_OK)):
            raise argparse.ArgumentTypeError(f"{path} is not an executable file")
        return Path(path).resolve()

    def effort(text: str) -> int:
        if not text.isdecimal() or int(text) == 0:
            raise argparse.ArgumentTypeError(f'"{text}" is not a positive integer')
        return int(text)

    usage = "tests/run [quick|ci|full] [PART or FILTER...] [OPTION...] [-- PYTEST_ARGUMENT...]"
    parser = argparse.ArgumentParser("tests/run", usage, __doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("words", nargs="*", help=argparse.SUPPRESS)
    add("--list", action="store_true", help="list the parts, and with -v their commands")
    add("--exclude", action="append", default=[], metavar="PART", help="leave a part out; can be repeated")
    add("--restart", action="store_true", help="discard the results of an interrupted run")
    add("--report", action="store_true", help="run nothing, and show the latest result of each part")
    # Only the searches of `full` get the variable.
    default = os.environ.pop("HIGHWATER_EFFORT", "1")
    add("--effort", type=effort, default=default, metavar="N", help="multiply the size of every search of `full`")
    add("--binary", type=program, metavar="FILE", help="run the Python suites on this binary instead of building one")
    add("--old-binary", type=program, metavar="FILE", help="upgrade from it instead of building the last release")
    add("-v", "--verbose", action="store_true", help="show the output of the commands")
    add("-o", "--output", choices=["table", "json"], default="table", help="the format of the results")
    return parser


def _select(known: list[Part], arguments: argparse.Namespace) -> tuple[list[Part], list[Part]]:
    """Returns the parts to run, and those that the caller has excluded."""
    words = arguments.words or (["full"] if arguments.list or arguments.report else [])
    level = max((LEVELS[word] for word in words if word in LEVELS), default=None)
    selected = select(known, level, [word for word in words if word not in LEVELS])

    for name in arguments.exclude:
        if not any(part.is_named(name) for part in known):
            raise UsageError(f'--exclude: "{name}" is not a part; see --list')
    excluded = [part for part in selected if any(map(part.is_named, arguments.exclude))]
    if excluded == selected:
        raise UsageError("all selected parts are excluded")

    parts = [part for part in selected if part not in excluded]
    if all(part.is_background for part in parts):
        parts = [replace(part, is_background=False) for part in parts]
    return parts, excluded


def _run(
    root: Path, parts: list[Part], options: Options, history: Store, arguments: argparse.Namespace
) -> list[Result]:
    # The parts name the programs by their paths.
    os.environ.pop("CARGO_TARGET_DIR", None)
    os.environ["CARGO_TERM_COLOR"] = "never"
    # With RUST_BACKTRACE, each error that a test expects would capture a backtrace.
    os.environ.setdefault("RUST_LIB_BACKTRACE", "0")
    # The compiler's allocator, jemalloc, causes far fewer page faults with huge pages.
    os.environ.setdefault("MALLOC_CONF", "thp:always,metadata_thp:always")

    checkout = describe_checkout(root)
    variables = sorted(item for item in os.environ.items() if item[0].startswith(CUSTOMIZING_VARIABLES))
    binaries = [path.stat().st_mtime_ns for path in (options.binary, options.old_binary) if path]
    key = hashlib.sha256(repr((checkout, parts, variables, binaries)).encode()).hexdigest()
    journal = Store(history.directory.with_name("interrupted") / key[:16])
    if arguments.restart:
        rmtree(journal.directory, ignore_errors=True)

    logs = history.directory.with_name("logs")
    executor = Executor(root, logs, checkout, TIMEOUT_SECONDS * options.effort, arguments.verbose)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        # `nohup` ignores SIGHUP.
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda *_: executor.stop.set())

    filters = parts[0].commands[0].filters
    is_customized = filters or options.binary or options.pytest_arguments or variables
    results = run_parts(parts, executor, journal, None if is_customized else history)

    if is_customized:
        causes = [name for name, _ in variables] or ["the arguments"]
        show(f"not recorded for --report: {' and '.join(causes)} may have changed what the parts run")

    for word in filters:
        if not any(executor.has_run_test(part, word) for part in parts):
            results.append(Result("filter", not_run=[f'"{word}" matches no part, and no test that ran; see --list']))
    return results
