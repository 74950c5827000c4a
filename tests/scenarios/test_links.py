from harness import wait_until
from harness.flow import Flow
from harness.scenario import records
from harness.waiting import eventually


def test_isolated_leader_is_replaced_and_rejoins(new_cluster, network):
    cluster = new_cluster()
    cluster.cli("topic create orders --partitions 3")
    flow = Flow(cluster, "orders")
    assert flow.advances()

    leader = cluster.leader("orders")
    network.isolate(cluster.hosts[leader])
    wait_until("the leader to report its isolation", lambda: not cluster.is_ready(leader))
    assert flow.advances()

    network.heal()
    cluster.wait_until_healthy()
    assert flow.advances()


def test_consumer_on_a_slow_link_finishes_when_the_link_recovers(new_cluster, network):
    cluster = new_cluster(1)
    cluster.cli("topic create orders")
    cluster.cli("produce orders", records(10_000, 1000))

    network.limit(network.client, megabits=1)
    consumer = cluster.spawn("consume", "orders", "--from", "earliest")
    assert not eventually(lambda: len(consumer.printed()) == 10_000, timeout=5)

    network.limit(network.client, megabits=1000)
    assert consumer.finish() == records(10_000, 1000)


def test_node_is_not_safe_to_stop_while_another_cannot_replicate(new_cluster, network):
    cluster = new_cluster()
    cluster.cli("topic create orders --partitions 6")
    cluster.cli("produce orders --key-separator :", records(60))
    is_unsafe = lambda: not cluster.succeeds("cluster safe-to-stop 1")
    wait_until("a quiet cluster", lambda: not eventually(is_unsafe, timeout=3))

    network.drop(cluster.hosts[3], f"udp dport {cluster.port(3, 'peer')}")
    wait_until("node 1 to be unsafe to stop", is_unsafe, timeout=20)
