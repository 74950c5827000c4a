import pytest

from harness.kafka import KafkaCluster


@pytest.fixture(scope="module")
def cluster():
    with KafkaCluster() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def selected(request):
    """The values of the parameter `case` in those tests of the module that will run."""
    items = (item for item in request.session.items if item.path == request.path and "case" in item.fixturenames)
    return [item.callspec.params["case"] for item in items]
