"""Three nodes under `highwater dev`, and what the driver sees of them through confluent-kafka."""
import logging
import os
import re
import signal
import socket
import struct
import subprocess
import time

from confluent_kafka import ConsumerGroupTopicPartitions, KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic

# Seconds after which a step has failed. No step that succeeds waits for it.
PATIENCE = 90
NODES = (1, 2, 3)
PARTITIONS = 3
PORT, KAFKA_PORT = 8520, 8592
HEADERS = [("h", b"1"), ("h", b"2")]


def until(what, look):
    """Polls until `look` returns something true, and returns that."""
    deadline, last = time.monotonic() + PATIENCE, ""
    while time.monotonic() < deadline:
        try:
            if found := look():
                return found
        except (KafkaException, OSError) as error:
            last = f" ({error})"
        time.sleep(0.2)
    raise AssertionError(f"waited {PATIENCE} s for {what}{last}")


def result(futures):
    """Waits for the only future of an admin call."""
    (future,) = futures.values()
    return future.result()


class Cluster:
    def __init__(self, binary, folder):
        self.binary, self.folder = binary, folder
        self.servers = ",".join(f"127.0.0.1:{KAFKA_PORT + node - 1}" for node in NODES)
        self.config = {"bootstrap.servers": self.servers, "reconnect.backoff.max.ms": 500, "logger": logging.getLogger("rdkafka")}
        self.dev = None

    def start(self):
        log = self.folder.with_suffix(".log")
        command = [self.binary, "dev", "--data-dir", self.folder, "--port", str(PORT), "--kafka-port", str(KAFKA_PORT)]
        self.dev = subprocess.Popen(command, stdout=log.open("w"), stderr=subprocess.STDOUT)
        until("the cluster", lambda: f"kafka {self.servers}" in log.read_text() or self.dev.poll() is not None)
        assert self.dev.poll() is None, log.read_text()
        assert re.findall(r'^kafka = "(.*)"', (self.folder / "dev.toml").read_text(), re.M) == self.servers.split(",")
        self.admin = AdminClient(self.config)
        self.wait_whole()

    def stop(self):
        if self.dev:
            self.dev.send_signal(signal.SIGINT)
            self.dev.wait()

    def pid(self, node):
        found = re.search(rf"^id = {node}$[^\[]*^pid = (\d+)", (self.folder / "dev.toml").read_text(), re.M)
        return found and int(found[1])

    def kill(self, node):
        """Kills a node, and waits until `dev` has brought it back."""
        pid = self.pid(node)
        os.kill(pid, signal.SIGKILL)
        until(f"node {node} to start again", lambda: self.pid(node) not in (None, pid))
        self.wait_whole()

    def wait_whole(self):
        # Metadata of version 1 for no topics: the answer begins with the number of brokers.
        until("three brokers", lambda: all(self.ask(node, 3, 1, bytes(4))[:4] == b"\0\0\0\3" for node in NODES))

    def ask(self, node, key, version, body, tls=None):
        """Sends one request to one node, and returns the body of its answer."""
        plain = socket.create_connection(("127.0.0.1", KAFKA_PORT + node - 1), PATIENCE)
        with tls.wrap_socket(plain, server_hostname="127.0.0.1") if tls else plain as line:
            line.sendall(struct.pack(">ihhih", 10 + len(body), key, version, 0, -1) + body)
            answer = line.makefile("rb")
            return answer.read(int.from_bytes(answer.read(4), "big"))[4:]

    def stored(self, topic):
        """Fetches a topic's batches without decompressing them."""
        body = struct.pack(">iiiibih", -1, 0, 0, 1 << 22, 0, 1, len(topic)) + topic.encode() + struct.pack(">i", PARTITIONS)
        body += b"".join(struct.pack(">iqi", partition, 0, 1 << 20) for partition in range(PARTITIONS))
        return b"".join(self.ask(node, 1, 4, body) for node in NODES)

    def highwater(self, *words):
        command = [self.binary, "--cluster", self.folder / "dev.toml", *words]
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)
        assert done.returncode == 0, done.stderr
        return done.stdout.splitlines()

    def read(self, topic):
        """Reads a topic with the native client, as `key|value`."""
        return self.highwater("consume", topic, "--from", "earliest", "--key-separator", "|")

    def create(self, topic, partitions=PARTITIONS, config=None):
        result(self.admin.create_topics([NewTopic(topic, partitions, config=config or {})]))
        # Metadata of version 0 for no topics lists all of them.
        name = struct.pack(">h", len(topic)) + topic.encode()
        until(f"all nodes to know {topic}", lambda: all(name in self.ask(node, 3, 0, bytes(4)) for node in NODES))
        return topic

    def produce(self, topic, records, config=None):
        """Produces records, each given as arguments of `produce`, and returns their acknowledgements."""
        producer, told = Producer({**self.config, "enable.idempotence": True, **(config or {})}), []
        for record in records:
            producer.produce(topic, on_delivery=lambda _, message: told.append(message), **record)
        assert producer.flush(PATIENCE) == 0, "records were not acknowledged"
        assert not (errors := [message.error() for message in told if message.error()]), errors[0]
        return told

    def leader(self, topic):
        return until("a leader", lambda: max(0, self.admin.list_topics(topic, 5).topics[topic].partitions[0].leader))

    def coordinator(self, group):
        # FindCoordinator by hand: librdkafka's admin client can abort when a coordinator dies under a request.
        body = struct.pack(">h", len(group)) + group.encode()
        return until("a coordinator", lambda: max(0, int.from_bytes(self.ask(1, 10, 0, body)[2:6], "big", signed=True)))

    def group(self, group):
        return until(f"group {group}", lambda: result(self.admin.describe_consumer_groups([group], request_timeout=5)))

    def shares(self, group):
        """Counts the partitions of each member of a stable group."""
        found = self.group(group)
        return sorted(len(one.assignment.topic_partitions) for one in found.members if found.state.name == "STABLE")

    def committed(self, group):
        found = result(self.admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)], request_timeout=5))
        return sum(partition.offset for partition in found.topic_partitions)
