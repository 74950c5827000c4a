"""A new user tiers a topic, reads it with every protocol, adds a node, and restores the cluster without its disks."""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Message, Producer, TopicPartition

from harness import ROOT, TIMEOUT, require_programs, wait_until
from harness.seaweed import Seaweed
from harness.tools import install, read_files
from interop.applications.brokers import Broker
from interop.archive.nodes import FAST_ARCHIVE, MB, Nodes, assert_prints, kafka_consumer, record, records_in, tiered

TRANSACTIONS, TRANSACTION_RECORDS = 30, 30
LEDGER = range(TRANSACTIONS * TRANSACTION_RECORDS)
JOBS, JOBS_DONE = range(10), 6
# Space for the write-ahead log, the controller and the coordinators.
OVERHEAD_BYTES = 30 * MB


def go_program(name: str, suite: str) -> Path:
    """Builds `go/NAME.go` with the client that another suite has pinned."""
    require_programs("go")
    files = read_files(ROOT / f"tests/interop/{suite}/go", "go.*") | read_files(Path(__file__).parent, f"go/{name}.go")
    return install("go", files, "go build -buildvcs=false -o program ./go") / "program"


def poll(consumer: Consumer, count: int) -> Iterator[Message]:
    for number in range(count):
        message = consumer.poll(TIMEOUT)
        assert message is not None and not message.error(), f"after {number} records: {message and message.error()}"
        yield message


def is_aborted(number: int) -> bool:
    return number // TRANSACTION_RECORDS % 3 == 1


