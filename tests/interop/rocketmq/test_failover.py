"""Every client survives the death of each node, with the addresses that the manual prescribes for it."""

from contextlib import ExitStack

import pytest

from harness.balancer import balancer
from interop.failover import Service, kill_each_node
from interop.matrix import BALANCER, GRPC_CLIENTS, LIST, ROCKETMQ_CLIENTS
from interop.rocketmq.brokers import Broker
from interop.rocketmq.programs import install
from interop.steps import steady_cluster

pytestmark = pytest.mark.highwater_only
TOPICS = {"failover": "NORMAL", "failover-transaction": "TRANSACTION", "failover-request": "NORMAL"}


@pytest.fixture(scope="module")
def services(request):
    names = [it.callspec.params["name"] for it in request.session.items if it.function is test_failover]
    clients = {name: install(name) for name in names}
    with steady_cluster(3) as cluster, ExitStack() as running:
        broker, addresses, services = Broker.of(cluster), cluster.addresses("rocketmq_grpc"), {}
        endpoints = {LIST: ";".join(addresses), BALANCER: running.enter_context(balancer(addresses))}
        for name, client in clients.items():
            for suffix, message_type in TOPICS.items():
                broker.create_topic(f"{name}-{suffix}", 2, message_type)
            row = ROCKETMQ_CLIENTS[name]
            env = {"GRPC": endpoints[row.addresses]} if name in GRPC_CLIENTS else {}
            services[name] = Service(running.enter_context(client.start(broker, name, "failover", env=env)), row.failover)
        kill_each_node(cluster, services)
    return services


@pytest.mark.parametrize("name", ROCKETMQ_CLIENTS)
def test_failover(services, name):
    assert not services[name].failure, f"see {services[name].program.err}"
