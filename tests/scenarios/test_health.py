"""Status, readiness and leaderships with slow disks, broken links, long pauses and uneven racks."""

import json
import time
from pathlib import Path

import pytest

from harness import wait_until
from harness.flow import Flow
from harness.scenario import Site, records
from harness.tools import install, read_files
from harness.waiting import eventually

PARTITIONS = 6


def report(cluster, command):
    """Returns the result of a `cluster` command, whatever its exit code."""
    return json.loads(cluster.attempt("-o", "json", "cluster", *command.split()).stdout or "{}")


def problems(cluster, cause, command="status"):
    return [problem for problem in report(cluster, command).get("problems", []) if problem["cause"] == cause]


def leaderships(cluster, *nodes):
    return sum(cluster.metric(node, "partitions_led") for node in nodes)


def wait_until_settled(cluster):
    def has_no_problems():
        status = report(cluster, "status")
        return status.get("healthy") and not status.get("problems")

    wait_until("a status without problems", has_no_problems)
    wait_until("a leader on each node", lambda: all(leaderships(cluster, node) for node in cluster.nodes))


@pytest.fixture
def cluster(new_cluster):
    cluster = new_cluster()
    cluster.cli(f"topic create orders --partitions {PARTITIONS}")
    wait_until_settled(cluster)
    return cluster


def test_single_slow_disk_is_named_and_loses_its_leaderships(cluster):
    flow = Flow(cluster, "orders")
    cluster.slow_disks(3, sync_ms=2000)
    for command in "status", "safe-to-stop 1":
        slow_nodes = lambda: [problem["node"] for problem in problems(cluster, "slow_disk", command)]
        wait_until(f"{command} to name the disk", lambda: slow_nodes() == [3])
    wait_until("the other nodes to lead", lambda: leaderships(cluster, 1, 2) == PARTITIONS)
    assert flow.advances()

    cluster.slow_disks(3)
    wait_until_settled(cluster)


def test_equally_slow_disks_are_named_and_their_nodes_serve(cluster):
    flow = Flow(cluster, "orders")
    cluster.slow_disks(sync_ms=2000)
    wait_until("status to name all disks", lambda: len(problems(cluster, "slow_disk")) == 3)
    assert flow.advances()
    cluster.wait_until_healthy()


@pytest.mark.parametrize("kind", ["peer", "control"])
def test_blocked_port_is_named_in_a_quiet_cluster(network, cluster, kind):
    network.block(cluster.hosts[3], cluster.port(3, kind))
    for command in "status", "safe-to-stop 1":
        messages = lambda: " ".join(problem["message"] for problem in problems(cluster, "link", command))
        wait_until(f"{command} to name the port", lambda: cluster.address(3, kind) in messages())
    wait_until("node 3 to be unready", lambda: not cluster.is_ready(3))
    assert not cluster.succeeds("cluster status")
    assert not cluster.succeeds("cluster safe-to-stop 1")
    assert Flow(cluster, "orders").advances()

    network.heal()
    wait_until_settled(cluster)
    wait_until("node 1 to be safe to stop", lambda: cluster.succeeds("cluster safe-to-stop 1"))


def test_path_that_drops_large_packets_is_broken_in_a_quiet_cluster(network, cluster):
    network.drop(cluster.hosts[3], f"ip saddr != {network.client.address} ip length > 1100")
    wait_until("status to name the port", lambda: cluster.address(3, "peer") in str(problems(cluster, "link")))
    wait_until("node 3 to be unready", lambda: not cluster.is_ready(3))
    assert not cluster.succeeds("cluster safe-to-stop 1")
    assert Flow(cluster, "orders").advances()

    network.heal()
    wait_until_settled(cluster)


