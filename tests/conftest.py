"""The options, fixtures and failure reports of all Python suites."""

import os
import signal
from collections.abc import Generator
from pathlib import Path

import pytest

from harness import Cluster, options
from harness.waiting import INTERRUPTED

LOG_LINES = 30


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--binary", type=Path, default=options.binary, help="the highwater binary to test")
    parser.addoption("--old-binary", type=Path, help="an earlier release, to upgrade from or to compare with")
    parser.addoption(
        "--original", action="append", default=[], metavar="NAME[=ADDRESS]", help="a broker to test instead"
    )


def pytest_configure(config: pytest.Config) -> None:
    options.binary = config.option.binary.absolute()
    options.originals = dict(original.partition("=")[::2] for original in config.option.original)
    # Without bytecode, each start of a Python client compiles its library again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

    def interrupt(*_: object) -> None:
        INTERRUPTED.set()
        raise KeyboardInterrupt

    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, interrupt)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    excluded = ["bench"] * ("bench" not in config.option.markexpr) + ["highwater_only"] * bool(options.originals)
    deselected = [item for item in items if any(map(item.get_closest_marker, excluded))]
    config.hook.pytest_deselected(items=deselected)
    items[:] = [item for item in items if item not in deselected]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the end of each node's log to the report of a failure."""
    report = yield
    if report.failed:
        for log in sorted({log for cluster in Cluster.recent for log in cluster.directory.glob("*.log")}):
            report.sections.append((str(log), "\n".join(log.read_text(errors="replace").splitlines()[-LOG_LINES:])))
    if report.when == "teardown":
        Cluster.recent[:] = [cluster for cluster in Cluster.recent if not cluster.is_closed]
    return report


@pytest.fixture(scope="session", autouse=True)
def logs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory for the files of nodes and programs. It is kept if a test fails."""
    options.scratch = tmp_path_factory.mktemp("logs")
    return options.scratch


@pytest.fixture(scope="session")
def binary() -> Path:
    return options.binary


@pytest.fixture(scope="session")
def old_binary(pytestconfig: pytest.Config) -> Path:
    return Path(pytestconfig.option.old_binary or pytest.skip("--old-binary is not given")).absolute()


@pytest.fixture(scope="session")
def chaos_binary(binary: Path) -> Path:
    path = binary.with_name("highwater-chaos")
    return path if path.exists() else pytest.skip(f"{path} does not exist")


@pytest.fixture(scope="session")
def effort() -> int:
    """0 for the sizes of CI, or else the factor for those of a full run."""
    return int(os.environ.get("HIGHWATER_EFFORT") or 0)
