"""Rates, sizes, readers and effective settings in the JSON API, for a team's user and while a node is down; and the
closing of connections."""

import os
import re
import signal
import socket
import struct
import threading
import time
import unittest
from contextlib import contextmanager, suppress
from pathlib import Path

from console.cluster import Api, Cluster, log_in, send
from console.described import DescribedApi
from console.test_protocols import amqp_frame, amqp_text, remoting_frame
from harness import wait_until

RATE = "produce_records_per_s"


@contextmanager
def traffic(api, *topics):
    """Produces 10 records to each topic about every 0.1 s."""
    stopped = threading.Event()

    def produce():
        while not stopped.wait(0.1):
            for topic in topics:
                api.request("POST", f"/topics/{topic}/records", {"records": [{"value": "x" * 100}] * 10})

    thread = threading.Thread(target=produce)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


def figures(api, path, field, after_ms=0):
    return [sample[field] for sample in api.call("GET", path, {"after_ms": after_ms})["samples"]]


def lags(api, after_ms=0):
    samples = api.call("GET", "/cluster/history", {"after_ms": after_ms})["samples"]
    return [None if it["is_lag_partial"] else it["lag_records"] for it in samples]


def read_to_end(connection):
    data = b""
    with suppress(ConnectionResetError):
        while chunk := connection.recv(65_536):
            data += chunk
    return data