def overload_links_of(node, network, cluster):
    network.limit_sending(cluster.hosts[node], 1)
    producer = cluster.spawn("produce", "orders", "--key-separator", ":")
    producer.feed(records(9000, 1000).split())
    senders = lambda: [link["node"] for link in problems(cluster, "slow_link")]
    wait_until("status to name both links", lambda: senders() == [node, node])
    wait_until(f"node {node} to resign", lambda: not leaderships(cluster, node))
    producer.finish()


def test_leaders_that_send_too_slowly_are_named_and_resign(network, cluster):
    overload_links_of(3, network, cluster)
    assert not eventually(lambda: leaderships(cluster, 3), timeout=10)

    network.limit_sending(cluster.hosts[3], 1000)
    overload_links_of(2, network, cluster)
    cluster.wait_until_holds("orders", 18_000)


def test_leader_that_receives_too_slowly_resigns(network, cluster):
    network.limit(cluster.hosts[3], 1)
    producer = cluster.spawn("produce", "orders", "--key-separator", ":")
    producer.feed(records(9000, 1000).split())
    wait_until("the other nodes to lead", lambda: leaderships(cluster, 1, 2) == PARTITIONS)
    producer.finish()


def test_stopping_node_prefers_successors_that_send_fast(network, cluster):
    overload_links_of(3, network, cluster)
    cluster.wait_until_healthy()
    cluster.stop(2)
    wait_until("node 1 to lead", lambda: leaderships(cluster, 1) == PARTITIONS)


def test_equally_slow_links_carry_their_load(network, cluster):
    for node in cluster.nodes:
        network.limit_sending(cluster.hosts[node], 1)
    cluster.cli("produce orders --key-separator :", records(3000, 1000))
    cluster.wait_until_holds("orders", 3000)


def test_rotation_of_the_wal_does_not_make_a_slow_disk_stalled(new_cluster):
    cluster = new_cluster(1)
    cluster.cli("topic create orders")
    cluster.slow_disks(sync_ms=2800)
    cluster.cli("produce orders", records(6000, 1000))
    cluster.cli("produce orders", records(1))
    cluster.slow_disks()
    assert "disk is stalled" not in cluster.log(1)


def upgrade_all_but(old_node, new_cluster, binary, old_binary):
    cluster = new_cluster(binary=old_binary)
    cluster.node_binary[old_node], cluster.binary = old_binary, binary
    for node in set(cluster.nodes) - {old_node}:
        cluster.stop(node)
        cluster.start(node)
    cluster.cli(f"topic create orders --partitions {PARTITIONS}")
    wait_until_settled(cluster)
    return cluster


def test_older_release_does_not_block_elections_with_slow_syncs(new_cluster, binary, old_binary):
    cluster = upgrade_all_but(1, new_cluster, binary, old_binary)
    # The load keeps the disks busy, so each vote waits for two syncs.
    flow = Flow(cluster, "orders")
    cluster.slow_disks(sync_ms=300)
    cluster.stop(1)
    cluster.start(1)
    is_unsafe = lambda: not cluster.succeeds("cluster safe-to-stop 2")
    wait_until("node 2 to stay safe to stop", lambda: not eventually(is_unsafe, timeout=20))
    assert flow.advances()


def test_slow_disk_beside_an_older_release_is_no_quorum_for_a_stop(new_cluster, binary, old_binary):
    cluster = upgrade_all_but(2, new_cluster, binary, old_binary)
    cluster.slow_disks(3, sync_ms=2000)
    wait_until("a refusal", lambda: "slow disk of node 3" in cluster.attempt("cluster", "safe-to-stop", 1).stderr)
    wait_until("the older node to be safe to stop", lambda: cluster.succeeds("cluster safe-to-stop 2"))


