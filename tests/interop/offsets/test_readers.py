"""Cases for readers of `__consumer_offsets`."""

import contextlib
import json
import random
import re
import struct
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from harness import ROOT, TIMEOUT, Program, options, wait_until
from harness.apache_kafka import Kafka
from harness.groups import delete_group
from harness.kafka import KafkaCluster, result
from harness.tools import QUICK_START, maven_jars

TOPIC = "__consumer_offsets"
POM = ROOT / "tests/interop/kafka/java/pom.xml"
GROUPS, PARTITIONS_PER_GROUP = 10_000, 10


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[str]:
    if address := options.originals.get("kafka"):
        yield address
    else:
        with Kafka(tmp_path) if "kafka" in options.originals else KafkaCluster(1) as broker:
            yield broker.servers


@pytest.fixture
def cluster(nodes: int) -> Iterator[KafkaCluster]:
    with KafkaCluster(nodes) as started:
        yield started


def commit(cluster: KafkaCluster, group: str, topic: str, partitions: int, offset: int) -> None:
    """Commits with OffsetCommit v2, which saves a client for each group."""

    def string(text: str) -> bytes:
        return struct.pack(">h", len(text)) + text.encode()

    body = string(group) + struct.pack(">ihqi", -1, 0, -1, 1) + string(topic) + struct.pack(">i", partitions)
    body += b"".join(struct.pack(">iqh", partition, offset, 0) for partition in range(partitions))
    # The response ends with the error code of the last partition.
    wait_until("a commit", lambda: any(cluster.request(node, 8, 2, body)[-2:] == bytes(2) for node in cluster.nodes))


class Reader:
    """Follows the topic with librdkafka, and fails if a position is out of range."""

    def __init__(self, cluster: KafkaCluster) -> None:
        self.consumer = Consumer(cluster.config | {"group.id": "reader", "auto.offset.reset": "error"})
        partitions = self.consumer.list_topics(TOPIC, TIMEOUT).topics[TOPIC].partitions
        self.consumer.assign([TopicPartition(TOPIC, partition, OFFSET_BEGINNING) for partition in partitions])
        self.offsets: dict[bytes, int] = {}

    def wait_for(self, keys: int, offset: int) -> None:
        """Reads until this many keys have this committed offset."""

        def has_read() -> bool:
            for message in self.consumer.consume(10_000, 0.2):
                assert not message.error(), message.error()
                key, value = message.key(), message.value()
                if key and value and key.startswith(b"\0\1"):
                    self.offsets[key] = int.from_bytes(value[2:10], "big")
            return list(self.offsets.values()).count(offset) == keys

        wait_until(f"{keys} keys with the offset {offset}", has_read)


def console_consumer(servers: str, formatter: str) -> Program:
    """Runs kafka-console-consumer.sh on the topic."""
    package = "org.apache.kafka.tools.consumer"
    command = ["java", *QUICK_START, "-Xmx128m", "-cp", maven_jars(POM), f"{package}.ConsoleConsumer"]
    command += ["--bootstrap-server", servers, "--topic", TOPIC, "--from-beginning"]
    return Program([*command, "--formatter", f"{package}.{formatter}"])


def printed_values(formatter: Program, group: str) -> list[Any]:
    """Returns the values that a formatter has printed for a group; `None` for a tombstone."""
    text, values = formatter.out.read_text(), []
    for start in re.finditer(r'\{"key":', text):
        with contextlib.suppress(json.JSONDecodeError):
            record = json.JSONDecoder().raw_decode(text, start.start())[0]
            if record["key"]["data"]["group"] == group:
                values.append(record["value"] and record["value"]["data"])
    return values


def test_formatters(servers: str) -> None:
    """Kafka's formatters print a group's commits, its member, and the tombstones of both."""
    # The member would leave its group during a long installation.
    maven_jars(POM)
    name = f"orders-{random.randrange(1 << 30)}"
    group = f"billing:{name}"
    admin = AdminClient({"bootstrap.servers": servers})
    result(admin.create_topics([NewTopic(name, 1)]))
    consumer = Consumer(
        {"bootstrap.servers": servers, "group.id": group, "client.id": "biller", "enable.auto.commit": False}
    )
    consumer.subscribe([name])
    wait_until("an assignment", lambda: consumer.poll(0.1) or consumer.assignment())
    consumer.commit(offsets=[TopicPartition(name, 0, 5, "note")], asynchronous=False)

    with (
        console_consumer(servers, "OffsetsMessageFormatter") as offsets,
        console_consumer(servers, "GroupMetadataMessageFormatter") as groups,
    ):
        (first,) = wait_until("the first commit", lambda: printed_values(offsets, group))
        # The Python client sends the metadata with a terminating NUL.
        assert (first["offset"], first["metadata"].rstrip("\0"), first["leaderEpoch"]) == (5, "note", -1), first
        assert abs(first["commitTimestamp"] / 1_000 - time.time()) < 600, first
        stable = wait_until("the member", lambda: [it for it in printed_values(groups, group) if it["members"]])[-1]
        (member,) = stable["members"]
        assert (stable["protocolType"], stable["protocol"]) == ("consumer", "range"), stable
        assert (member["clientId"], member["clientHost"]) == ("biller", "/127.0.0.1"), member
        assert member["memberId"] == stable["leader"] and member["subscription"] and member["assignment"], stable

        for offset in (6, 6, 7):
            consumer.commit(offsets=[TopicPartition(name, 0, offset)], asynchronous=False)
        consumer.close()
        delete_group({"bootstrap.servers": servers}, group)
        wait_until("the tombstones", lambda: all(None in printed_values(it, group) for it in (offsets, groups)))
        assert [it and it["offset"] for it in printed_values(offsets, group)] == [5, 6, 6, 7, None]
        assert printed_values(groups, group)[-2]["members"] == []


@pytest.mark.highwater_only
@pytest.mark.parametrize("nodes", [3])
def test_failover(cluster: KafkaCluster) -> None:
    """A reader gets the newest commits of all groups while each node in turn is killed."""
    topic, groups = cluster.create("orders"), [f"group-{index}" for index in range(40)]
    reader = Reader(cluster)
    for offset, node in enumerate([None, *cluster.nodes], 1):
        if node:
            cluster.kill(node)
        for group in groups:
            commit(cluster, group, topic, 3, offset)
        reader.wait_for(3 * len(groups), offset)
    reader.consumer.close()


@pytest.mark.highwater_only
@pytest.mark.parametrize("nodes", [1])
def test_memory(cluster: KafkaCluster) -> None:
    """A reader gets the offsets of many groups. Prints the node's memory without and with readers."""

    def resident_mib() -> float:
        status = Path(f"/proc/{cluster.pid(1)}/status").read_text()
        return int(re.findall(r"RssAnon:\s*(\d+)", status)[0]) / 1_024

    topic = cluster.create("orders", PARTITIONS_PER_GROUP)
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda index: commit(cluster, f"group-{index}", topic, PARTITIONS_PER_GROUP, 1), range(GROUPS)))
    time.sleep(3)
    print(f"  {GROUPS} groups with {PARTITIONS_PER_GROUP} offsets each, no reader: {resident_mib():.0f} MiB")

    readers = []
    for count in (1, 2, 3):
        started = time.monotonic()
        readers.append(Reader(cluster))
        readers[-1].wait_for(GROUPS * PARTITIONS_PER_GROUP, 1)
        print(f"  reader {count} has caught up in {time.monotonic() - started:.1f} s: {resident_mib():.0f} MiB")
    for reader in readers:
        reader.consumer.close()
