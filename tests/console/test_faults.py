"""The console while nodes fail, and the address of the console of `highwater dev`."""

import socket
import unittest
from concurrent.futures import ThreadPoolExecutor

from console.cluster import Api, Cluster, log_in, send
from console.described import DescribedApi
from harness import wait_until

PAGES = ["/", "/topology", "/topics", "/topics/orders", "/topics/orders/messages", "/groups", "/groups/billing"]
PAGES += ["/queues", "/queues/orders/mailer", "/queues/orders/mailer/dead-letters", "/mirrors", "/clients", "/quotas", "/users", "/acls"]


class Faults(unittest.TestCase):
    def test_killed_node_returns_and_no_acknowledged_record_is_lost(self):
        cluster = self.enterContext(Cluster())
        api = DescribedApi(cluster.url)
        self.assertEqual(api.call("GET", "/topics")["items"], [])
        api.call("PUT", "/dev/demo", {"running": True})
        wait_until("records are verified", lambda: api.call("GET", "/dev")["verified"])

        pid = cluster.pid(1)
        self.assertEqual(api.request("POST", "/dev/nodes/1/kill", {"confirm": "2"}).status, 400)
        self.assertEqual(api.request("POST", "/dev/nodes/9/kill", {"confirm": "9"}).status, 409)
        api.call("POST", "/dev/nodes/1/kill", {"confirm": "1"})
        wait_until("the node returns", lambda: cluster.pid(1) not in (None, pid))
        api.call("PUT", "/dev/demo", {"running": False})

        def settled():
            demo = api.call("GET", "/dev")
            return demo["verified"] + demo["lost"] == demo["acknowledged"] and demo

        self.assertEqual(wait_until("all records are read back", settled)["lost"], 0)

    def test_demo_repeats_no_email_when_it_restarts_after_an_error(self):
        api = Api(self.enterContext(Cluster(1, ["--demo"])).url)

        def emails():
            page = api.request("GET", "/topics/demo.emails/records", {"from": "earliest", "limit": 1_000}).json
            return [record["value"]["text"] for record in page.get("records", [])]

        wait_until("an email is sent", emails)
        api.call("DELETE", "/topics/demo.orders", {"confirm": "demo.orders"})
        wait_until("the demo has restarted", lambda: api.request("GET", "/topics/demo.orders").status == 200)
        count = len(emails())
        sent = wait_until("further emails are sent", lambda: len(it := emails()) > count + 1 and it)
        self.assertCountEqual(sent, set(sent))

    def test_dev_console_stays_on_loopback_whatever_the_nodes_bind(self):
        with Cluster(1, ["--bind", "127.0.0.2"]) as cluster:
            Api(cluster.url).call("GET", "/cluster")
            socket.create_connection(("127.0.0.2", cluster.port(1, "http"))).close()
            self.assertRaises(ConnectionRefusedError, socket.create_connection, ("127.0.0.2", cluster.port(1) + 8))

    def test_dev_console_leaves_its_default_port_to_a_node(self):
        cluster = Cluster(1)
        cluster.args = ["--kafka-port", str(cluster.port(1) + 8)]
        with cluster:
            self.assertIn(f"kafka 127.0.0.1:{cluster.port(1) + 8}", cluster.banner)
            self.assertEqual(len(Api(cluster.url).call("GET", "/cluster")["nodes"]), 1)

    def test_pages_work_with_a_frozen_node_and_report_the_loss_of_the_majority(self):
        cluster = self.enterContext(Cluster(console_on_nodes=True))
        url = cluster.node_urls[0]
        api, session = Api(url, Cluster.ADMIN, Cluster.PASSWORD), log_in(url, Cluster.ADMIN)
        api.call("POST", "/topics", {"name": "orders", "partitions": 3})
        api.call("PUT", "/queues/orders/mailer")
        api.call("POST", "/topics/orders/records", {"records": [{"value": "a"}]})
        cluster.run("consume", "orders", "-g", "billing", "--count", "1")

        self.enterContext(cluster.frozen(3))
        # A busy cluster can be degraded for another reason first.
        has_failed_over = lambda view: view["health"] == "degraded" and "node 3: unreachable" in view["reasons"]
        view = wait_until("leaders have moved", lambda: has_failed_over(it := api.call("GET", "/cluster")) and it)
        self.assertEqual((view["nodes"][2]["version"], view["nodes"][2]["version_label"]), (None, "-"))
        consoles = [(url, session | {"X-Live": "1"}), (cluster.url, {"X-Live": "1"})]
        for console, headers in consoles:
            for path in PAGES:
                wait_until(f"{path} is served", lambda: send(console, "GET", path, None, headers).status == 200)
        self.assertTrue(api.call("GET", "/clients")["is_partial"])

        self.enterContext(cluster.frozen(2))
        wait_until("the cluster is unavailable", lambda: api.call("GET", "/cluster")["health"] == "unavailable")
        wait_until("acquire fails", lambda: Api(cluster.url).request("POST", "/queues/orders/mailer/acquire").status == 503)
        wait_until("the depth is unknown", lambda: api.call("GET", "/queues")["items"][0]["depth"] is None)
        with ThreadPoolExecutor(2 * len(PAGES)) as pool:
            responses = [(path, pool.submit(send, console, "GET", path, None, headers)) for console, headers in consoles for path in PAGES]
        for path, response in responses:
            self.assertIn(response.result().status, (200, 503, 504), path)
        for console, headers in consoles:
            for path in ("/", "/topology"):
                wait_until(f"{path} is served", lambda: send(console, "GET", path, None, headers).status == 200)
