import pytest

from harness import wait_until
from harness.flow import Flow
from harness.scenario import records


@pytest.mark.parametrize("slowness", [{"sync_ms": 600_000}, {"megabytes_per_second": 0.001}], ids=["latency", "rate"])
def test_node_with_a_stalled_disk_is_not_ready_and_the_others_serve(new_cluster, slowness):
    cluster = new_cluster()
    cluster.cli("topic create orders --partitions 3")
    cluster.wait_until_healthy()

    cluster.slow_disks(3, **slowness)
    cluster.cli("produce orders --key-separator :", records(1000, 1000))
    wait_until("node 3 to report its disk", lambda: "stall" in cluster.http(3, "/health/ready")[1])
    assert not cluster.is_ready(3)
    assert len(cluster.read("orders")) == 1000


@pytest.mark.parametrize("sync_ms", [20, 450, 2000])
def test_survivors_with_slow_syncs_elect_leaders(new_cluster, sync_ms):
    cluster = new_cluster()
    cluster.cli("topic create orders --partitions 12")
    flow = Flow(cluster, "orders")
    assert flow.advances()

    leader = cluster.leader("orders")
    cluster.slow_disks(sync_ms=sync_ms)
    cluster.kill(leader)
    assert flow.advances(timeout=45)
