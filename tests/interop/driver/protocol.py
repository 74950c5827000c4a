"""Features of the broker that one client is enough to show."""
import json
import ssl
import struct
import time
from contextlib import closing, suppress

from cluster import KAFKA_PORT, NODES, PATIENCE, result, until
from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME, Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import OffsetSpec


def member(cluster, topic, config=None):
    base = {"group.id": topic, "auto.offset.reset": "earliest", "heartbeat.interval.ms": 300}
    consumer = Consumer({**cluster.config, **base, **(config or {})})
    consumer.subscribe([topic])
    return closing(consumer)


def record(consumer):
    (message,) = until("a record", lambda: consumer.consume(1, 0.1))
    assert not message.error(), message.error()
    return message


def log_append_time(cluster):
    topic = cluster.create("stamped", 1, {"message.timestamp.type": "LogAppendTime"})
    before = int(time.time() * 1000)
    (told,) = cluster.produce(topic, [dict(value="." * 200, timestamp=5)], {"compression.type": "gzip"})
    with member(cluster, topic, {"check.crcs": True}) as consumer:
        kind, stamp = record(consumer).timestamp()
    assert (kind, stamp) == (TIMESTAMP_LOG_APPEND_TIME, told.timestamp()[1]) and stamp > before - 60_000, (kind, stamp)


def offsets_by_time(cluster):
    topic, now = cluster.create("times", 1), int(time.time() * 1000)
    listed = lambda spec: until("an offset", lambda: result(cluster.admin.list_offsets({TopicPartition(topic, 0): spec}))).offset
    assert listed(OffsetSpec.max_timestamp()) == -1
    for batch in ([10, 20], [30, 90, 40], [90, 50]):
        cluster.produce(topic, [dict(value="v", timestamp=now + ms) for ms in batch])
    times = [OffsetSpec.for_timestamp(now + ms) for ms in (11, 40, 91)]
    found = [listed(spec) for spec in (OffsetSpec.earliest(), OffsetSpec.latest(), OffsetSpec.max_timestamp(), *times)]
    assert found == [0, 7, 3, 1, 3, -1], found


def cooperative_rebalance(cluster):
    topic, config = cluster.create("cooperative"), {"partition.assignment.strategy": "cooperative-sticky"}
    shares = lambda *members: [one.poll(0.05) or len(one.assignment()) for one in members]
    with member(cluster, topic, config) as first:
        until("all partitions", lambda: shares(first) == [3])
        with member(cluster, topic, config) as second:
            until("one partition to move", lambda: shares(first, second) == [2, 1])


def static_member(cluster):
    topic, config = cluster.create("static", 1), {"group.instance.id": "one", "session.timeout.ms": 300_000}
    for value in (b"before", b"after"):
        cluster.produce(topic, [dict(value=value)])
        with member(cluster, topic, config) as consumer:
            assert record(consumer).value() == value
        assert [one.group_instance_id for one in cluster.group(topic).members] == ["one"]


def offsets_shared_with_native(cluster):
    topic = cluster.create("shared", 1)
    native = lambda: cluster.highwater("consume", topic, "-g", "kafka--a_3ab", "--from", "earliest", "--count", "1")
    cluster.produce(topic, [dict(value=value) for value in "abc"])
    assert native() == ["a"]
    with member(cluster, topic, {"group.id": "a:b"}) as consumer:
        assert record(consumer).value() == b"b"
    assert native() == ["c"]


def inspection_and_deletion(cluster):
    """DescribeCluster, DescribeLogDirs, DescribeProducers, OffsetForLeaderEpoch and DeleteRecords on a log of seven records."""
    topic = cluster.create("inspected", 1)
    cluster.produce(topic, [dict(value="v")] * 7)
    ask = lambda *request: cluster.ask(cluster.leader(topic), *request)
    until("three nodes", lambda: sorted(node.id for node in cluster.admin.describe_cluster().result().nodes) == list(NODES))
    until("the log's directory", lambda: b"inspected" in ask(35, 1, struct.pack(">i", -1)))
    # The only producer's last sequence stands before its timestamp, two fields of transactions and four empty lists of tags.
    until("sequence 6", lambda: ask(61, 0, b"\0\2\x0ainspected\2" + bytes(6))[-28:-24] == struct.pack(">i", 6))
    # ListOffsets of version 4 ends with the leader's epoch.
    epoch = lambda: int.from_bytes(ask(2, 4, struct.pack(">ibih9siiiq", -1, 0, 1, 9, b"inspected", 1, 0, -1, -1))[-4:], "big", signed=True)
    end = lambda: ask(23, 2, struct.pack(">ih9siiii", 1, 9, b"inspected", 1, 0, -1, epoch()))[-8:]
    until("the epoch's end", lambda: end() == struct.pack(">q", 7))
    assert until("a deletion", lambda: result(cluster.admin.delete_records([TopicPartition(topic, 0, 5)]))).low_watermark == 5
    assert len(cluster.read(topic)) == 2


