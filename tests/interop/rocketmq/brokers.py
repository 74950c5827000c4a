"""The broker under test, as RocketMQ's clients see it: Highwater, or RocketMQ itself."""
import json
import socket
import struct
from dataclasses import dataclass
from typing import Any

from harness import TIMEOUT, wait_until
from harness.kafka import KafkaNodes

CREATE_TOPIC, GET_ROUTE, GET_CLUSTER, CREATE_GROUP = 17, 105, 106, 200


def request(address: str, code: int, fields: dict[str, str], body: bytes = b"") -> tuple[dict[str, Any], bytes]:
    """Sends one Remoting request, and returns the response's header and body."""
    header = json.dumps({"code": code, "flag": 0, "language": "OTHER", "opaque": 1, "version": 0, "extFields": fields}).encode()
    host, port = address.rsplit(":", 1)
    with socket.create_connection((host, int(port)), TIMEOUT) as connection:
        connection.sendall(struct.pack(">ii", 4 + len(header) + len(body), len(header)) + header + body)
        response = connection.makefile("rb")
        length, header_length = struct.unpack(">ii", response.read(8))
        return json.loads(response.read(header_length)), response.read(length - 4 - header_length)


@dataclass
class Broker:
    name_servers: list[str]
    grpc: str
    # Absent for RocketMQ.
    cluster: KafkaNodes | None = None

    @classmethod
    def of(cls, cluster: KafkaNodes) -> Broker:
        return cls(cluster.addresses("rocketmq"), cluster.address(1, "rocketmq_grpc"), cluster)

    @property
    def env(self) -> dict[str, str]:
        name_servers = ";".join(self.name_servers)
        # Without NAMESRV_ADDR, a client that was given no address would ask a host on the internet for one.
        return {"NAME_SERVERS": name_servers, "NAMESRV_ADDR": name_servers, "GRPC": self.grpc}

    def administer(self, code: int, fields: dict[str, str], body: bytes = b"") -> None:
        # RocketMQ writes the keys of `brokerAddrs` without quotes.
        _, info = request(self.name_servers[0], GET_CLUSTER, {})
        (broker,) = json.loads(info.replace(b"{0:", b'{"0":'))["brokerAddrTable"].values()
        header, _ = request(broker["brokerAddrs"]["0"], code, fields, body)
        assert header["code"] == 0, f"request {code}: {header}"

    def create_topic(self, topic: str, queues: int, message_type: str = "NORMAL") -> None:
        fields = {"topic": topic, "defaultTopic": "TBW102", "perm": "6", "topicFilterType": "SINGLE_TAG", "order": "false"}
        counts = {"readQueueNums": str(queues), "writeQueueNums": str(queues)}
        self.administer(CREATE_TOPIC, fields | counts | {"attributes": f"+message.type={message_type}"})
        wait_until(f"the route of {topic}", lambda: all(request(it, GET_ROUTE, {"topic": topic})[0]["code"] == 0 for it in self.name_servers))

    def create_group(self, group: str, is_fifo: bool) -> None:
        self.administer(CREATE_GROUP, {}, json.dumps({"groupName": group, "consumeMessageOrderly": is_fifo, "retryMaxTimes": 2}).encode())
