from contextlib import ExitStack

import pytest

from harness import options
from harness.network import Network
from harness.scenario import Site


@pytest.fixture
def network():
    with Network() as network:
        yield network


@pytest.fixture
def bucket():
    return options.new_directory("bucket")


@pytest.fixture
def new_cluster(request):
    """Starts a `Site`. If the test uses `network`, each node gets a host in it."""
    defaults = {"secrets": options.new_directory("secrets")}
    if "network" in request.fixturenames:
        defaults["new_host"] = request.getfixturevalue("network").new_host

    def start(*args, **keys):
        cluster = stack.enter_context(Site(*args, **defaults | keys))
        cluster.wait_until_healthy()
        return cluster

    with ExitStack() as stack:
        yield start
