"""The pages that answer an operator's first questions, with a browser: rates, sizes, readers, settings, the security
mode, storage, and the closing of connections."""

import os
import re
import shutil
import socket

import confluent_kafka
from playwright.sync_api import expect

from console.browser import BrowserTest
from console.cluster import Api, Cluster
from console.test_activity import kafka_metadata, traffic
from console.test_pages import MARKUP
from harness import wait_until

POSITIVE = re.compile(r"^\s*(0\.)?[1-9]")
SIZE = r"[\d.]+ [kMGT]B"


class OperatorTest(BrowserTest):
    def chart(self, name):
        return self.page.get_by_role("region", name=name, exact=True)

    def expect_no_injection(self):
        self.assertEqual(self.page.locator(".injected, body script").count(), 0)


class OperatorPages(OperatorTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.cluster = cls.enterClassContext(Cluster(secured=True))
        cls.url = cls.cluster.node_urls[0]
        cls.api = Api(cls.url, None, cls.cluster.create_token(Cluster.ADMIN))
        cls.cluster.add_user("shop")
        cls.cluster.run("acl", "add", "shop", "--role", "admin", "--prefix", "shop.")
        for topic in ("shop.orders", "shop.returns", "bank.payments"):
            cls.api.call("POST", "/topics", {"name": topic, "partitions": 3, "settings": {"retention.ms": "86400000"}})
        cls.cluster.synchronize()

    def log_in(self, user, path):
        page = self.open(self.url, path)
        self.submit("Log in", {"User": user, "Password or token": Cluster.PASSWORD})
        return page

    def test_team_user_sees_the_rates_of_its_topics_and_queues(self):
        for topic in ("shop.orders", "shop.returns"):
            self.api.call("PUT", f"/queues/{topic}/shop.jms")
        self.enterContext(traffic(self.api, "shop.orders", "bank.payments"))
        page = self.log_in("shop", "/")
        expect(self.chart("Throughput").locator(".chart-value")).to_have_text(POSITIVE)
        expect(page.locator(".meters")).to_have_count(0)
        self.audit("overview-team")

        self.follow("Topics")
        self.follow("Busiest")
        expect(page.locator("tbody th")).to_have_text(["shop.orders", "shop.returns"])
        expect(page.locator("tbody tr").first).to_contain_text(re.compile(rf"{SIZE}/s.*{SIZE}", re.DOTALL))
        self.audit("topics-rates")

        self.cluster.run("consume", "shop.orders", "-g", "shop.reports", "--count", "100")
        self.follow("shop.orders")
        expect(self.chart("Bytes per second").locator(".chart-value")).to_have_text(POSITIVE)
        expect(page.locator("#readers a")).to_have_text(["shop.reports", "shop.jms"])
        self.audit("topic-rates")

        self.follow("shop.jms")
        jobs = self.api.call("POST", "/queues/shop.orders/shop.jms/acquire", {"limit": 100, "wait_ms": 30_000})["jobs"]
        self.api.call(
            "POST", "/queues/shop.orders/shop.jms/acknowledge", {"receipts": [job["receipt"] for job in jobs]}
        )
        for chart in ("Jobs per second", "Backlog"):
            expect(self.chart(chart).locator(".chart-value")).to_have_text(POSITIVE)
        self.audit("queue-rates")

        self.follow("Queues")
        self.audit("queues-rates")
        page.set_viewport_size({"width": 360, "height": 720})
        for topic in ("shop.orders", "shop.returns"):
            expect(page.get_by_role("link", name=topic)).to_be_visible()

    def test_settings_show_the_values_that_apply(self):
        page = self.log_in("shop", "/topics/shop.orders/settings")
        row = lambda name: page.locator(f"[id='setting-{name}'] td")
        expect(row("retention.ms")).to_contain_text(["86400000", "topic"])
        expect(row("max.batch.bytes")).to_contain_text(["1048576", "default"])
        self.audit("settings-effective")
        self.follow("Edit: cleanup.policy")
        expect(page.get_by_label("Value", exact=True)).to_have_value("delete")

    def test_nodes_show_disk_memory_and_scrubs(self):
        page = self.log_in(Cluster.ADMIN, "/topology")
        expect(page.locator(".meters dd")).to_have_text([re.compile(f"{SIZE} of {SIZE}")] * 6)
        self.cluster.run("cluster", "scrub")
        expect(page.locator("#storage tbody tr")).to_contain_text(["Completed"] * 3)
        self.audit("topology-storage")

    def test_security_mode_is_shown_on_the_overview_and_with_the_acls(self):
        page = self.log_in(Cluster.ADMIN, "/")
        expect(page.locator("#security-mode")).to_have_text("Security mode: enforce")
        self.addCleanup(self.cluster.synchronize)
        self.addCleanup(self.cluster.run, "security", "enforce")
        self.cluster.run("security", "audit")
        self.follow("Security mode: audit")
        expect(page.locator("#mode")).to_contain_text("ACLs deny nothing yet")
        self.audit("acls-audit-mode")
        self.follow("Users")
        expect(page.locator("#mode")).to_contain_text("Security mode: audit")


class DevPages(OperatorTest):
    def setUp(self):
        super().setUp()
        self.cluster = self.enterContext(Cluster())
        self.api = Api(self.cluster.url)
        self.api.call("PUT", "/dev/demo", {"running": False})
        self.api.call("POST", "/topics", {"name": "orders", "partitions": 3})

    def test_markup_in_a_reader_and_in_a_client_that_is_closed_stays_text(self):
        address = self.cluster.address(1, "kafka")
        consumer = confluent_kafka.Consumer({"bootstrap.servers": address, "group.id": MARKUP})
        self.addCleanup(consumer.close)
        commit = lambda: consumer.commit(offsets=[confluent_kafka.TopicPartition("orders", 0, 0)], asynchronous=False)
        wait_until("the group has an offset", commit)
        page = self.open(self.cluster.url, "/topics/orders")
        expect(page.locator("#readers tbody th")).to_have_text([MARKUP])
        self.expect_no_injection()
        self.audit("topic-markup")
        self.follow(MARKUP)
        expect(page.locator("main")).to_contain_text("orders")
        expect(page.get_by_role("alert")).to_have_count(0)

        connection = self.enterContext(socket.create_connection(("127.0.0.1", self.cluster.port(1, "kafka")), 60))
        connection.sendall(kafka_metadata(MARKUP))
        self.follow("Clients")
        expect(page.locator("tbody th", has_text=MARKUP)).to_have_count(1)
        self.expect_no_injection()
        self.audit("clients-close")
        self.submit(f"Close: {MARKUP} on node 1")
        expect(page.locator("dd", has_text=MARKUP)).to_have_count(1)
        self.expect_no_injection()
        self.audit("confirm-close")
        self.submit("Close connections")
        self.expect_notice("Closed 1 connection.")
        while connection.recv(65_536):
            pass

    def test_charts_have_a_gap_while_a_node_does_not_report(self):
        self.enterContext(traffic(self.api, "orders"))
        overview, topic = self.open(self.cluster.url, "/"), self.open(self.cluster.url, "/topics/orders")
        lines = [page.get_by_role("region", name="Throughput").locator("path.series-1") for page in (overview, topic)]
        expect(self.chart("Throughput").locator(".chart-value")).to_have_text(POSITIVE)

        self.enterContext(self.cluster.frozen(3))
        expect(self.chart("Throughput")).to_contain_text("waiting for data")
        expect(self.chart("Throughput").locator(".chart-value")).to_contain_text("–")
        # The lines continue once the other nodes lead all partitions.
        expect(self.chart("Throughput").locator(".chart-value")).to_have_text(POSITIVE)
        for line in lines:
            expect(line).to_have_attribute("d", re.compile("M.*M"))
        self.audit("topic-gap")
        self.page = overview
        self.audit("overview-gap")

    def test_topology_shows_the_rebuild_of_a_node_that_has_lost_its_disk(self):
        # The throttle does not apply to a partition's last 32 entries.
        for _ in range(100):
            records = [{"key": "one partition", "value": os.urandom(40_000).hex()}]
            self.api.call("POST", "/topics/orders/records", {"records": records})
        wait_until("the throttle is set", lambda: self.cluster.attempt("cluster", "throttle", "100kB").returncode == 0)
        with self.cluster.restart_prevented(3):
            self.api.call("POST", "/dev/nodes/3/kill", {"confirm": "3"})
            wait_until("the node has exited", lambda: not self.cluster.pid(3))
            shutil.rmtree(self.cluster.directory / "node-3")

        page = self.open(self.cluster.url, "/topology")
        expect(page.locator("#node-3")).to_contain_text("rebuilding")
        expect(page.locator("#storage-3 [data-label=Rebuild]")).to_contain_text(re.compile(f"of {SIZE}"))
        self.audit("topology-rebuild")
