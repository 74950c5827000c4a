"""Unmodified JMS and AMQP 1.0 clients run against Highwater, or against Artemis to show that the cases are fair.

`--original artemis=HOST:PORT` names a running Artemis. It must create destinations on first use, move dead letters to
DLQ after 10 deliveries, and sync its journal.
"""

import pytest

from harness.kafka import KafkaCluster
from interop.cases import original_address
from interop.jms.programs import Broker


@pytest.fixture(scope="module")
def cluster():
    with KafkaCluster() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def artemis():
    address = original_address("artemis")
    return Broker([address]) if address else None


@pytest.fixture(scope="module")
def broker(request, artemis):
    return artemis or Broker.of(request.getfixturevalue("cluster"))