class Teams(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = cls.enterClassContext(Cluster(secured=True))
        cls.url = cls.cluster.node_urls[0]
        cls.admin = DescribedApi(cls.url, None, cls.cluster.create_token(Cluster.ADMIN))
        cls.cluster.add_user("shop")
        cls.cluster.run("acl", "add", "shop", "--role", "admin", "--prefix", "shop.")
        cls.shop = DescribedApi(cls.url, None, cls.cluster.create_token("shop"))
        cls.cluster.synchronize()

    def create_topics(self, *names):
        for name in names:
            self.admin.call("POST", "/topics", {"name": name, "partitions": 3})
        self.cluster.synchronize()

    def test_user_sees_the_rates_sizes_and_readers_of_its_own_topics_only(self):
        self.create_topics("shop.orders", "bank.payments", "bank.settings")
        acl = {"principal": "User:shop", "resource_type": "topic", "name": "bank.settings"}
        self.admin.call("POST", "/acls", {**acl, "operation": "describe-configs"})
        for queue in ("shop.orders/shop.billing", "shop.orders/bank.fraud", "bank.payments/bank.booking"):
            self.admin.call("PUT", f"/queues/{queue}")

        # The other team's traffic is in no figure of this user.
        wait_until("earlier traffic has ended", lambda: figures(self.admin, "/activity", RATE)[-2:] == [0, 0])
        start_ms = self.admin.call("GET", "/activity")["samples"][-1]["time_ms"]
        with traffic(self.admin, "bank.payments", "bank.settings"):
            wait_until("the traffic is recorded", lambda: any(figures(self.admin, "/activity", RATE, start_ms)))
        self.assertEqual(set(figures(self.shop, "/activity", RATE, start_ms)) - {None}, {0})
        for path in ("history", "readers", "settings"):
            self.assertEqual(self.shop.request("GET", f"/topics/bank.payments/{path}").status, 404)
            self.assertIn(self.shop.request("GET", f"/topics/bank.settings/{path}").status, (403, 404))
        for path in (
            "/queues/bank.payments/bank.booking/history",
            "/queues/shop.orders/bank.fraud/history",
            "/cluster/nodes",
        ):
            self.assertIn(self.shop.request("GET", path).status, (403, 404), path)

        with traffic(self.admin, "shop.orders"):
            for path in ("/activity", "/topics/shop.orders/history", "/queues/shop.orders/shop.billing/history"):
                wait_until(f"{path} shows the traffic", lambda: any(figures(self.shop, path, RATE)))
        topics = lambda: {it["name"]: it for it in self.shop.call("GET", "/topics")["items"]}
        wait_until("the size is known", lambda: topics()["shop.orders"]["stored_bytes"])
        self.assertEqual(
            [it for name, it in topics().items() if "bank" in name and (it["stored_bytes"] or it["traffic"])], []
        )
        queues = {
            it["queue"]: it["traffic"] for it in self.shop.call("GET", "/queues", {"search": "shop.orders"})["items"]
        }
        self.assertEqual(
            {name: it is not None for name, it in queues.items()}, {"shop.billing": True, "bank.fraud": False}
        )

        for group in ("shop.reports", "bank.audit"):
            self.cluster.run("consume", "shop.orders", "-g", group, "--count", "1")
        readers = lambda api: {it["name"]: it["lag"] for it in api.call("GET", "/topics/shop.orders/readers")["items"]}
        lag = self.admin.call("GET", "/topics/shop.orders")["records"] - 1
        wait_until("both groups are listed", lambda: readers(self.admin) == {"bank.audit": lag, "shop.reports": lag})
        self.assertEqual(readers(self.shop), {"shop.reports": lag})
        session = log_in(self.url, "shop")
        for path in ("/", "/topics"):
            self.assertNotIn("bank.pay", send(self.url, "GET", path, None, session).text)

    def test_history_of_a_queue_accounts_for_its_jobs(self):
        self.create_topics("shop.jobs")
        queue = "/queues/shop.jobs/shop.worker"
        self.shop.call("PUT", queue)
        self.shop.call("POST", "/topics/shop.jobs/records", {"records": [{"value": "job"}] * 60})
        wait_until("the backlog is shown", lambda: figures(self.shop, f"{queue}/history", "unsettled")[-1:] == [60])

        for _ in range(20):
            [job] = self.shop.call("POST", f"{queue}/acquire", {"wait_ms": 30_000})["jobs"]
            self.shop.call("POST", f"{queue}/acknowledge", {"receipts": [job["receipt"]]})
        wait_until("the backlog has fallen", lambda: figures(self.shop, f"{queue}/history", "unsettled")[-1] == 40)
        # An interval lasts at least 5 s, and two samples may show the same one.
        accepted = 5 * sum(rate or 0 for rate in figures(self.shop, f"{queue}/history", "accepted_per_s"))
        self.assertTrue(10 <= accepted <= 40, accepted)

    def test_topics_are_sorted_by_size_or_traffic(self):
        self.create_topics("sorted.a", "sorted.busy", "sorted.large")
        self.admin.call("POST", "/topics/sorted.large/records", {"records": [{"value": os.urandom(400_000).hex()}] * 2})
        first = lambda sort: self.admin.call("GET", "/topics", {"search": "sorted.", "sort": sort})["items"][0]["name"]
        wait_until("the largest is first", lambda: first("size") == "sorted.large")
        with traffic(self.admin, "sorted.busy"):
            wait_until("the busiest is first", lambda: first("traffic") == "sorted.busy")
        self.assertEqual(first("name"), "sorted.a")

    def test_topic_that_is_created_again_starts_without_history_and_readers(self):
        self.create_topics("shop.again")
        with traffic(self.shop, "shop.again"):
            wait_until("it has traffic", lambda: any(figures(self.shop, "/topics/shop.again/history", RATE)))
        self.cluster.run("consume", "shop.again", "-g", "shop.former", "--count", "1")
        wait_until("it has a reader", lambda: self.shop.call("GET", "/topics/shop.again/readers")["items"])

        self.shop.call("DELETE", "/topics/shop.again", {"confirm": "shop.again"})
        self.create_topics("shop.again")
        self.assertEqual(set(figures(self.shop, "/topics/shop.again/history", RATE)) - {None}, {0})
        self.assertEqual(self.shop.call("GET", "/topics/shop.again/readers")["items"], [])

    def test_every_setting_with_a_default_in_the_manual_has_a_value(self):
        self.create_topics("shop.plain")
        manual = (Path(__file__).parents[2] / "docs/reference/topic-settings.md").read_text()
        rows = re.findall(r"^\| `([a-z.]+)` \| [^|]+ \| ([^|]+) \|", manual.split("## Work queues")[0], re.MULTILINE)
        documented = {name for name, default in rows if default != "not set"}
        shown = self.shop.call("GET", "/topics/shop.plain/settings")["items"]
        self.assertEqual({it["name"] for it in shown if it["effective"]}, documented)

    def test_connection_to_another_node_is_closed(self):
        connections = {}
        for node in (2, 3):
            address = ("127.0.0.1", self.cluster.port(node, "kafka"))
            connections[node] = self.enterContext(socket.create_connection(address, timeout=60))
            connections[node].sendall(kafka_metadata("remote"))
            connections[node].recv(1)

        close = {"client_id": "remote", "confirm": "close"}
        self.assertEqual(self.shop.request("DELETE", "/clients", close).status, 403)
        for fields, node in (({**close, "node": 3}, 3), (close, 2)):
            self.assertEqual(self.admin.call("DELETE", "/clients", fields), {"connections": 1, "failures": []})
            read_to_end(connections[node])
            listed = self.admin.call("GET", "/clients", {"search": "remote"})["items"]
            self.assertEqual(2 in [it["node"] for it in listed if it["connections"]], node == 3)

    def test_user_without_the_right_closes_no_connection(self):
        close = {"user": Cluster.ADMIN, "confirm": "close"}
        self.assertEqual(self.shop.request("DELETE", "/clients", close).status, 403)
        unmanaged = Api(self.cluster.unmanaged_url, Cluster.ADMIN, Cluster.PASSWORD)
        self.assertEqual(unmanaged.request("DELETE", "/clients", close).status, 403)
        # An administrator gets the response although its own connections are closed.
        self.assertGreater(self.admin.call("DELETE", "/clients", close)["connections"], 0)
        wait_until("its client has reconnected", lambda: self.admin.request("GET", "/topics").status == 200)


class Nodes(unittest.TestCase):
    def test_settings_show_the_defaults_of_each_node_and_stored_kafka_configs(self):
        cluster = self.enterContext(Cluster())
        cluster.stop()
        cluster.configure("retention.ms = 3600000", 2)
        cluster.start()
        api = DescribedApi(cluster.url)
        api.call("POST", "/topics", {"name": "orders", "settings": {"compression": "lz4", "kafka.segment.ms": "60000"}})

        def settings():
            view = api.call("GET", "/topics/orders/settings")
            return not view["is_partial"] and {it["name"]: (it["value"], it["effective"]) for it in view["items"]}

        found = wait_until("all nodes report", settings)
        self.assertEqual(found["compression"], ("lz4", [{"value": "lz4", "nodes": []}]))
        self.assertEqual(found["kafka.segment.ms"], ("60000", [{"value": "60000", "nodes": []}]))
        self.assertEqual(found["cleanup.policy"], (None, [{"value": "delete", "nodes": []}]))
        self.assertEqual(
            found["retention.ms"][1], [{"value": "3600000", "nodes": [2]}, {"value": "604800000", "nodes": [1, 3]}]
        )

    def test_lag_and_backlog_have_a_gap_and_no_fall_while_a_node_is_down_and_when_it_returns(self):
        cluster = self.enterContext(Cluster())
        api = DescribedApi(cluster.url)
        api.call("POST", "/topics", {"name": "orders", "partitions": 3})
        api.call("PUT", "/queues/orders/billing")
        api.call("POST", "/topics/orders/records", {"records": [{"key": str(n)} for n in range(101)]})
        for number in range(12):
            cluster.run("consume", "orders", "-g", f"group-{number}", "--count", "1")

        def histories(after_ms):
            return lags(api, after_ms), figures(api, "/queues/orders/billing/history", "unsettled", after_ms)

        wait_until("both are known", lambda: [it[-1:] for it in histories(0)] == [[1_200], [101]])
        start_ms = api.call("GET", "/cluster/history")["samples"][-1]["time_ms"]

        def has_recovered():
            # The queue's history is authorized by its leaders.
            return api.request("GET", "/queues/orders/billing/history").status == 200 and all(
                None in it and it[-1] is not None for it in histories(start_ms)
            )

        with cluster.frozen(3):
            wait_until("the other nodes have taken over", has_recovered)
            self.assertEqual([it["id"] for it in api.call("GET", "/cluster/nodes")["items"]], [1, 2])
            self.assertTrue(api.call("GET", "/topics")["is_size_partial"])
        wait_until("node 3 leads again", lambda: api.call("GET", "/cluster")["nodes"][2]["leaders"], timeout=180)
        returned_ms = api.call("GET", "/cluster/history")["samples"][-1]["time_ms"]
        wait_until("three more samples exist", lambda: len(histories(returned_ms)[1]) >= 3)

        self.assertEqual([set(it) for it in histories(start_ms)], [{1_200, None}, {101, None}])
        samples = api.call("GET", "/cluster/history", {"after_ms": start_ms})["samples"]
        self.assertTrue(any(it["is_partial"] for it in samples))

    def test_node_that_restarts_without_a_majority_reports_no_zeros(self):
        cluster = self.enterContext(Cluster())
        api = DescribedApi(cluster.url)
        api.call("POST", "/topics", {"name": "orders", "partitions": 3})
        api.call("PUT", "/queues/orders/billing")
        api.call("POST", "/topics/orders/records", {"records": [{"key": str(n)} for n in range(101)]})
        cluster.run("consume", "orders", "-g", "reports", "--count", "1")
        backlog = "/queues/orders/billing/history"
        wait_until(
            "both are known", lambda: (lags(api)[-1:], figures(api, backlog, "unsettled")[-1:]) == ([100], [101])
        )
        start_ms = api.call("GET", "/cluster/history")["samples"][-1]["time_ms"]

        def samples_of_one_node():
            samples = api.request("GET", "/cluster/history", {"after_ms": start_ms}).json.get("samples", [])
            return [it for it in samples if it["nodes"] == 1]

        with cluster.frozen(2, 3):
            os.kill(cluster.pid(1), signal.SIGKILL)
            samples = wait_until(
                "node 1 has reported for 20 s", lambda: len(it := samples_of_one_node()) >= 10 and it, 180
            )
        self.assertEqual({(it["is_partial"], it["is_lag_partial"]) for it in samples}, {(True, True)})
        wait_until("the queue has leaders", lambda: api.request("GET", backlog).status == 200)
        self.assertEqual(set(figures(api, backlog, "unsettled", start_ms)) - {101}, {None})

    def test_lag_is_unknown_while_a_new_coordinator_cannot_reach_a_partition(self):
        cluster = self.enterContext(Cluster())
        api = DescribedApi(cluster.url)
        for number in range(12):
            api.call("POST", "/topics", {"name": f"t{number}", "partitions": 3, "replication_factor": 1})
            api.call("POST", f"/topics/t{number}/records", {"records": [{"key": str(n)} for n in range(101)]})
            cluster.run("consume", f"t{number}", "-g", f"group-{number}", "--count", "1")
        wait_until("the lag is known", lambda: lags(api)[-1:] == [1_200])
        start_ms = api.call("GET", "/cluster/history")["samples"][-1]["time_ms"]

        with cluster.frozen(3):
            wait_until("30 s have been sampled", lambda: len(lags(api, start_ms)) >= 15, 180)
        wait_until("the lag is known again", lambda: lags(api)[-1] is not None)
        self.assertEqual(set(lags(api, start_ms)), {1_200, None})


def http2_frame(kind, flags, stream, payload):
    return struct.pack(">I", len(payload))[1:] + struct.pack(">BBI", kind, flags, stream) + payload


def grpc_call():
    """Encodes the start of an HTTP/2 connection, and a call with an empty message."""
    headers = {":method": "POST", ":scheme": "http", ":path": "/apache.rocketmq.v2.MessagingService/QueryRoute"}
    headers |= {":authority": "localhost", "content-type": "application/grpc", "x-mq-client-id": "grpc-client"}
    block = b"".join(
        bytes([0, len(name)]) + name.encode() + bytes([len(value)]) + value.encode() for name, value in headers.items()
    )
    return (
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
        + http2_frame(4, 0, 0, b"")
        + http2_frame(1, 4, 1, block)
        + http2_frame(0, 1, 1, bytes(5))
    )


def kafka_metadata(client_id):
    request = struct.pack(">hhih", 3, 0, 1, len(client_id)) + client_id.encode() + struct.pack(">i", 0)
    return struct.pack(">i", len(request)) + request


class Closing(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = cls.enterClassContext(Cluster(1))
        cls.api = DescribedApi(cls.cluster.url)

    def connect(self, listener, data):
        port = self.cluster.port(1, listener)
        connection = self.enterContext(socket.create_connection(("127.0.0.1", port), timeout=60))
        connection.sendall(data)
        return connection

    def listed(self, **fields):
        clients = self.api.call("GET", "/clients")["items"]
        return [it for it in clients if it["connections"] and fields.items() <= it.items()]

    def close(self, **fields):
        return self.api.call("DELETE", "/clients", {**fields, "confirm": "close"})["connections"]

    def test_connection_of_each_protocol_is_closed_alone_and_audited(self):
        connections = {
            "kafka": self.connect("kafka", kafka_metadata("kafka-client")),
            "amqp": self.connect("amqp", b"AMQP\0\1\0\0" + amqp_frame(0x10, amqp_text("amqp-client"))),
            "rocketmq": self.connect("rocketmq", remoting_frame(105, {"topic": "none"})),
            "rocketmq_grpc": self.connect("rocketmq_grpc", grpc_call()),
        }
        open_protocols = lambda: {it["protocol"] for it in self.listed()} - {"native"}
        wait_until("all are listed", lambda: open_protocols() == set(connections))

        for protocol in list(connections):
            [client] = self.listed(protocol=protocol)
            self.assertEqual(
                self.close(**{name: client[name] for name in ("node", "protocol", "user", "client_id", "host")}), 1
            )
            data = read_to_end(connections.pop(protocol))
            self.assertEqual(b"an administrator has closed the connection" in data, protocol == "amqp")
            wait_until("only the others are listed", lambda: open_protocols() == set(connections))

        log = "".join(path.read_text() for path in self.cluster.directory.rglob("node*.log"))
        self.assertIn("close connections: user ANONYMOUS, client id kafka-client, host 127.0.0.1, protocol kafka", log)

    def test_native_consumer_continues_after_its_connection_is_closed(self):
        self.api.call("POST", "/topics", {"name": "followed"})
        consumer = self.enterContext(self.cluster.spawn("consume", "followed", "--follow", "--count", "2"))
        produce = lambda value: self.api.call("POST", "/topics/followed/records", {"records": [{"value": value}]})
        produce("first")
        self.assertIn("first", wait_until("a record is printed", consumer.lines)[0])

        others = lambda: [it for it in self.listed(protocol="native", user="ANONYMOUS") if it["client_id"] != "console"]
        [client] = wait_until("the consumer is older", lambda: [it for it in others() if it["connected_s"] >= 3])
        closed_at = time.monotonic()
        self.assertGreater(self.close(client_id=client["client_id"]), 0)

        def has_new_connection():
            seconds = time.monotonic() - closed_at
            return any(it["connected_s"] <= seconds for it in others())

        wait_until("it has a new connection", has_new_connection)
        produce("second")
        self.assertIn("second", consumer.finish().splitlines()[1])

    def test_unnamed_client_is_selected_alone_and_an_empty_selection_is_rejected(self):
        unnamed, named = (self.connect("kafka", kafka_metadata(name)) for name in ("", "named"))
        wait_until("both are listed", lambda: len(self.listed(protocol="kafka")) == 2)
        for fields in (
            {"confirm": "close"},
            {"node": 1, "confirm": "close"},
            {"node": 9, "user": "x", "confirm": "close"},
            {"user": "x", "confirm": "x"},
        ):
            self.assertEqual(self.api.request("DELETE", "/clients", fields).status, 400, fields)
        self.assertEqual(self.close(user="System:node"), 0)

        self.assertEqual(self.close(protocol="kafka", unnamed=True), 1)
        read_to_end(unnamed)
        self.assertRegex(self.cluster.run("client", "close", "--client-id", "named"), r"CLOSED CONNECTIONS\n *1 +1\n")
        read_to_end(named)
        self.assertEqual(self.cluster.attempt("client", "close").returncode, 2)
