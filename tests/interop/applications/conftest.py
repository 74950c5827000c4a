"""Kafka's applications, transactions and new groups run against three nodes, or on Kafka to show that they are fair.

`--original kafka=SERVERS` names a running Kafka 4.2 or later, whose nodes are not killed. With one node, set
offsets.topic.replication.factor, transaction.state.log.{replication.factor,min.isr} and
share.coordinator.state.topic.{replication.factor,min.isr} to 1.
"""

import pytest

from harness.kafka import KafkaCluster
from interop.applications.brokers import Broker
from interop.cases import original_address


@pytest.fixture(scope="module")
def highwater():
    with KafkaCluster() as cluster:
        yield Broker(cluster.servers, cluster)


@pytest.fixture(scope="module")
def kafka():
    servers = original_address("kafka")
    return Broker(servers) if servers else None


@pytest.fixture(scope="module")
def broker(request, kafka):
    return kafka or request.getfixturevalue("highwater")
