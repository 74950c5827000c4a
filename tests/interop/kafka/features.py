"""The features that are tested with every client."""
import json
import threading
import time

from harness import groups, wait_until
from harness.kafka import HEADERS, PARTITIONS
from interop.kafka.clients import EXITS_ON_ERROR, NAMES, UNSUPPORTED

CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
# Padding of each value that every codec can compress.
FILLER = "." * 200


def lines(label, numbers):
    return [f"k{number % 10}|{label} {number} {FILLER}" for number in numbers]


def assert_same_records(found, expected):
    lost, extra = len(set(expected) - set(found)), len(found) - len(set(found) & set(expected))
    assert (lost, extra) == (0, 0), f"of {len(expected)} records {lost} are lost and {extra} duplicated or unexpected"


def writes(cluster, client, codec):
    """Records are stored with the requested codec, and the native client reads them. `none` is sent without idempotence."""
    sent = lines(client.name, range(30))
    with client.run("produce", codec, codec, "plain" if codec == "none" else "idempotent") as producer:
        producer.feed(sent)
        producer.finish()
    assert_same_records([line for line in cluster.read(codec) if f"|{client.name} " in line], sent)
    has_plain_text = lambda: f"{client.name} 0 {FILLER}".encode() in cluster.stored(codec)
    wait_until(f"a batch with codec {codec}", lambda: has_plain_text() == (codec == "none"))


def reads(cluster, client):
    """Keys, values and repeated headers are consumed intact, regardless of the producing client and the codec."""
    topics = [codec for codec in CODECS if (client.name, codec) not in UNSUPPORTED]
    written = [line for topic in topics for line in cluster.read(topic)]
    assert written, "no client has produced records"
    with client.run("consume", ",".join(topics), f"{client.name}-reads") as consumer:
        wait_until("all records", lambda: len(consumer.records()) >= len(written))
        assert sorted(consumer.records()) == sorted(written), "consumed records differ from those produced"
        consumer.stop()


def produce_to_all_partitions(cluster, topic, label):
    """Writes records to every partition."""
    sent = lines(label, range(30))
    pairs = enumerate(line.split("|") for line in sent)
    cluster.produce(topic, [dict(key=key, value=value, partition=n % PARTITIONS, headers=HEADERS) for n, (key, value) in pairs])
    return set(sent)


def rebalance(cluster, client):
    """A second member takes partitions from the first, and gets all of them when the first leaves."""
    name = cluster.create(f"{client.name}-rebalance")
    with client.run("consume", name, name) as first:
        sent = produce_to_all_partitions(cluster, name, "alone")
        wait_until("the first member's records", lambda: sent <= set(first.records()))
        with client.run("consume", name, name) as second:
            wait_until("two members with partitions", lambda: cluster.group(name).assignment_sizes == [1, 2])
            sent = produce_to_all_partitions(cluster, name, "shared")
            wait_until("both members' records", lambda: sent <= set(first.records() + second.records()))
            wait_until("the second member's share", lambda: sent & set(second.records()))
            first.stop()
            sent = produce_to_all_partitions(cluster, name, "left")
            wait_until("the second member to take over", lambda: sent <= set(second.records()))
            second.stop()


def resume(cluster, client):
    """A restarted member receives exactly the records after its committed offsets."""
    name = cluster.create(f"{client.name}-resume")
    for run in (1, 2):
        sent = produce_to_all_partitions(cluster, name, f"run-{run}")
        with client.run("consume", name, name) as consumer:
            wait_until("records", lambda: sent <= set(consumer.records()))
            wait_until("a commit", lambda: cluster.committed(name) == run * len(sent))
            assert_same_records(consumer.records(), sent)
            consumer.stop()


def admin(cluster, client):
    name = client.name
    old, kept = cluster.create(f"{name}-old", 1), cluster.create(f"{name}-kept", 1, {"retention.ms": "7654321"})
    groups.commit(cluster.config, f"{name}-idle", kept, 0, 0)
    with client.run("admin", name) as program:
        printed = program.finish()
    for word in (kept, "7654321", f"{name}-idle"):
        assert word in printed, f"{word} was not listed in: {printed[-600:]}"

    def partitions():
        topics = cluster.admin.list_topics(timeout=5).topics
        return [len(topics[topic].partitions) if topic in topics else 0 for topic in (f"{name}-new", kept, old)]

    wait_until("the changed topics", lambda: partitions() == [2, 2, 0])
    assert cluster.group(f"{name}-idle").state == "DEAD", "the consumer group was not deleted"


