"""The rolling upgrade of docs/operations/upgrades.md, from `--old-binary`, with clients of both releases."""

import filecmp
import json
import subprocess

from harness import Cluster, wait_until
from harness.flow import KEYS, Flow, numbers
from harness.scenario import records

GROUP = "-g", "billing", "--from", "earliest"
WORKER = "-g", "jobs", "--workers", "4"
PRINT_JOB = "--", "sh", "-c", 'read -r job; echo "$job"'


def start_load(cluster, topic):
    """Starts a producer, a consumer, a member of a consumer group and a worker."""
    cluster.run("topic", "create", topic, "--partitions", 6, "--queue", f"{topic}-jobs")
    flow = Flow(cluster, topic, per_second=10)
    flow.readers.append(cluster.spawn("consume", topic, "-g", f"{topic}-group", "--from", "earliest", "--follow"))
    flow.readers.append(cluster.spawn("work", topic, "-g", f"{topic}-jobs", "--workers", 4, *PRINT_JOB))
    return flow


def take_ten(cluster):
    """Continues a consumer group and a queue that are idle in between, so that only stored state has their progress."""
    consumed = cluster.run("consume", "backlog", *GROUP, "--count", 10)
    cluster.run("produce", "tasks", stdin=consumed)
    assert sorted(cluster.run("work", "tasks", *WORKER, "--drain", *PRINT_JOB).split()) == sorted(consumed.split())
    return consumed


def test_rolling_upgrade_with_kills_loses_nothing(binary, old_binary):
    assert not filecmp.cmp(binary, old_binary, shallow=False), "--old-binary is the binary under test"
    with Cluster(config="log.wal_file_bytes = 8388608", binary=old_binary, listeners=["native", "http"]) as cluster:
        cluster.node_binary = dict.fromkeys(cluster.nodes, old_binary)
        cluster.wait_until_healthy()
        cluster.run("topic", "create", "backlog")
        cluster.run("topic", "create", "tasks", "--queue", "jobs")
        cluster.run("produce", "backlog", stdin=records(1000, 1000))
        taken = [take_ten(cluster)]
        flows = {"old-clients": start_load(cluster, "old-clients")}
        cluster.binary = binary
        flows["new-clients"] = start_load(cluster, "new-clients")

        def check_service():
            for topic, flow in flows.items():
                assert flow.advances(), topic
            taken.append(take_ten(cluster))
            assert "".join(taken) == records(10 * len(taken), 1000)

        def restart(node, end):
            wait_until(f"node {node} to be safe to stop", lambda: cluster.http(node, "/health/safe-to-stop")[0] == 200)
            end(node)
            check_service()
            cluster.start(node)
            assert cluster.node_binary[node].samefile(f"/proc/{cluster.pid(node)}/exe")
            wait_until(f"node {node} to lead again", lambda: cluster.metric(node, "partitions_led"))
            check_service()

        check_service()
        for node in cluster.nodes:
            cluster.node_binary[node] = binary
            restart(node, cluster.stop)
            # Node 2 is first old and then new. Without it, each commit needs the new node 1 and node 3, which is last.
            restart(2, cluster.kill)

        for flow in flows.values():
            flow.stop()
            flow.producer.finish()
            assert flow.advances()
        cluster.kill()
        cluster.start()
        check_service()

        by_key = lambda found: sorted(map(int, found), key=lambda number: number % KEYS)
        for topic, flow in flows.items():
            stored = cluster.run("consume", topic, "--from", "earliest").split()
            assert by_key(stored) == by_key(numbers(flow.readers[0])) == by_key(range(flow.sent))
        wait_until("a status without faults", lambda: cluster.attempt("cluster", "status").returncode == 0)
        assert not [node for node in cluster.nodes if "panicked" in cluster.log(node)]


def test_upgrade_can_be_rolled_back_until_it_is_finalized(binary, old_binary):
    with Cluster(config="log.wal_file_bytes = 4194304", binary=old_binary, listeners=["native", "http"]) as cluster:
        cluster.node_binary = dict.fromkeys(cluster.nodes, old_binary)
        cluster.wait_until_healthy()
        cluster.binary = binary

        def roll(release):
            for node in cluster.nodes:
                cluster.stop(node)
                cluster.node_binary[node] = release
                cluster.start(node)
                cluster.wait_until_healthy()

        upgrade = lambda: json.loads(cluster.attempt("cluster", "status", "-o", "json").stdout)["upgrade"]
        assert "older release" in cluster.attempt("cluster", "finalize-upgrade").stderr
        roll(binary)
        before = upgrade()

        # Queues, dead letters and large batches are no new features.
        cluster.run("topic", "create", "tasks", "--queue", "jobs", "--attempts", 1)
        cluster.run("produce", "tasks", stdin="job\n")
        cluster.attempt("work", "tasks", "-g", "jobs", "--drain", "--", "false")
        wait_until("a dead-letter topic", lambda: len(json.loads(cluster.run("topic", "list", "-o", "json"))) == 2)
        cluster.run("topic", "create", "large")
        cluster.run("produce", "large", stdin=records(1000, 20_000))
        assert upgrade() == before
        roll(old_binary)
        assert cluster.run("consume", "large", "--from", "earliest") == records(1000, 20_000)

        roll(binary)
        assert upgrade() == before
        assert json.loads(cluster.run("cluster", "finalize-upgrade", "-o", "json"))["finalized"]
        wait_until("the log to say so", lambda: ", finalized" in cluster.log(3))
        if before["finalized"]:
            # Both releases have the same feature level.
            roll(old_binary)
        else:
            cluster.stop(3)
            serve = [old_binary, "serve", "--config", cluster.config_file(3)]
            refused = subprocess.run(
                serve, cwd=cluster.directory, capture_output=True, text=True, timeout=60, check=False
            )
            assert refused.returncode == 1 and "run the release that wrote" in refused.stderr
        assert not [node for node in cluster.nodes if "panicked" in cluster.log(node)]
