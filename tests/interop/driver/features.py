"""Columns of the matrix: what every client is asked to do."""
import threading
import time

from clients import GIVES_UP, LACKS, NAMES
from cluster import HEADERS, PARTITIONS, result, until
from confluent_kafka import ConsumerGroupTopicPartitions, TopicPartition

CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
# Part of each value that every codec shortens.
FILLER = "." * 200


def lines(label, numbers):
    return [f"k{number % 10}|{label} {number} {FILLER}" for number in numbers]


def same(found, expected):
    lost, extra = len(set(expected) - set(found)), len(found) - len(set(found) & set(expected))
    assert (lost, extra) == (0, 0), f"of {len(expected)} records {lost} are lost and {extra} duplicated or foreign"


def writes(cluster, client, codec):
    """Records arrive compressed as asked, and the native client reads them. `none` is sent without idempotence."""
    sent = lines(client.name, range(30))
    with client.run("produce", codec, codec, "plain" if codec == "none" else "idempotent") as producer:
        producer.feed(sent)
        producer.finish()
    same([line for line in cluster.read(codec) if f"|{client.name} " in line], sent)
    has_plain_text = lambda: f"{client.name} 0 {FILLER}".encode() in cluster.stored(codec)
    until(f"a batch with codec {codec}", lambda: has_plain_text() == (codec == "none"))


def reads(cluster, client):
    """Keys, values and both headers of one name come back, whichever client wrote them with whichever codec."""
    topics = [codec for codec in CODECS if (client.name, codec) not in LACKS]
    written = [line for topic in topics for line in cluster.read(topic)]
    assert written, "no client has written"
    with client.run("consume", ",".join(topics), f"{client.name}-reads") as consumer:
        until("all records", lambda: len(consumer.records()) >= len(written))
        assert sorted(consumer.records()) == sorted(written), "other records than were written"
        consumer.stop()


def spread(cluster, topic, label):
    """Writes records to every partition."""
    sent = lines(label, range(30))
    pairs = enumerate(line.split("|") for line in sent)
    cluster.produce(topic, [dict(key=key, value=value, partition=n % PARTITIONS, headers=HEADERS) for n, (key, value) in pairs])
    return set(sent)


def rebalance(cluster, client):
    """A second member takes partitions from the first, and gets all of them when that one leaves."""
    name = cluster.create(f"{client.name}-rebalance")
    with client.run("consume", name, name) as first:
        sent = spread(cluster, name, "alone")
        until("the first member's records", lambda: sent <= set(first.records()))
        with client.run("consume", name, name) as second:
            until("two members with partitions", lambda: cluster.shares(name) == [1, 2])
            sent = spread(cluster, name, "shared")
            until("both members' records", lambda: sent <= set(first.records() + second.records()))
            until("the second member's share", lambda: sent & set(second.records()))
            first.stop()
            sent = spread(cluster, name, "left")
            until("the second member to take over", lambda: sent <= set(second.records()))
            second.stop()


def resume(cluster, client):
    """A member that starts again gets exactly the records that came after its commit."""
    name = cluster.create(f"{client.name}-resume")
    for life in (1, 2):
        sent = spread(cluster, name, f"life-{life}")
        with client.run("consume", name, name) as consumer:
            until("records", lambda: sent <= set(consumer.records()))
            until("a commit", lambda: cluster.committed(name) == life * len(sent))
            same(consumer.records(), sent)
            consumer.stop()


def admin(cluster, client):
    name = client.name
    old, kept = cluster.create(f"{name}-old", 1), cluster.create(f"{name}-kept", 1, {"retention.ms": "7654321"})
    result(cluster.admin.alter_consumer_group_offsets([ConsumerGroupTopicPartitions(f"{name}-idle", [TopicPartition(kept, 0, 0)])]))
    with client.run("admin", name) as program:
        printed = program.finish()
    for word in (kept, "7654321", f"{name}-idle"):
        assert word in printed, f"{word} was not listed in: {printed[-600:]}"

    def partitions():
        topics = cluster.admin.list_topics(timeout=5).topics
        return [len(topics[topic].partitions) if topic in topics else 0 for topic in (f"{name}-new", kept, old)]

    until("the changed topics", lambda: partitions() == [2, 2, 0])
    assert cluster.group(f"{name}-idle").state.name == "DEAD", "the group is still there"


class Load:
    """A producer and a group under `kill_under`. Topic and group have one name."""

    def __init__(self, cluster, name):
        self.cluster, self.name = cluster, cluster.create(f"{name}-killed")
        self.sent, self.received = 0, 0
        self.is_over, self.is_killing = threading.Event(), threading.Event()

    def pause(self, seconds):
        """Waits between two records: briefly during a kill, else long enough to leave the cores to clients that start."""
        time.sleep(seconds) if self.is_killing.is_set() else self.is_killing.wait(0.5)

    def targets(self):
        return {"leader": self.cluster.leader(self.name), "coordinator": self.cluster.coordinator(self.name)}


def killed(load, client):
    """The log has each record of an idempotent producer once, in the order of its key; the group gets each at least once."""
    name, sent = load.name, []
    codecs = [codec for codec in CODECS if (client.name, codec) not in LACKS]
    codec = codecs[NAMES.index(client.name) % len(codecs)]
    with client.run("produce", name, codec, "idempotent") as producer, client.run("consume", name, name) as consumer:
        while not load.is_over.is_set():
            sent += lines(name, range(len(sent), len(sent) + 3))
            producer.feed(sent[-3:])
            load.sent = len(sent)
            load.pause(0.03)
            if not load.is_killing.is_set():
                load.received = len(set(consumer.records()))
        producer.finish()
        stored = load.cluster.read(name)
        same(stored, sent)
        assert sorted(stored, key=lambda line: line[:2]) == sorted(sent, key=lambda line: line[:2]), "records of a key are reordered"
        until("the group to have all records", lambda: set(consumer.records()) == set(sent))
    return consumer.restarts and f"its consumer was started again {consumer.restarts} times: {GIVES_UP[client.name]}"


def kill_under(cluster, loads):
    """Kills nodes until each load has lost a leader and its coordinator while records flowed. Returns the number of kills."""
    due, kills = {(load, role) for load in loads for role in ("leader", "coordinator")}, 0
    while True:
        for load, sent in [(load, load.sent) for load in loads]:
            until(f"records to flow in {load.name}", lambda: load.is_over.is_set() or load.received > sent)
        if not due:
            return kills
        nodes = {(load, role): node for load in loads for role, node in load.targets().items() if (load, role) in due}
        victim = max(nodes.values(), key=list(nodes.values()).count)
        for load in loads:
            load.is_killing.set()
        for load, sent in [(load, load.sent) for load in loads]:
            until("full load", lambda: load.is_over.is_set() or load.sent > sent + 20)
        cluster.kill(victim)
        for load in loads:
            load.is_killing.clear()
        due, kills = {target for target in due if nodes[target] != victim}, kills + 1