def reassignment(cluster, tools):
    """Kafka's tools move a topic under a throttle, clear the throttle, elect leaders and describe the controller."""
    def tool(*args):
        with tools.run("tool", *args) as program:
            return program.finish()

    name = "reassigned"
    cluster.highwater("topic", "create", name, "--partitions", str(PARTITIONS), "--replication-factor", "1")
    sent = produce_to_all_partitions(cluster, name, name)
    plan = tools.logs / "reassignment.json"
    partitions = [dict(topic=name, partition=n, replicas=[3, 1, 2]) for n in range(PARTITIONS)]
    plan.write_text(json.dumps({"partitions": partitions}))
    reassign = "reassign.ReassignPartitionsCommand", "--reassignment-json-file", plan

    tool(*reassign, "--execute", "--throttle", "1000000")
    cluster.highwater("cluster", "moves", "--wait")
    printed = tool(*reassign, "--verify")
    assert printed.count("is completed") == PARTITIONS and "Clearing broker-level throttles" in printed, printed
    assert_same_records(cluster.read(name), sent)

    tool("LeaderElectionCommand", "--election-type", "preferred", "--topic", name, "--partition", "0")
    wait_until("the preferred leader", lambda: cluster.leader(name) == 3)
    printed = tool("MetadataQuorumCommand", "describe", "--status")
    assert printed.count('"id"') == 3, printed


class Load:
    """A producer and a consumer group that run during `kill_under_load`. The topic and the group share a name."""

    def __init__(self, cluster, name):
        self.cluster, self.name = cluster, cluster.create(f"{name}-killed")
        self.sent, self.received = 0, 0
        self.finished, self.kill_in_progress = threading.Event(), threading.Event()

    def pause(self, seconds):
        """Waits between two records: briefly during a kill, otherwise long enough to leave CPU time for starting clients."""
        time.sleep(seconds) if self.kill_in_progress.is_set() else self.kill_in_progress.wait(0.5)

    def targets(self):
        return {"leader": self.cluster.leader(self.name), "coordinator": self.cluster.coordinator(self.name)}


def killed(load, client):
    """Each record of an idempotent producer is stored once, in per-key order, and consumed at least once."""
    name, sent = load.name, []
    codecs = [codec for codec in CODECS if (client.name, codec) not in UNSUPPORTED]
    codec = codecs[NAMES.index(client.name) % len(codecs)]
    with client.run("produce", name, codec, "idempotent") as producer, client.run("consume", name, name) as consumer:
        while not load.finished.is_set():
            sent += lines(name, range(len(sent), len(sent) + 3))
            producer.feed(sent[-3:])
            load.sent = len(sent)
            load.pause(0.03)
            if not load.kill_in_progress.is_set():
                load.received = len(set(consumer.records()))
        producer.finish()
        stored = load.cluster.read(name)
        assert_same_records(stored, sent)
        assert sorted(stored, key=lambda line: line[:2]) == sorted(sent, key=lambda line: line[:2]), "records of a key are reordered"
        wait_until("the consumer group to receive all records", lambda: set(consumer.records()) == set(sent))
    return consumer.restarts and f"the consumer was restarted {consumer.restarts} times: {EXITS_ON_ERROR[client.name]}"


def kill_under_load(cluster, loads):
    """Kills nodes until each load has lost a leader and its coordinator while active. Returns the kill count."""
    pending, kills = {(load, role) for load in loads for role in ("leader", "coordinator")}, 0
    while True:
        for load, sent in [(load, load.sent) for load in loads]:
            wait_until(f"records to flow in {load.name}", lambda: load.finished.is_set() or load.received > sent)
        if not pending:
            return kills
        nodes = {(load, role): node for load in loads for role, node in load.targets().items() if (load, role) in pending}
        victim = max(nodes.values(), key=list(nodes.values()).count)
        for load in loads:
            load.kill_in_progress.set()
        for load, sent in [(load, load.sent) for load in loads]:
            wait_until("full load", lambda: load.finished.is_set() or load.sent > sent + 20)
        cluster.kill(victim)
        for load in loads:
            load.kill_in_progress.clear()
        pending, kills = {target for target in pending if nodes[target] != victim}, kills + 1
