"""Broker features that are tested with a single client."""
import json
import ssl
import struct
import time
from contextlib import closing, suppress

from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME, Consumer, Producer, TopicPartition
from confluent_kafka.admin import OffsetSpec

from harness import TIMEOUT, free_ports, wait_until
from harness.kafka import NODES, request, result


def group_member(cluster, topic, config=None):
    base = {"group.id": topic, "auto.offset.reset": "earliest", "heartbeat.interval.ms": 300}
    consumer = Consumer({**cluster.config, **base, **(config or {})})
    consumer.subscribe([topic])
    return closing(consumer)


def next_record(consumer):
    (message,) = wait_until("a record", lambda: consumer.consume(1, 0.1))
    assert not message.error(), message.error()
    return message


def log_append_time(cluster):
    topic = cluster.create("stamped", 1, {"message.timestamp.type": "LogAppendTime"})
    before = int(time.time() * 1000)
    (report,) = cluster.produce(topic, [dict(value="." * 200, timestamp=5)], {"compression.type": "gzip"})
    with group_member(cluster, topic, {"check.crcs": True}) as consumer:
        kind, timestamp = next_record(consumer).timestamp()
    assert (kind, timestamp) == (TIMESTAMP_LOG_APPEND_TIME, report.timestamp()[1]) and timestamp > before - 60_000, (kind, timestamp)


def offsets_by_time(cluster):
    topic, now = cluster.create("times", 1), int(time.time() * 1000)
    listed = lambda spec: wait_until("an offset", lambda: result(cluster.admin.list_offsets({TopicPartition(topic, 0): spec}))).offset
    assert listed(OffsetSpec.max_timestamp()) == -1
    for batch in ([10, 20], [30, 90, 40], [90, 50]):
        cluster.produce(topic, [dict(value="v", timestamp=now + ms) for ms in batch])
    times = [OffsetSpec.for_timestamp(now + ms) for ms in (11, 40, 91)]
    found = [listed(spec) for spec in (OffsetSpec.earliest(), OffsetSpec.latest(), OffsetSpec.max_timestamp(), *times)]
    assert found == [0, 7, 3, 1, 3, -1], found


def cooperative_rebalance(cluster):
    topic, config = cluster.create("cooperative"), {"partition.assignment.strategy": "cooperative-sticky"}
    assignment_sizes = lambda *members: [consumer.poll(0.05) or len(consumer.assignment()) for consumer in members]
    with group_member(cluster, topic, config) as first:
        wait_until("all partitions", lambda: assignment_sizes(first) == [3])
        with group_member(cluster, topic, config) as second:
            wait_until("one partition to move", lambda: assignment_sizes(first, second) == [2, 1])


def static_member(cluster):
    topic, config = cluster.create("static", 1), {"group.instance.id": "one", "session.timeout.ms": 300_000}
    for value in (b"before", b"after"):
        cluster.produce(topic, [dict(value=value)])
        with group_member(cluster, topic, config) as consumer:
            assert next_record(consumer).value() == value
        assert cluster.group(topic).instance_ids == ["one"]


def offsets_shared_with_native(cluster):
    topic = cluster.create("shared", 1)
    native = lambda: cluster.highwater("consume", topic, "-g", "kafka--a_3ab", "--from", "earliest", "--count", "1")
    cluster.produce(topic, [dict(value=value) for value in "abc"])
    assert native() == ["a"]
    with group_member(cluster, topic, {"group.id": "a:b"}) as consumer:
        assert next_record(consumer).value() == b"b"
    assert native() == ["c"]


def inspection_and_deletion(cluster):
    """Tests DescribeCluster, DescribeLogDirs, DescribeProducers, OffsetForLeaderEpoch and DeleteRecords."""
    topic = cluster.create("inspected", 1)
    cluster.produce(topic, [dict(value="v")] * 7)
    request = lambda *args: cluster.request(cluster.leader(topic), *args)
    wait_until("three nodes", lambda: sorted(node.id for node in cluster.admin.describe_cluster().result().nodes) == list(NODES))
    wait_until("the topic in DescribeLogDirs", lambda: b"inspected" in request(35, 1, struct.pack(">i", -1)))
    # The only producer's last sequence precedes its timestamp, two transaction fields and four empty tag lists.
    wait_until("sequence 6", lambda: request(61, 0, b"\0\2\x0ainspected\2" + bytes(6))[-28:-24] == struct.pack(">i", 6))
    # A ListOffsets v4 response ends with the leader epoch.
    epoch = lambda: int.from_bytes(request(2, 4, struct.pack(">ibih9siiiq", -1, 0, 1, 9, b"inspected", 1, 0, -1, -1))[-4:], "big", signed=True)
    end = lambda: request(23, 2, struct.pack(">ih9siiii", 1, 9, b"inspected", 1, 0, -1, epoch()))[-8:]
    wait_until("the epoch's end offset", lambda: end() == struct.pack(">q", 7))
    assert wait_until("a deletion", lambda: result(cluster.admin.delete_records([TopicPartition(topic, 0, 5)]))).low_watermark == 5
    assert len(cluster.read(topic)) == 2