def auto_creation(cluster):
    # Metadata of version 4 ends with whether the client allows it.
    ask = lambda name, allows: cluster.ask(1, 3, 4, struct.pack(">ih6s?", 1, 6, name, allows))
    listed = lambda: cluster.admin.list_topics(timeout=5).topics
    ask(b"unmade", False)
    assert "unmade" not in until("the topic", lambda: ask(b"wanted", True) and "wanted" in (found := listed()) and found)


def tls(cluster):
    config = {"security.protocol": "SSL", "ssl.ca.location": str(cluster.folder / "certs/ca.pem")}
    cluster.produce(cluster.create("tls", 1), [dict(value="v")], config)
    with member(cluster, "tls", config) as consumer:
        assert record(consumer).value() == b"v"


def transactions_are_refused(cluster):
    try:
        Producer({**cluster.config, "transactional.id": "t"}).init_transactions(PATIENCE)
    except KafkaException as error:
        assert "transactions are not served" in str(error), error
    else:
        raise AssertionError("a transaction could begin")


def member_survives_its_coordinator(cluster):
    """The member commits at the new coordinator under the id that the killed one gave it."""
    topic = cluster.create("survivor", 1)
    cluster.produce(topic, [dict(value="v")])
    with member(cluster, topic, {"enable.auto.commit": False, "session.timeout.ms": 200_000}) as consumer:
        message, before = record(consumer), consumer.memberid()
        cluster.kill(cluster.coordinator(topic))
        until("a commit", lambda: consumer.poll(0.1) or consumer.commit(message, asynchronous=False))
        assert consumer.memberid() == before, "it has joined again"
        assert cluster.committed(topic) == 1


def fetch_from_rack(cluster):
    """Restarts a follower with a rack; a consumer of that rack then gets its bytes from there."""
    topic, received = cluster.create("racks", 1), {}
    node = cluster.admin.list_topics(topic, PATIENCE).topics[topic].partitions[0].replicas[-1]
    config = cluster.folder / f"node-{node}.toml"
    config.write_text(config.read_text().replace('rack = ""', 'rack = "far-rack"'))
    cluster.kill(node)
    until("all nodes to know the rack", lambda: all(b"far-rack" in cluster.ask(other, 3, 1, bytes(4)) for other in NODES))
    until("another leader", lambda: cluster.leader(topic) != node)
    cluster.produce(topic, [dict(value=bytes(500_000))])
    note = lambda stats: received.update({one["nodeid"]: one["rxbytes"] for one in json.loads(stats)["brokers"].values()})
    with member(cluster, topic, {"client.rack": "far-rack", "stats_cb": note, "statistics.interval.ms": 200}) as consumer:
        assert len(record(consumer).value()) == 500_000
        until("statistics", lambda: consumer.poll(0.1) or max(received.values(), default=0) > 500_000)
    assert received[node] > 500_000, f"bytes by node: {received}; the rack is node {node}'s"


def client_certificates(cluster):
    """Restarts node 3 with a second listener, on the port that a fourth node would have."""
    certs = cluster.folder / "certs"
    with (cluster.folder / "node-3.toml").open("a") as config:
        config.write(f'[[listener]]\nkind = "kafka"\nbind = "127.0.0.1:{KAFKA_PORT + 3}"\n')
        config.write(f'advertised = "localhost:{KAFKA_PORT + 3}"\nclient_certificates = true\n')
    cluster.highwater("cert", "client", "--cluster-name", "dev", "--out", certs, "--name", "interop")
    cluster.kill(3)
    known, stranger = (ssl.create_default_context(cafile=certs / "ca.pem") for _ in range(2))
    known.load_cert_chain(*certs.glob("*interop.pem"), *certs.glob("*interop.key"))
    assert b"localhost" in cluster.ask(4, 3, 1, bytes(4), known), "the listener's own address is not advertised"
    for tls in (stranger, None):
        with suppress(ssl.SSLError, ConnectionError):
            assert not cluster.ask(4, 3, 1, bytes(4), tls), "a client without a certificate was answered"


WITH_RESTARTS = [member_survives_its_coordinator, fetch_from_rack, client_certificates]
WITHOUT_FAULTS = [
    log_append_time, offsets_by_time, cooperative_rebalance, static_member, offsets_shared_with_native,
    inspection_and_deletion, auto_creation, tls, transactions_are_refused,
]
