"""Cases for readers of `__consumer_offsets`."""

import argparse
import contextlib
import json
import logging
import random
import re
import shutil
import socket
import struct
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from clients import require_programs
from cluster import TIMEOUT, Cluster, result, wait_until
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic
from java import QUICK_START, build

TOPIC = "__consumer_offsets"
POM = Path(__file__).parent / "../../java/pom.xml"
GROUPS, PARTITIONS_PER_GROUP = 10_000, 10


def free_ports(count: int) -> int:
    """Returns the first of `count` consecutive ports that are free for TCP and UDP."""
    while True:
        first = random.randrange(20_000, 30_000)
        with contextlib.suppress(OSError), contextlib.ExitStack() as sockets:
            for port in range(first, first + count):
                for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                    sockets.enter_context(socket.socket(type=kind)).bind(("127.0.0.1", port))
            return first


@contextlib.contextmanager
def highwater(binary: Path, work: Path, nodes: int) -> Iterator[Cluster]:
    directory = Path(tempfile.mkdtemp(prefix="offsets-", dir=work))
    port = free_ports(45)
    cluster = Cluster(binary, directory / "data", port, port + 40, range(1, nodes + 1))
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()
        shutil.rmtree(cluster.directory, ignore_errors=True)


def commit(cluster: Cluster, group: str, topic: str, partitions: int, offset: int) -> None:
    """Commits with OffsetCommit v2, which saves a client for each group."""

    def string(text: str) -> bytes:
        return struct.pack(">h", len(text)) + text.encode()

    body = string(group) + struct.pack(">ihqi", -1, 0, -1, 1) + string(topic) + struct.pack(">i", partitions)
    body += b"".join(struct.pack(">iqh", partition, offset, 0) for partition in range(partitions))
    # The response ends with the error code of the last partition.
    wait_until("a commit", lambda: any(cluster.request(node, 8, 2, body)[-2:] == bytes(2) for node in cluster.nodes))


class Reader:
    """Follows the topic with librdkafka, and fails if a position is out of range."""

    def __init__(self, cluster: Cluster) -> None:
        self.consumer = Consumer(cluster.config | {"group.id": "reader", "auto.offset.reset": "error"})
        partitions = self.consumer.list_topics(TOPIC, TIMEOUT).topics[TOPIC].partitions
        self.consumer.assign([TopicPartition(TOPIC, partition, OFFSET_BEGINNING) for partition in partitions])
        self.offsets: dict[bytes, int] = {}

    def wait_for(self, keys: int, offset: int) -> None:
        """Reads until this many keys have this committed offset."""
        deadline = time.monotonic() + TIMEOUT
        while (found := list(self.offsets.values()).count(offset)) != keys:
            assert time.monotonic() < deadline, f"{found} of {keys} keys have the offset {offset}"
            for message in self.consumer.consume(10_000, 0.2):
                assert not message.error(), message.error()
                key, value = message.key(), message.value()
                if key and value and key.startswith(b"\0\1"):
                    self.offsets[key] = int.from_bytes(value[2:10], "big")


@contextlib.contextmanager
def console_consumer(work: Path, servers: str, formatter: str) -> Iterator[Path]:
    """Runs kafka-console-consumer.sh on the topic, and yields the file with its output."""
    require_programs("java", "mvn")
    jars = work / "offsets-java"
    jars.mkdir(exist_ok=True)
    shutil.copy2(POM, jars)
    build(jars, "[ path -nt pom.xml ] || mvn -q -B dependency:build-classpath -Dmdep.outputFile=path")

    package, output = "org.apache.kafka.tools.consumer", jars / f"{formatter}.out"
    command = ["java", *QUICK_START, "-Xmx128m", "-cp", (jars / "path").read_text(), f"{package}.ConsoleConsumer"]
    command += ["--bootstrap-server", servers, "--topic", TOPIC, "--from-beginning"]
    with output.open("w") as file:
        process = subprocess.Popen([*command, "--formatter", f"{package}.{formatter}"], stdout=file)
    try:
        yield output
    finally:
        process.kill()
        process.wait()


def printed_values(output: Path, group: str) -> list[Any]:
    """Returns the values that a formatter has printed for a group; `None` for a tombstone."""
    text, values = output.read_text(), []
    for start in re.finditer(r'\{"key":', text):
        with contextlib.suppress(json.JSONDecodeError):
            record = json.JSONDecoder().raw_decode(text, start.start())[0]
            if record["key"]["data"]["group"] == group:
                values.append(record["value"] and record["value"]["data"])
    return values


def formatters(work: Path, servers: str) -> None:
    """Kafka's formatters print a group's commits, its member, and the tombstones of both."""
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
        console_consumer(work, servers, "OffsetsMessageFormatter") as offsets,
        console_consumer(work, servers, "GroupMetadataMessageFormatter") as groups,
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
        result(admin.delete_consumer_groups([group]))
        wait_until("the tombstones", lambda: all(None in printed_values(it, group) for it in (offsets, groups)))
        assert [it and it["offset"] for it in printed_values(offsets, group)] == [5, 6, 6, 7, None]
        assert printed_values(groups, group)[-2]["members"] == []


def failover(cluster: Cluster) -> None:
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


def memory(cluster: Cluster) -> None:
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


def main() -> None:
    cases = ["formatters", "failover", "memory"]
    parser = argparse.ArgumentParser()
    parser.add_argument("work", type=Path)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--only", nargs="+", choices=cases, default=cases)
    parser.add_argument("--kafka")
    args = parser.parse_args()
    # The clients would log each connection to a killed node.
    logging.getLogger("rdkafka").disabled = True
    if args.kafka:
        formatters(args.work, args.kafka)
        print("formatters: passed on Kafka")
        return

    for case in args.only:
        with highwater(args.binary.resolve(), args.work, 3 if case == "failover" else 1) as cluster:
            if case == "formatters":
                formatters(args.work, cluster.servers)
            else:
                {"failover": failover, "memory": memory}[case](cluster)
        print(f"{case}: passed", flush=True)


if __name__ == "__main__":
    main()
