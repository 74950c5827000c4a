import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--minutes", default="60", help="the length of the rehearsal")
    parser.addoption("--rehearsal-seed", default="1", help="the seed that decides the steps")
    parser.addoption("--chaos-binary", help="highwater-chaos, if it is not beside --binary")
