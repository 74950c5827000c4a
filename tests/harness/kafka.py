"""Clusters that a test inspects through confluent-kafka and raw requests."""
import logging
import re
import socket
import struct
from typing import Any

from confluent_kafka import KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from harness import groups
from harness.cluster import Cluster
from harness.dev import DevCluster
from harness.waiting import TIMEOUT, TRANSIENT, wait_until

NODES = (1, 2, 3)
PARTITIONS = 3
HEADERS = [("h", b"1"), ("h", b"2")]
TRANSIENT.append(KafkaException)


def result(futures):
    """Waits for the only future of an admin call."""
    (future,) = futures.values()
    return future.result()


def request(address, key, version, body, tls=None):
    """Sends one request, and returns the response body."""
    plain = socket.create_connection(address.split(":"), TIMEOUT)
    with tls.wrap_socket(plain, server_hostname="127.0.0.1") if tls else plain as connection:
        connection.sendall(struct.pack(">ihhih", 10 + len(body), key, version, 0, -1) + body)
        response = connection.makefile("rb")
        return response.read(int.from_bytes(response.read(4), "big"))[4:]


class KafkaNodes(Cluster):
    def __init__(self, *args: Any, **keys: Any) -> None:
        super().__init__(*args, **keys)
        self.servers = ",".join(self.addresses("kafka"))
        self.config = {"bootstrap.servers": self.servers, "reconnect.backoff.max.ms": 500, "logger": logging.getLogger("rdkafka")}

    def start(self, *nodes: int, **how: Any) -> None:
        super().start(*nodes, **how)
        if not nodes and how.get("wait", True):
            self.admin = AdminClient(self.config)
            self.wait_for_all_brokers()

    def close(self):
        # The client would keep reconnecting.
        self.admin = None
        super().close()

    def wait_for_all_brokers(self):
        wait_until("all brokers", lambda: all(self.live_brokers(node) == len(self.nodes) for node in self.nodes))

    def live_brokers(self, node):
        # The response to Metadata v1 starts with the number of brokers. A node that cannot serve sends none.
        return int.from_bytes(self.request(node, 3, 1, bytes(4))[:4], "big")

    def request(self, node, key, version, body, tls=None):
        return request(self.address(node, "kafka"), key, version, body, tls)

    def stored(self, topic):
        """Fetches a topic's batches without decompressing them."""
        body = struct.pack(">iiiibih", -1, 0, 0, 1 << 22, 0, 1, len(topic)) + topic.encode() + struct.pack(">i", PARTITIONS)
        body += b"".join(struct.pack(">iqi", partition, 0, 1 << 20) for partition in range(PARTITIONS))
        return b"".join(self.request(node, 1, 4, body) for node in self.nodes)

    def highwater(self, *args):
        return self.run(*args).splitlines()

    def read(self, topic: str) -> list[str]:
        """Reads a topic with the native client, as `key|value`."""
        return self.highwater("consume", topic, "--from", "earliest", "--key-separator", "|")

    def create(self, topic, partitions=PARTITIONS, config=None):
        result(self.admin.create_topics([NewTopic(topic, partitions, config=config or {})]))
        # Metadata v0 without topics lists all topics.
        name = struct.pack(">h", len(topic)) + topic.encode()
        wait_until(f"all nodes to list {topic}", lambda: all(name in self.request(node, 3, 0, bytes(4)) for node in self.nodes))
        return topic

    def produce(self, topic, records, config=None):
        """Produces records, each given as arguments of `produce`, and returns their acknowledgements."""
        producer, reports = Producer({**self.config, "enable.idempotence": True, **(config or {})}), []
        for record in records:
            producer.produce(topic, on_delivery=lambda _, message: reports.append(message), **record)
        assert producer.flush(TIMEOUT) == 0, "records were not acknowledged"
        assert not (errors := [message.error() for message in reports if message.error()]), errors[0]
        return reports

    def leader(self, topic):
        return wait_until("a leader", lambda: max(0, self.admin.list_topics(topic, 5).topics[topic].partitions[0].leader))

    def coordinator(self, group):
        # A raw FindCoordinator: librdkafka's admin client can abort if a coordinator dies during a request.
        body = struct.pack(">h", len(group)) + group.encode()
        return wait_until("a coordinator", lambda: max(0, int.from_bytes(self.request(1, 10, 0, body)[2:6], "big", signed=True)))

    def group(self, group):
        return groups.describe(self.config, group)

    def committed(self, group):
        return groups.committed(self.config, group)


class KafkaCluster(KafkaNodes, DevCluster):
    """The same under `highwater dev`."""

    def start(self):
        super().start()
        assert f"kafka {self.servers}" in self.banner
        assert re.findall(r'^kafka = "(.*)"', self.cluster_file.read_text(), re.M) == self.servers.split(",")

    def kill(self, *nodes):
        super().kill(*nodes)
        self.wait_for_all_brokers()