def test_cut_link_is_named_and_both_ends_lose_their_leaderships(network, cluster):
    flow = Flow(cluster, "orders")
    network.cut([cluster.hosts[1]], [cluster.hosts[2]])
    links = lambda: {frozenset([problem["node"], problem["peer"]]) for problem in problems(cluster, "link")}
    wait_until("status to name the link", lambda: links() == {frozenset([1, 2])})
    wait_until("node 3 to lead", lambda: leaderships(cluster, 3) == PARTITIONS)
    assert flow.advances()
    assert not cluster.succeeds("cluster safe-to-stop 3")

    cluster.cli("topic create later")
    cluster.cli("produce later", records(10))
    for node in 1, 2:
        # A node creates its replicas only if it follows the controller.
        wait_until(f"node {node} to host the new topic", lambda: cluster.metric(node, "topic_stored_bytes", "later"))
        wait_until(f"node {node} to know all leaders", lambda: not cluster.metric(node, "partitions_leaderless"))
        for _ in range(5):
            status = cluster.attempt("cluster", "status", via=cluster.locator(node))
            assert "repair" not in status.stdout + status.stderr and "cluster remove" not in status.stderr

    network.heal()
    wait_until_settled(cluster)


def test_resumed_node_rejoins_without_waiting_as_long_as_it_was_paused(new_cluster, network):
    pause_seconds = 60
    source = read_files(Path(__file__).parent, "busy_threads.c")
    library = install("busy-threads", source, "cc -Wall -Werror -shared -fPIC -o busy.so busy_threads.c") / "busy.so"
    cluster = new_cluster()
    cluster.stop(3)
    cluster.node_env[3]["LD_PRELOAD"] = str(library)
    cluster.start(3)
    # The heartbeats of this many partitions fill the congestion window of a dead connection.
    cluster.cli("topic create orders --partitions 200")
    wait_until_settled(cluster)

    # Acknowledgements wait in node 3's socket, and later appear as a round trip as long as the pause.
    cluster.pause(1, 2)
    time.sleep(0.3)
    cluster.pause(3)
    time.sleep(0.1)
    cluster.resume(1, 2)
    time.sleep(pause_seconds)

    network.isolate(cluster.hosts[3])
    cluster.resume(3)
    time.sleep(15)
    assert not cluster.is_ready(3)

    network.heal()
    has_rejoined = lambda: all(cluster.metric(node, "peers", 'state="alive"') == 2 for node in cluster.nodes)
    wait_until("node 3 to rejoin", has_rejoined, timeout=pause_seconds / 2)
    cluster.wait_until_healthy()


def test_survivors_of_the_largest_rack_stay_ready(tmp_path):
    cluster = Site(5, secrets=tmp_path)
    for node, rack in zip(cluster.nodes, "abccc", strict=True):
        cluster.configure({"node": {"rack": rack}}, node)

    with cluster:
        racks = lambda: [node["rack"] for node in report(cluster, "status").get("nodes", [])]
        wait_until("all racks", lambda: racks() == list("abccc"))
        cluster.cli(f"topic create orders --partitions {PARTITIONS}")
        cluster.wait_until_healthy()

        cluster.kill(3, 4, 5)
        cluster.cli("produce orders --key-separator :", records(100))
        is_unready = lambda: not (cluster.is_ready(1) and cluster.is_ready(2))
        wait_until("survivors that stay ready", lambda: not eventually(is_unready, timeout=10))
        assert [node["state"] for node in report(cluster, "status")["nodes"]] == ["alive"] * 2 + ["unreachable"] * 3
        assert not cluster.succeeds("cluster safe-to-stop 1")


def test_unusable_oauth_keys_are_reported_until_they_load(new_cluster, tmp_path):
    keys = tmp_path / "jwks.json"
    keys.write_text("{")
    cluster = new_cluster(1)
    cluster.stop(1)
    cluster.configure({"oauth": {"jwks_file": keys, "issuer": "test", "audience": "test"}})
    [check] = cluster.json("config", "check", cluster.config_file(1))
    assert any(str(keys) in warning for warning in check["remarks"])

    cluster.start(1)
    wait_until("status to name the file", lambda: str(keys) in str(problems(cluster, "background_work")))
    keys.write_text('{"keys": []}')
    cluster.wait_until_healthy()
