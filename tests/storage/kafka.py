"""The three Kafka requests with which the cases address thousands of partitions at once."""

import io
import socket
import struct
from collections.abc import Callable, Iterable, Mapping
from typing import Self

from harness import wait_until
from storage.cluster import SETUP_TIMEOUT_SECONDS, Cluster

PRODUCE, FETCH, LIST_OFFSETS = (0, 3), (1, 4), (2, 1)
EARLIEST = -2


def crc_of_byte(crc: int) -> int:
    for _ in range(8):
        crc = (crc >> 1) ^ (0x82F63B78 if crc & 1 else 0)
    return crc


CRC_TABLE = [crc_of_byte(byte) for byte in range(256)]


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc = CRC_TABLE[(crc ^ byte) & 0xFF] ^ (crc >> 8)
    return crc ^ 0xFFFFFFFF


def varint(number: int) -> bytes:
    rest, encoded = number << 1, bytearray()
    while rest > 0x7F:
        encoded.append(rest & 0x7F | 0x80)
        rest >>= 7
    return bytes([*encoded, rest])


def batch(value: bytes, timestamp_ms: int) -> bytes:
    """Encodes a batch of one record without a key."""
    record = b"\0\0\0\1" + varint(len(value)) + value + b"\0"
    checked = struct.pack(">hiqqqhii", 0, 0, timestamp_ms, timestamp_ms, -1, -1, -1, 1) + varint(len(record)) + record
    return struct.pack(">qiibI", 0, len(checked) + 9, -1, 2, crc32c(checked)) + checked


class Response(io.BytesIO):
    def take(self, layout: str) -> tuple[int, ...]:
        return struct.unpack(f">{layout}", self.read(struct.calcsize(f">{layout}")))


class Connection:
    """A connection to one node. Each request names one topic."""

    def __init__(self, cluster: Cluster, node: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", cluster.port(node, "kafka")), SETUP_TIMEOUT_SECONDS)
        self.responses = self.socket.makefile("rb")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.responses.close()
        self.socket.close()

    def request[T](
        self,
        kind: tuple[int, int],
        header: bytes,
        topic: str,
        fields: Mapping[int, bytes],
        parse: Callable[[Response], T],
    ) -> dict[int, T]:
        """Sends the fields of each partition, and returns the parsed responses of those that had no error."""
        body = struct.pack(">hhih", *kind, 0, -1) + header
        body += struct.pack(">ih", 1, len(topic)) + topic.encode() + struct.pack(">i", len(fields))
        body += b"".join(struct.pack(">i", partition) + field for partition, field in fields.items())
        self.socket.sendall(struct.pack(">i", len(body)) + body)

        response = Response(self.responses.read(int.from_bytes(self.responses.read(4))))
        if not response.read(8 if kind == FETCH else 4):
            raise AssertionError("the node closed a Kafka connection")
        response.read(6 + len(topic))
        results = {}
        for _ in range(*response.take("i")):
            partition, error = response.take("ih")
            result = parse(response)
            if not error:
                results[partition] = result
        return results

    def produce(self, topic: str, partitions: Iterable[int], records: bytes) -> dict[int, int]:
        """Returns the offset of the batch in each partition that acknowledged it."""
        fields = dict.fromkeys(partitions, struct.pack(">i", len(records)) + records)
        return self.request(PRODUCE, struct.pack(">hhi", -1, -1, 30_000), topic, fields, lambda it: it.take("qq")[0])

    def fetch(self, topic: str, partitions: Iterable[int], offset: int, bytes_max: int) -> dict[int, int]:
        """Returns the number of bytes that each partition sent."""

        def parse(response: Response) -> int:
            aborted = response.take("qqi")[2]
            response.read(16 * max(0, aborted))
            return len(response.read(max(0, *response.take("i"))))

        fields = dict.fromkeys(partitions, struct.pack(">qi", offset, bytes_max))
        return self.request(FETCH, struct.pack(">iiiib", -1, 0, 0, 1 << 24, 0), topic, fields, parse)

    def list_offsets(self, topic: str, partitions: Iterable[int], timestamp_ms: int) -> dict[int, int]:
        fields = dict.fromkeys(partitions, struct.pack(">q", timestamp_ms))
        return self.request(LIST_OFFSETS, struct.pack(">i", -1), topic, fields, lambda it: it.take("qq")[1])


def write_to_each(cluster: Cluster, topics: Mapping[str, int], records: bytes) -> dict[tuple[str, int], int]:
    """Writes a batch to each partition of the topics, by offering it to one node after another. Returns its offsets."""
    offsets: dict[tuple[str, int], int] = {}

    def write_remaining() -> bool:
        for node in cluster.nodes:
            with Connection(cluster, node) as connection:
                for topic, count in topics.items():
                    if remaining := [partition for partition in range(count) if (topic, partition) not in offsets]:
                        for partition, offset in connection.produce(topic, remaining, records).items():
                            offsets[topic, partition] = offset
        return len(offsets) == sum(topics.values())

    wait_until("a write to each partition", write_remaining, SETUP_TIMEOUT_SECONDS)
    return offsets