def write_ledger(nodes: Nodes, kafka: Broker, epoch_ms: int) -> None:
    """Writes transactions that span objects, and then tiers the existing topic through Kafka's admin API."""
    kafka.create("ledger", 1)
    producer = Producer(kafka.config | {"transactional.id": "ledger", "batch.size": 50_000})
    producer.init_transactions(TIMEOUT)
    for first in LEDGER[::TRANSACTION_RECORDS]:
        producer.begin_transaction()
        for number in range(first, first + TRANSACTION_RECORDS):
            producer.produce("ledger", record(number), timestamp=epoch_ms + 1_000 * number)
        producer.flush(TIMEOUT)
        (producer.abort_transaction if is_aborted(first) else producer.commit_transaction)(TIMEOUT)

    settings = {"remote.storage.enable": "true", "local.retention.bytes": "1000000", "local.retention.ms": "3600000"}
    kafka.configure("topic", "ledger", settings | {"segment.bytes": str(1 << 20)})
    nodes.wait_for_eviction("ledger", len(LEDGER) // 2)


def check_ledger(kafka: Broker, epoch_ms: int) -> None:
    committed = [message.value() for message in kafka.read("ledger", "read_committed")]
    assert committed == [record(number) for number in LEDGER if not is_aborted(number)], len(committed)
    everything = kafka.read("ledger", "read_uncommitted")
    assert [message.value() for message in everything] == list(map(record, LEDGER)), len(everything)

    with kafka_consumer(kafka) as consumer:
        for number in (0, 1, 77, len(LEDGER) // 3, LEDGER[-1]):
            wanted = TopicPartition("ledger", 0, epoch_ms + 1_000 * number - 500)
            (found,) = consumer.offsets_for_times([wanted], TIMEOUT)
            assert found.offset == everything[number].offset(), f"record {number}: {found}"


def add_state(nodes: Nodes, kafka: Broker, position: int) -> None:
    """Adds what a restore must bring back besides records."""
    with kafka_consumer(kafka, group_id="billing") as consumer:
        consumer.commit(offsets=[TopicPartition("orders", 0, position)], asynchronous=False)
    nodes.run("topic", "create", "jobs", "--queue", "mail", *tiered(1))
    nodes.produce("jobs", JOBS[:JOBS_DONE])
    nodes.run("work", "jobs", "--group", "mail", "--drain", "--", "true")
    nodes.produce("jobs", JOBS[JOBS_DONE:])
    (nodes.directory / "password").write_text("a long password\n")
    nodes.run("user", "create", "shop", "--new-password-file", nodes.directory / "password")
    nodes.run("acl", "add", "shop", "--role", "consumer", "--topic", "orders", "--group", "billing")


def check_state(nodes: Nodes, kafka: Broker, position: int, acls: Any) -> None:
    assert kafka.committed("billing") == position
    worker = nodes.command("work", "jobs", "--group", "mail", "--drain", "--", "awk", "1")
    assert_prints(worker, JOBS[JOBS_DONE:], is_ordered=False)
    assert acls and nodes.json("acl", "list") == acls
    login = ("--user", "shop", "--password-file", nodes.directory / "password")
    assert "User:shop" in nodes.run(*login, "security", "status")
    member = nodes.command(*login, "consume", "orders", "--group", "billing", "--count", "1")
    assert_prints(member, range(position, position + 1))


@pytest.mark.parametrize("megabytes", [200, pytest.param(2_000, marks=pytest.mark.bench)])
def test_story(s3: Seaweed, subtests: pytest.Subtests, megabytes: int, scale: float) -> None:
    megabytes = max(20, int(megabytes * scale))
    numbers, local_bytes = range(records_in(megabytes)), megabytes * MB // 10
    object_bytes = min(32 << 20, max(1 << 20, local_bytes // 5))
    # Whole objects are evicted, and whole segments deleted.
    tail_bytes = local_bytes + object_bytes + max(4 << 20, local_bytes // 4) + OVERHEAD_BYTES

    with Nodes({**s3.section(), **FAST_ARCHIVE, "object_bytes": object_bytes}) as nodes:
        kafka = nodes.kafka()
        nodes.run("topic", "create", "orders", *tiered(local_bytes / MB))
        nodes.produce("orders", numbers)

        with subtests.test("the disks keep only the tail, and the bucket has no plain text"):
            evicted_bytes = megabytes * MB - local_bytes - 2 * object_bytes
            nodes.wait_for_eviction("orders", records_in(evicted_bytes / MB))
            wait_until("the deletion of segments", lambda: max(map(nodes.disk_bytes, nodes.seeds)) < tail_bytes)
            archived_bytes, objects = nodes.storage("orders")["archived_bytes"], s3.objects("/topics/")
            assert sum(objects.values()) >= archived_bytes >= evicted_bytes, f"{archived_bytes} bytes, {objects}"
            assert record(0)[:40] not in s3.request("GET", min(objects))
        with subtests.test("native consumer"):
            nodes.assert_holds("orders", numbers)
        with subtests.test("Kafka consumer"), kafka_consumer(kafka, isolation_level="read_committed") as consumer:
            consumer.assign([TopicPartition("orders", 0, OFFSET_BEGINNING)])
            for number, message in enumerate(poll(consumer, len(numbers))):
                assert (message.offset(), message.value()) == (number, record(number)), f"record {number} differs"
        for protocol, suite in (("rocketmq", "rocketmq"), ("amqp", "jms")):
            with subtests.test(f"{protocol} consumer"):
                program = ["env", f"HOME={nodes.directory}", "ROCKETMQ_GO_LOG_LEVEL=fatal"]
                program += [str(go_program(protocol, suite)), nodes.address(1, protocol)]
                assert_prints([*program, "orders", str(len(numbers))], numbers, is_ordered=False)
        with subtests.test("Kafka's configs, read_committed and offsets_for_times"):
            # The timestamp of the ledger's record 0; each further one is a second later. A search by time also finds
            # the transactions' markers, so it lies after theirs.
            epoch_ms = int(time.time() + 1_800) * 1_000
            write_ledger(nodes, kafka, epoch_ms)
            check_ledger(kafka, epoch_ms)

        with subtests.test("a new node copies only the tail"):
            nodes.start(4)
            # The throttle gives the polls time to see what the node copies, even if it deletes that afterwards.
            move = ("topic", "move", "orders", "--to", "4,1,2", "--no-wait", "--throttle", f"{tail_bytes // 2}B")
            wait_until("the controller to see node 4", lambda: nodes.run(*move) is not None, retry=(AssertionError,))
            sizes = []

            def leads() -> bool:
                sizes.append(nodes.disk_bytes(4))
                described = nodes.json("topic", "describe", "orders")
                return not described["moves"] and described["partitions"][0]["leader"] == 4

            wait_until("node 4 to lead", leads, retry=(AssertionError,))
            print(f"node 4 stored at most {max(sizes) / MB:.0f} MB of {megabytes} MB")
            assert max(sizes) < tail_bytes
            nodes.assert_holds("orders", numbers)

        with subtests.test("restore without the disks"):
            position = len(numbers) // 3
            add_state(nodes, kafka, position)
            acls, objects = nodes.json("acl", "list"), s3.objects("/topics/")
            report = nodes.restore_after_losing_all_disks()
            ends = {it["topic"]: (it["log_start"], it["high_watermark"]) for it in report["partitions"]}
            assert ends["orders"] == (0, len(numbers)) and ends["jobs"] == (0, len(JOBS)), report
            downloaded = sum(nodes.archive_metric("downloaded_bytes_total"))
            assert downloaded < tail_bytes, f"the restore downloaded {downloaded} bytes"

            kafka = nodes.kafka()
            nodes.produce("orders", range(len(numbers), len(numbers) + 10))
            nodes.assert_holds("orders", range(len(numbers) + 10))
            check_ledger(kafka, epoch_ms)
            check_state(nodes, kafka, position, acls)
            large = {name for name, size in objects.items() if size > object_bytes // 2}
            assert large <= s3.objects().keys(), "the restored cluster has deleted objects of the original"
            nodes.run("archive", "take-over", report["original"])