def auto_creation(cluster):
    # A Metadata v4 request ends with the flag allow_auto_topic_creation.
    request = lambda name, allow_creation: cluster.request(1, 3, 4, struct.pack(">ih6s?", 1, 6, name, allow_creation))
    listed = lambda: cluster.admin.list_topics(timeout=5).topics
    request(b"absent", False)
    assert "absent" not in wait_until("the topic", lambda: request(b"wanted", True) and "wanted" in (found := listed()) and found)


def tls(cluster):
    config = {"security.protocol": "SSL", "ssl.ca.location": str(cluster.directory / "certs/ca.pem")}
    cluster.produce(cluster.create("tls", 1), [dict(value="v")], config)
    with group_member(cluster, "tls", config) as consumer:
        assert next_record(consumer).value() == b"v"


def only_committed_transactions_are_read(cluster):
    topic = cluster.create("transactional", 1)
    producer = Producer({**cluster.config, "transactional.id": "t"})
    producer.init_transactions(TIMEOUT)
    for value, end in [("aborted", producer.abort_transaction), ("committed", producer.commit_transaction)]:
        producer.begin_transaction()
        producer.produce(topic, value=value)
        assert producer.flush(TIMEOUT) == 0, "the record was not acknowledged"
        end(TIMEOUT)
    with group_member(cluster, topic, {"isolation.level": "read_committed"}) as consumer:
        assert next_record(consumer).value() == b"committed"


def member_survives_its_coordinator(cluster):
    """The member commits at the new coordinator with the member id that the killed coordinator assigned."""
    topic = cluster.create("survivor", 1)
    cluster.produce(topic, [dict(value="v")])
    with group_member(cluster, topic, {"enable.auto.commit": False, "session.timeout.ms": 200_000}) as consumer:
        message, before = next_record(consumer), consumer.memberid()
        cluster.kill(cluster.coordinator(topic))
        wait_until("a commit", lambda: consumer.poll(0.1) or consumer.commit(message, asynchronous=False))
        assert consumer.memberid() == before, "the member rejoined the consumer group"
        assert cluster.committed(topic) == 1


def fetch_from_rack(cluster):
    """Restarts a follower with a rack; a consumer in that rack then fetches from that follower."""
    topic, received = cluster.create("racks", 1), {}
    node = cluster.admin.list_topics(topic, TIMEOUT).topics[topic].partitions[0].replicas[-1]
    cluster.configure({"node": {"rack": "far-rack"}}, node)
    cluster.kill(node)
    wait_until("all nodes to report the rack", lambda: all(b"far-rack" in cluster.request(other, 3, 1, bytes(4)) for other in NODES))
    wait_until("another leader", lambda: cluster.leader(topic) != node)
    cluster.produce(topic, [dict(value=bytes(500_000))])
    on_stats = lambda stats: received.update({broker["nodeid"]: broker["rxbytes"] for broker in json.loads(stats)["brokers"].values()})
    with group_member(cluster, topic, {"client.rack": "far-rack", "stats_cb": on_stats, "statistics.interval.ms": 200}) as consumer:
        assert len(next_record(consumer).value()) == 500_000
        wait_until("statistics", lambda: consumer.poll(0.1) or max(received.values(), default=0) > 500_000)
    assert received[node] > 500_000, f"bytes by node: {received}; expected the record from node {node}"


def client_certificates(cluster):
    """Restarts node 3 with a second listener."""
    certs, port = cluster.directory / "certs", free_ports()
    address = f"127.0.0.1:{port}"
    cluster.configure({"listener": [dict(kind="kafka", bind=address, advertised=f"localhost:{port}", client_certificates=True)]}, 3)
    cluster.highwater("cert", "client", "--cluster-name", "dev", "--out", certs, "--name", "interop")
    cluster.kill(3)
    with_certificate, without_certificate = (ssl.create_default_context(cafile=certs / "ca.pem") for _ in range(2))
    with_certificate.load_cert_chain(*certs.glob("*interop.pem"), *certs.glob("*interop.key"))
    assert b"localhost" in request(address, 3, 1, bytes(4), with_certificate), "the listener's own address is not advertised"
    for tls in (without_certificate, None):
        with suppress(ssl.SSLError, ConnectionError):
            assert not request(address, 3, 1, bytes(4), tls), "a client without a certificate received a response"


WITH_RESTARTS = [member_survives_its_coordinator, fetch_from_rack, client_certificates]
WITHOUT_FAULTS = [
    log_append_time, offsets_by_time, cooperative_rebalance, static_member, offsets_shared_with_native,
    inspection_and_deletion, auto_creation, tls, only_committed_transactions_are_read,
]
