"""What a mirror of the real Kafka must do."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka import KafkaError, Producer, TopicPartition
from confluent_kafka.admin import (  # type: ignore[attr-defined]
    AclBinding,
    AclOperation,
    AclPermissionType,
    NewPartitions,
    ResourcePatternType,
    ResourceType,
)

from harness import TIMEOUT, options, wait_until
from harness.apache_kafka import PASSWORD, USER, Kafka
from harness.kafka import result
from interop.applications.brokers import Feeder, wait_for_progress
from interop.applications.frameworks import assert_exact_counts, count_updates, has_gaps, sentence, start_word_count
from interop.applications.programs import install
from interop.mirror.mirrors import Setup, assert_same_records, check_unclean_election, end_offsets, start, transact

CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]


@pytest.fixture(scope="module")
def setup() -> Iterator[Setup]:
    with start(Kafka(options.new_directory("source"), 3, secure=True)) as started:
        yield started


def test_transactions_under_kills(setup: Setup) -> None:
    """Records of all codecs, while each side loses nodes."""
    source, highwater = setup.source, setup.highwater
    topic = source.create("kills", config={"retention.ms": "-1", "min.insync.replicas": "2"})
    setup.create_mirror("kills")
    stopped = threading.Event()
    threads = [
        threading.Thread(target=transact, args=(source, topic, codec, lambda _: stopped.is_set())) for codec in CODECS
    ]
    try:
        for thread in threads:
            thread.start()
        for node in (1, 2):
            highwater.cluster.kill(node)
            setup.kafka.kill(node)
            wait_for_progress("without a node of Kafka", lambda: sum(end_offsets(highwater, topic)))
            setup.kafka.start(node)
            highwater.wait_until_copied("kills", source, topic)
    finally:
        stopped.set()
        for thread in threads:
            thread.join()
    assert_same_records(setup, "kills", topic)

    errors: list[KafkaError | None] = []
    producer = Producer(highwater.config)
    producer.produce(topic, "refused", on_delivery=lambda error, _: errors.append(error))
    assert producer.flush(TIMEOUT) == 0 and errors[0] and errors[0].code() == KafkaError.POLICY_VIOLATION, errors

    result(source.admin.delete_records([TopicPartition(topic, 0, end_offsets(source, topic)[0] - 5)]))
    kept = len(source.read(topic, "read_uncommitted"))
    wait_until("the log start to follow", lambda: len(highwater.read(topic, "read_uncommitted")) == kept)
    assert_same_records(setup, "kills", topic)


def test_compacted_topic(setup: Setup) -> None:
    """Batches that compaction has thinned out, emptied and given a delete horizon."""
    source = setup.source
    config = {"cleanup.policy": "compact", "segment.ms": "500", "min.cleanable.dirty.ratio": "0"}
    topic = source.create("compacted", config=config | {"message.timestamp.type": "LogAppendTime"})
    for codec in CODECS:
        transact(source, topic, codec, lambda number: number == 20, keys=150)
    wait_until("compaction", lambda: has_gaps(source, topic))
    # Neither side may compact any further while they are compared.
    source.configure("topic", topic, {"min.compaction.lag.ms": "86400000"})
    threading.Event().wait(3)

    setup.create_mirror("compacted")
    assert_same_records(setup, "compacted", topic)
    assert setup.highwater.configs("topic", topic)["cleanup.policy"] == "compact"


def test_logins_and_acls(setup: Setup) -> None:
    """TLS, client certificates and SASL. New topics, partitions and ACLs follow, and no secret is stored or logged."""
    source, highwater, kafka = setup.source, setup.highwater, setup.kafka
    tls = f"kafka://{kafka.addresses('SSL')}?ca=kafka-ca.pem"
    sasl = f"kafka://{kafka.addresses('SASL_SSL')}?ca=kafka-ca.pem&user={USER}"
    urls = {it: f"{sasl}&secret_file=password&mechanism={it}" for it in ("plain", "scram-sha-256", "scram-sha-512")}
    for name, url in (urls | {"certificate": f"{tls}&certificate={USER}.pem&key={USER}.key"}).items():
        source.produce(source.create(name), ["a", "b", "c"])
        security = [] if name == "plain" else ["--no-security"]
        highwater.mirror("create", name, "--from", url, "--topics", f"{name}*", *security)
        assert_same_records(setup, name, name)

    for url, cause in {
        f"{sasl}&secret_file=wrong&mechanism=scram-sha-512": "wrong user, password or mechanism",
        f"{sasl}&secret_file=missing&mechanism=plain": "node.secrets_dir",
        f"kafka://{kafka.addresses('SASL_SSL')}": "TLS",
        f"kafka://{kafka.addresses('SASL_SSL')}?ca=kafka-ca.pem": "SASL",
        tls: "ertificate",
    }.items():
        output = highwater.mirror("check", "--from", url, "--topics", "*", succeeds=False)
        assert cause in output, output

    source.produce(source.create("plain-later"), ["d"])
    result(source.admin.create_partitions([NewPartitions("plain", 5)]))
    literal, allow = ResourcePatternType.LITERAL, AclPermissionType.ALLOW
    acl = AclBinding(ResourceType.TOPIC, "plain", literal, "User:alice", "*", AclOperation.READ, allow)
    result(source.admin.create_acls([acl]))
    assert_same_records(setup, "plain", "plain-later")
    wait_until("the new partitions", lambda: len(highwater.partitions("plain")) == 5)
    wait_until("the ACL", lambda: "alice" in highwater.run("acl", "list").stdout)
    assert any(note.endswith(f": {USER}") for note in highwater.status("plain")["notes"])

    files = [it for it in highwater.cluster.directory.rglob("*") if it.is_file() and it.name != "password"]
    assert files and not [it for it in files if it.exists() and PASSWORD.encode() in it.read_bytes()]


def test_streams_application_moves(setup: Setup, logs: Path) -> None:
    """An exactly-once application stops on Kafka, and continues on Highwater with exact counts."""
    source, highwater, name = setup.source, setup.highwater, "words"
    client = install("streams", logs)
    source.create(name)
    source.create(f"{name}-counts")
    with start_word_count(source, client, name, "exactly_once_v2", 1) as instance:
        with Feeder(source, name, sentence) as feeder:
            wait_for_progress("on Kafka", lambda: count_updates(source, name, instance))
            check = highwater.mirror("check", "--from", f"kafka://{source.servers}", "--topics", f"{name}*")
            assert f"{name}-store-changelog" in check and "transactional ids" in check, check
            setup.create_mirror(name)
            highwater.cluster.kill(3)
            setup.kafka.kill(3)
            setup.kafka.start(3)
            wait_for_progress("in the mirror", lambda: count_updates(highwater, name, instance))
            assert "still changing" in highwater.mirror("promote", name, succeeds=False)
            # The last lines are counted only after the move.
            instance.stop()

    # Kafka aborts a transaction that the application has left open after 10 s.
    wait_until("the promotion", lambda: highwater.run("mirror", "promote", name).returncode == 0)
    assert highwater.committed(name) == source.committed(name) > 0
    # It keeps its state directory, whose checkpoints are offsets in the changelog.
    with start_word_count(highwater, client, name, "exactly_once_v2", 1) as instance:
        assert_exact_counts(highwater, name, feeder.sent, instance)
    highwater.mirror("delete", name)


def test_unclean_election(setup: Setup) -> None:
    check_unclean_election(setup)
