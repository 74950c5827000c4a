import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--minutes", default="60", help="the length of the rehearsal")
    parser.addoption("--seeds", default="1,2,3", help="the seeds, which run at the same time")
    parser.addoption("--chaos-binary", help="highwater-chaos, if it is not beside --binary")
