"""Unmodified RocketMQ clients run against three nodes, or against RocketMQ itself to show that the cases are fair.

`--original rocketmq=NAME_SERVER,PROXY` names a running RocketMQ with one broker. It needs enablePropertyFilter=true.
The benchmark needs flushDiskType=SYNC_FLUSH, and no proxy.
"""

import pytest

from harness.kafka import KafkaCluster
from interop.cases import original_address
from interop.rocketmq.brokers import Broker


@pytest.fixture(scope="module")
def cluster():
    with KafkaCluster() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def rocketmq():
    name_server, _, proxy = (original_address("rocketmq") or "").partition(",")
    return Broker([name_server], proxy) if name_server else None


@pytest.fixture(scope="module")
def broker(request, rocketmq):
    return rocketmq or Broker.of(request.getfixturevalue("cluster"))
