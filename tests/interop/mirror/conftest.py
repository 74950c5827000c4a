"""Mirrors of Apache Kafka, and of a distant Highwater cluster."""

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--backlog-megabytes", type=int, default=2_000, help="the backlog of the mirrors' benchmarks")


@pytest.fixture
def backlog_megabytes(pytestconfig: pytest.Config) -> int:
    return int(pytestconfig.option.backlog_megabytes)
