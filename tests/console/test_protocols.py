"""Consumers of every protocol, as the console shows them."""

import json
import re
import socket
import struct
import unittest
from contextlib import closing

import confluent_kafka

from console.cluster import Cluster, send
from console.described import DescribedApi
from harness import wait_until


def remoting_frame(code, fields, body=b""):
    """Encodes a request of RocketMQ's Remoting protocol, with a JSON header."""
    header = json.dumps({"code": code, "language": "JAVA", "version": 0, "opaque": code, "flag": 0, "extFields": fields})
    return struct.pack(">II", 4 + len(header) + len(body), len(header)) + header.encode() + body


def amqp_value(descriptor, *fields):
    """Encodes a described list of AMQP 1.0, whose fields are encoded already."""
    content = b"".join(fields)
    return bytes([0, 0x53, descriptor, 0xC0, len(content) + 1, len(fields)]) + content


def amqp_frame(descriptor, *fields):
    body = amqp_value(descriptor, *fields)
    return struct.pack(">IBBH", 8 + len(body), 2, 0, 0) + body


def amqp_text(text):
    return bytes([0xA1, len(text)]) + text.encode()


class Protocols(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = cls.enterClassContext(Cluster())
        cls.api = DescribedApi(cls.cluster.url)

    def address(self, protocol):
        return re.search(rf"^{protocol} \D*([\d.]+:\d+)", self.cluster.banner, re.MULTILINE)[1]

    def open_socket(self, protocol):
        host, port = self.address(protocol).split(":")
        return self.enterContext(socket.create_connection((host, int(port)), timeout=60))

    def create_topic(self, name):
        self.api.call("POST", "/topics", {"name": name})
        self.produce(name)

    def produce(self, topic):
        self.api.call("POST", f"/topics/{topic}/records", {"records": [{"value": str(n)} for n in range(5)]})

    def wait_for_group(self, name, members, lag):
        """Waits until the list and the description agree with the arguments, and returns the description."""

        def matches():
            listed = [it for it in self.api.call("GET", "/groups")["items"] if it["name"] == name]
            group = self.api.request("GET", f"/groups/{name}").json
            return listed == [group.get("summary")] and (listed[0]["members"], listed[0]["lag"]) == (members, lag) and group

        group = wait_until(f"{name} has {members} members and a lag of {lag}", matches)
        page = send(self.cluster.url, "GET", f"/groups/{name}", None, {"X-Live": "1"})
        self.assertEqual(page.status, 200)
        for member in group["members"]:
            self.assertIn(member["client_id"] or member["id"], page.text)
        return group

    def check_reset(self, name, disconnect):
        reset = {"to": "earliest", "confirm": name}
        self.assertEqual(self.api.request("POST", f"/groups/{name}/reset", reset).status, 409)
        disconnect()
        self.wait_for_group(name, members=0, lag=3)
        self.api.call("POST", f"/groups/{name}/reset", reset)
        self.wait_for_group(name, members=0, lag=5)

    def wait_for_queue(self, topic, queue, **depth):
        def matches():
            listed = [it for it in self.api.call("GET", "/queues")["items"] if (it["topic"], it["queue"]) == (topic, queue)]
            return listed and depth.items() <= (listed[0]["depth"] or {}).items()

        wait_until(f"{queue} has {depth}", matches)
        self.assertEqual(send(self.cluster.url, "GET", f"/queues/{topic}/{queue}", None, {"X-Live": "1"}).status, 200)

    def test_kafka_groups_show_members_and_lag_and_can_be_reset(self):
        for protocol in ("classic", "consumer"):
            with self.subTest(protocol=protocol):
                name = f"kafka-{protocol}"
                self.create_topic(name)
                options = {"bootstrap.servers": self.address("kafka"), "group.id": name, "client.id": "kafka-client"}
                options |= {"group.protocol": protocol, "auto.offset.reset": "earliest", "enable.auto.commit": False}
                consumer = self.enterContext(closing(confluent_kafka.Consumer(options)))
                consumer.subscribe([name])
                wait_until("a record arrives", lambda: (record := consumer.poll(0.1)) is not None and not record.error())
                consumer.commit(offsets=[confluent_kafka.TopicPartition(name, 0, 2)], asynchronous=False)

                [member] = self.wait_for_group(name, members=1, lag=3)["members"]
                self.assertEqual((member["client_id"], member["topics"], member["partitions"]), ("kafka-client", [name], 1))
                self.check_reset(name, consumer.close)

    def test_kafka_group_is_found_by_an_id_that_is_no_valid_name(self):
        self.create_topic("regional")
        options = {"bootstrap.servers": self.address("kafka"), "group.id": "billing:eu/1"}
        with closing(confluent_kafka.Consumer(options)) as consumer:
            consumer.commit(offsets=[confluent_kafka.TopicPartition("regional", 0, 2)], asynchronous=False)

        [listed] = wait_until("the group is listed", lambda: self.api.call("GET", "/groups", {"search": "g:eu"})["items"])
        self.assertEqual(listed["id"], "billing:eu/1")
        self.assertEqual(self.api.call("GET", "/groups/billing%3Aeu%2F1")["summary"]["name"], listed["name"])
        self.assertIn("billing:eu", send(self.cluster.url, "GET", f"/groups/{listed['name']}", None, {"X-Live": "1"}).text)

    def test_kafka_share_group_shows_its_members_and_its_queue(self):
        self.create_topic("shared")
        options = {"bootstrap.servers": self.address("kafka"), "group.id": "sharers", "share.acknowledgement.mode": "explicit"}
        consumer = self.enterContext(closing(confluent_kafka.ShareConsumer(options)))
        consumer.subscribe(["shared"])
        # A share group starts at the end of its topics, when it first fetches.
        records = wait_until("records arrive", lambda: self.produce("shared") or consumer.poll(0.5))

        self.wait_for_queue("shared", "sharers", leased=len(records))
        unsettled = self.api.call("GET", "/queues/shared/sharers")["summary"]["depth"]["unsettled"]
        self.assertGreaterEqual(unsettled, len(records))
        self.assertEqual(self.wait_for_group("sharers", members=1, lag=unsettled)["summary"]["topics"], ["shared"])

    def test_read_passes_the_markers_of_kafka_transactions(self):
        self.api.call("POST", "/topics", {"name": "transacted"})
        producer = confluent_kafka.Producer({"bootstrap.servers": self.address("kafka"), "transactional.id": "writer"})
        producer.init_transactions(60)
        for value in ("first", "second"):
            producer.begin_transaction()
            producer.produce("transacted", value)
            producer.commit_transaction(60)

        read = lambda: self.api.call("GET", "/topics/transacted/records", {"from": "earliest"})
        result = wait_until("the cursor is after the last marker", lambda: (it := read())["cursor"] == "0:4" and it)
        self.assertEqual([record["value"]["text"] for record in result["records"]], ["first", "second"])
        self.assertTrue(result["is_at_end"])

    def test_rocketmq_group_shows_members_and_lag_and_can_be_reset(self):
        self.create_topic("rocket")
        connection = self.open_socket("rocketmq")
        consumer = {"groupName": "rocket", "consumeType": "CONSUME_PASSIVELY", "messageModel": "CLUSTERING"}
        consumer["subscriptionDataSet"] = [{"topic": "rocket", "subString": "*"}]
        heartbeat = json.dumps({"clientID": "rocket-client", "consumerDataSet": [consumer]})
        offset = {"consumerGroup": "rocket", "topic": "rocket", "queueId": "0", "commitOffset": "2"}
        connection.sendall(remoting_frame(34, {}, heartbeat.encode()) + remoting_frame(15, offset))

        [member] = self.wait_for_group("rocket", members=1, lag=3)["members"]
        self.assertEqual(member["client_id"], "rocket-client")
        self.check_reset("rocket", lambda: connection.sendall(remoting_frame(35, {"clientID": "rocket-client", "consumerGroup": "rocket"})))

    def test_amqp_consumer_shows_as_worker_of_its_queue(self):
        self.create_topic("messages")
        null, true, zero, hundred = b"\x40", b"\x41", b"\x43", b"\x52\x64"
        source = amqp_value(0x28, amqp_text("messages"))
        self.open_socket("amqp").sendall(
            b"AMQP\0\1\0\0"
            + amqp_frame(0x10, amqp_text("amqp-client"))  # open
            + amqp_frame(0x11, null, zero, hundred, hundred)  # begin
            + amqp_frame(0x12, amqp_text("link"), zero, true, null, null, source, amqp_value(0x29))  # attach
            + amqp_frame(0x13, zero, hundred, zero, hundred, zero, zero, b"\x52\x02")  # flow, with a credit of 2
        )

        self.wait_for_queue("messages", "jms", leased=2, ready=3)
        self.assertEqual([it["records"] for it in self.api.call("GET", "/queues/messages/jms")["workers"]], [2])
        self.assertIn("amqp", [it["protocol"] for it in self.api.call("GET", "/clients")["items"]])
