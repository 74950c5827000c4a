"""Tiered storage on real nodes. Each test has servers of its own."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.seaweed import Seaweed


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--archive-scale", type=float, default=1, help="a factor for the story and the benchmarks")


@pytest.fixture
def scale(pytestconfig: pytest.Config) -> float:
    return float(pytestconfig.option.archive_scale)


@pytest.fixture
def s3(tmp_path: Path) -> Iterator[Seaweed]:
    with Seaweed(tmp_path) as server:
        yield server
