"""The pages with a browser: their forms, confirmations and live updates, and the escaping of users' text."""

import base64
import re
import socket
import struct

from playwright.sync_api import expect

from console.browser import BrowserTest
from console.cluster import Api, Cluster
from harness import wait_until

# Leaves an attribute, a text area and a `pre` element, and is a template too.
MARKUP = """"'></textarea></pre><img/class=injected src=x onerror=alert(1)><script>alert(2)</script>{{7*7}}&lt;"""


def kafka_string(text):
    return struct.pack(">h", len(text.encode())) + text.encode()


class Pages(BrowserTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.cluster = cls.enterClassContext(Cluster())
        cls.api = Api(cls.cluster.url)
        cls.api.call("PUT", "/dev/demo", {"running": False})
        # Users need a feature level that a new cluster reaches soon after its start.
        wait_until(
            "a user is created",
            lambda: cls.api.request("PUT", "/users/first", {"password": Cluster.PASSWORD}).status == 200,
        )

    def visit(self, path, **options):
        return self.open(self.cluster.url, path, **options)

    def create_topic(self, name, *records, **options):
        self.api.call("POST", "/topics", {"name": name, **options})
        if records:
            self.produce(name, *records)

    def produce(self, topic, *records):
        records = [{"value": record} if isinstance(record, str) else record for record in records]
        self.api.call("POST", f"/topics/{topic}/records", {"records": records})

    def reject_jobs(self, topic, queue, count, reason):
        path = f"/queues/{topic}/{queue}"
        for _ in range(count):
            [job] = wait_until(
                "a job is leased", lambda: self.api.call("POST", f"{path}/acquire", {"wait_ms": 1000})["jobs"]
            )
            self.api.call(
                "POST", f"{path}/acknowledge", {"receipts": [job["receipt"]], "outcome": "reject", "reason": reason}
            )
        letters = lambda: self.api.request("GET", f"{path}/dead-letters", {"reason": reason}).json.get("items", [])
        wait_until("the letters are stored", lambda: len(letters()) == count)

    def join_as_kafka_client(self, group, topic, client_id):
        """Sends JoinGroup, version 0, to each node until the coordinator accepts it. The connection stays open."""
        subscription = struct.pack(">hi", 0, 1) + kafka_string(topic) + struct.pack(">i", 0)
        request = struct.pack(">hhi", 11, 0, 1) + kafka_string(client_id) + kafka_string(group)
        request += struct.pack(">i", 300_000) + kafka_string("") + kafka_string("consumer")
        request += struct.pack(">i", 1) + kafka_string("range") + struct.pack(">i", len(subscription)) + subscription

        def join(node):
            connection = self.enterContext(
                socket.create_connection(("127.0.0.1", self.cluster.port(node + 1, "kafka")), 60)
            )
            connection.sendall(struct.pack(">i", len(request)) + request)
            return struct.unpack(">iih", connection.recv(10, socket.MSG_WAITALL))[2] == 0

        wait_until("the client has joined", lambda: any(join(node) for node in range(3)))

    def expect_values(self, *values):
        expect(self.page.locator(".record-value")).to_have_text(list(values))

    def expect_markup_as_text(self, selector, count=1):
        expect(self.page.locator(selector, has_text=MARKUP)).to_have_count(count)
        self.assertEqual(self.page.locator(".injected, body script").count(), 0)

    def test_each_node_shows_its_version(self):
        page = self.visit("/topology")
        expect(page.locator("#nodes dt:text-is('Version') + dd")).to_have_text([self.cluster.version()] * 3)

    def test_markup_in_records_and_reasons_stays_text(self):
        self.create_topic("markup")
        self.api.call("PUT", "/queues/markup/markup-jobs", {})
        page = self.visit("/topics/markup/messages")
        self.produce("markup", {"key": MARKUP, "value": MARKUP, "headers": {MARKUP: MARKUP}}, "a\u202eb\x1b[31m")
        self.expect_values(r"a\u{202e}b\x1b[31m", MARKUP)

        # In the live tail, then in a list, then alone.
        for path in (None, "/topics/markup/messages?from=earliest&as=json", "/topics/markup/messages/0/0"):
            if path:
                page.goto(path)
            self.expect_markup_as_text(".payload, .pairs dt, .pairs dd", 4)
        self.audit("message-markup")

        self.reject_jobs("markup", "markup-jobs", 1, MARKUP)
        self.produce("markup", {"value": "<b class=injected>later", "delay_ms": 3_600_000})
        page.goto("/queues/markup/markup-jobs")
        expect(page.get_by_role("region", name="Scheduled records")).to_contain_text("<b class=injected>later")
        self.follow("Dead letters")
        self.submit("Search", {"Reason contains": MARKUP})
        self.expect_markup_as_text(".reason, .payload", 2)
        self.audit("dead-letters-markup")
        self.submit("Purge matching")
        self.expect_markup_as_text("h1")
        self.audit("confirm-markup")

    def test_markup_in_names_stays_text(self):
        self.create_topic("names", settings={"kafka.follower.replication.throttled.replicas": MARKUP})
        page = self.visit("/topics/names/settings")
        self.expect_markup_as_text("td")

        self.join_as_kafka_client("kafka-readers", "names", MARKUP)
        page.goto("/groups/kafka-readers")
        self.expect_markup_as_text("td")
        self.audit("group-markup")
        self.follow("Clients")
        self.submit("Search", {"Client or user": MARKUP})
        self.expect_markup_as_text("tbody th >> nth=0")
        self.audit("clients")

        self.follow("Quotas")
        self.submit("Set quota", {"Client id": MARKUP, "Limit": "5000000"})
        self.expect_markup_as_text("td")
        self.audit("quotas")
        self.submit("Remove")
        self.expect_markup_as_text("dd")
        self.submit("Remove quota")
        self.expect_notice("Quota removed")
        self.expect_markup_as_text("td", 0)

        self.follow("Access")
        self.submit("Choose a password", {"User": MARKUP})
        self.submit("Create user", {"New password": Cluster.PASSWORD})
        self.submit("Choose a password", {"User": MARKUP})
        expect(page.get_by_text("replaces the password of an existing user")).to_be_visible()
        self.submit("Set password", {"New password": "another password"})
        self.expect_markup_as_text("tbody th")
        self.audit("users")
        self.submit(f"Delete: {MARKUP}")
        self.expect_markup_as_text("h1, label", 2)
        self.submit("Delete user", {f"Type {MARKUP} to confirm": MARKUP})
        self.expect_markup_as_text("tbody th", 0)

        page.goto("/acls")
        self.submit(
            "Create ACL",
            {
                "Principal": f"User:{MARKUP}",
                "Resource type": "transactional-id",
                "Operation": "write",
                "Resource name": MARKUP,
            },
        )
        self.expect_markup_as_text("tbody th, td", 2)
        self.audit("acls")
        self.submit("Delete")
        self.submit("Delete ACL")
        expect(page.get_by_text("No ACLs yet")).to_be_visible()

    def test_rejected_input_is_explained_and_kept_as_text(self):
        page = self.visit("/new-topic")
        self.submit("Create topic", {"Name": MARKUP})
        self.expect_error("topic name")
        self.submit("Create topic", {"Settings": MARKUP})
        for label in ("Name", "Settings"):
            expect(page.get_by_label(label, exact=True)).to_have_value(MARKUP)
        self.audit("new-topic-error")

        for path in (
            "/topics/<img class=injected>",
            "/groups/<img class=injected>",
            "/<img class=injected>",
            "/topics?page=<img class=injected>",
        ):
            self.assertIn(page.goto(path).status, (400, 404))
            expect(page.get_by_role("alert")).to_be_visible()
            self.assertEqual(page.locator(".injected").count(), 0)
        page.goto("/topics/missing/messages")
        self.expect_error("does not exist")
        self.audit("not-found")

    def test_content_security_policy_blocks_an_inline_script(self):
        page = self.visit("/new-topic")
        page.evaluate(
            "document.body.append(Object.assign(document.createElement('script'), {text: 'window.ran = true'}))"
        )
        self.assertIsNone(page.evaluate("window.ran"))
        self.assertIn("Content Security Policy", self.problems.pop())

    def test_messages_are_selected_by_position_and_filters_and_shown_in_each_format(self):
        binary = {"value": base64.b64encode(b"\x00\xffA").decode(), "encoding": "base64"}
        document = '{"customer":{"id":7}}'
        self.create_topic(
            "browse", {"key": "eu-1", "value": "apple"}, {"value": document, "headers": {"region": "us"}}, binary
        )
        page = self.visit("/topics/browse/messages")
        self.expect_values(r"\x00\xffA", document, "apple")

        empty = dict.fromkeys(("Value contains", "Key equals", "Key starts with", "Has header", "JSON field"), "")
        for fields, values in (
            ({"Start at": "2"}, [r"\x00\xffA"]),
            ({"Start at": "2100-01-01T00:00:00Z"}, []),
            ({"Start at": "2001-01-01T00:00:00Z", "Value contains": "ppl"}, ["apple"]),
            ({"Key starts with": "eu-"}, ["apple"]),
            ({"Key equals": "eu-"}, []),
            ({"Has header": "region=us"}, [document]),
            ({"JSON field": "customer.id=7"}, [document]),
        ):
            self.unfold("More filters")
            self.submit("Show", empty | fields)
            self.expect_values(*values)

        page.locator(".record > summary").click()
        self.audit("messages")
        self.follow("Open this message")
        for name, text in (
            ("JSON", '{\n  "customer": {\n    "id": 7\n  }\n}'),
            ("Text", document),
            ("Hex", "000000  7b 22 63 75"),
        ):
            self.follow(name)
            self.assertIn(text, page.locator(".payload").inner_text())
        self.audit("message")

        page.goto("/topics/browse/messages?from=yesterday")
        self.expect_error("yesterday")
        expect(page.get_by_label("Start at")).to_have_value("yesterday")

    def test_long_lists_continue_on_further_pages(self):
        self.create_topic("long", *map(str, range(60)))
        page = self.visit("/topics/long/messages?from=earliest")
        self.expect_values(*map(str, range(50)))
        self.follow("Read on")
        self.expect_values(*map(str, range(50, 60)))

        self.create_topic("longer")
        page.goto("/topics?search=long&per_page=1")
        expect(page.locator("tbody th")).to_have_text(["long"])
        self.follow("Next")
        expect(page.locator("tbody th")).to_have_text(["longer"])

    def test_live_tail_resumes_after_a_pause_and_an_outage_without_a_gap(self):
        self.create_topic("tail", "first")
        page = self.visit("/topics/tail/messages")
        page.locator(".record > summary").click()
        page.get_by_label("Value contains").fill("half a wor")

        page.get_by_role("button", name="Pause", exact=True).click()
        self.produce("tail", "while paused")
        self.expect_values("first")
        page.get_by_role("button", name="Resume").click()
        self.expect_values("while paused", "first")

        page.context.set_offline(True)
        expect(page.locator("#stale")).to_be_visible()
        self.produce("tail", "while offline")
        page.context.set_offline(False)
        self.expect_values("while offline", "while paused", "first")
        expect(page.locator("#stale")).to_be_hidden()

        # Updates leave alone what the user has opened or typed.
        expect(page.locator(".record[open] .payload")).to_have_text("first")
        expect(page.get_by_label("Value contains")).to_have_value("half a wor")

    def test_topic_is_changed_and_deleted_only_after_confirmation_even_without_scripts(self):
        page = self.visit("/new-topic", scripts=False)
        self.submit("Create topic", {"Name": "changing", "Settings": "retention.ms=7d"})
        settings = lambda: self.api.call("GET", "/topics/changing")["settings"]
        self.follow("Settings")
        self.submit("Set", {"Setting": "retention.ms", "Value": "1h"})
        self.assertEqual(settings(), {"retention.ms": "604800000"})
        self.submit("Apply change")
        expect(page.get_by_role("row", name=re.compile(r"^retention\.ms"))).to_contain_text("3600000")

        self.submit("Remove: retention.ms")
        self.submit("Apply change")
        self.submit("Add partitions", {"Number of partitions": "2"})
        self.submit("Apply change")
        self.submit("Delete topic")
        self.follow("Cancel")
        self.submit("Delete topic")
        self.submit("Delete topic", {"Type changing to confirm": "another"})
        self.expect_error("confirm")
        self.assertEqual(settings(), {})
        self.assertEqual(self.api.call("GET", "/topics/changing")["summary"]["partitions"], 2)

        self.submit("Delete topic", {"Type changing to confirm": "changing"})
        self.expect_notice("Topic deleted")
        self.assertEqual(self.api.request("GET", "/topics/changing").status, 404)

    def test_group_is_reset_after_a_preview_and_deleted_after_confirmation(self):
        self.create_topic("payments", "a", "b", "c")
        self.cluster.run("consume", "payments", "-g", "ledger", "--count", "3")
        committed = lambda: self.api.call("GET", "/groups/ledger")["partitions"][0]["committed"]
        page = self.visit("/groups")
        self.audit("groups")
        self.follow("ledger")
        self.unfold("Reset offsets")
        self.submit("Preview", {"Reset to": "1"})
        expect(page.locator("tbody td")).to_have_text(["3", "1"])
        self.audit("confirm-reset")
        self.assertEqual(committed(), 3)

        self.submit("Reset offsets")
        expect(self.figure("Lag")).to_have_text("2 records")
        self.audit("group")
        self.submit("Delete group")
        self.assertEqual(committed(), 1)
        self.submit("Delete group", {"Type ledger to confirm": "ledger"})
        self.expect_notice("Consumer group deleted")
        expect(page.get_by_role("link", name="ledger")).to_have_count(0)

    def test_queue_shows_its_jobs_and_is_replayed_and_purged_after_confirmation(self):
        self.create_topic("images", "a.png", "b.png", "c.png", "d.png")
        page = self.visit("/queues")
        self.unfold("New queue")
        self.submit("Create queue", {"Topic": "images", "Queue name": "resize"})
        self.reject_jobs("images", "resize", 3, "out of memory")
        expect(self.figure("Ready")).to_have_text("1")
        expect(self.figure("Dead letters")).to_have_text("3")

        self.follow("Send a message")
        self.unfold("Send a message")
        self.submit("Send", {"Value": "tomorrow.png", "Delay": "1d"})
        self.follow("Queues")
        self.audit("queues")
        self.follow("resize")
        expect(page.get_by_role("region", name="Scheduled records")).to_contain_text(
            re.compile(r"\d\d:\d\d:\d\d\s+tomorrow.png")
        )
        self.audit("queue")

        self.follow("Dead letters")
        self.audit("dead-letters")
        self.submit("Purge: letter 0")
        self.submit("Purge")
        self.expect_notice("Purged 1 dead letter.")
        self.submit("Replay all")
        self.submit("Replay")
        self.expect_notice("Replayed 2 dead letters.")
        expect(page.get_by_text("No dead letters")).to_be_visible()

        self.follow("Jobs")
        expect(self.figure("Ready")).to_have_text("3")
        self.submit("Purge queue")
        self.submit("Purge queue", {"Type resize to confirm": "resize"})
        self.expect_notice("Purged 3 jobs.")
        expect(self.figure("Ready")).to_have_text("0")

    def test_quota_of_an_empty_client_id_is_removed_alone(self):
        general = {"user": "shop", "client_id": None, "kind": "requests", "limit": 7}
        self.api.call("PUT", "/quotas", general)
        self.api.call("PUT", "/quotas", {**general, "client_id": "", "limit": 5})
        page = self.visit("/quotas?search=shop")
        self.submit("Remove", within=page.get_by_role("row", name="empty id"))
        self.submit("Remove quota")
        self.assertEqual(self.api.call("GET", "/quotas", {"search": "shop"})["items"], [{**general, "topic_prefix": None, "used": None}])

    def test_mirrors_page_shows_the_lag_of_each_topic(self):
        page = self.visit("/mirrors")
        expect(page.get_by_text("No mirrors yet")).to_be_visible()
        with Cluster() as source:
            source.run("topic", "create", "copied")
            address = source.address(1, "kafka")
            self.api.call("PUT", "/mirrors/dr", {"from": f"kafka://{address}", "topics": ["copied"]})
            wait_until("the lag is known", lambda: [it["lag"] for it in self.api.call("GET", "/mirrors")["items"]] == [0])
            page.reload()
            expect(page.locator("#topic-copied td.number")).to_have_text("0")
            self.audit("mirrors")
        self.api.call("DELETE", "/mirrors/dr", {"force": True, "confirm": "dr"})

    def test_oversized_form_is_rejected_with_a_reason(self):
        self.create_topic("small")
        page = self.visit("/topics/small/messages")
        page.get_by_label("Value", exact=True).evaluate(
            "field => { field.hidden = true; field.value = 'x'.repeat(3e6) }"
        )
        self.submit("Send")
        self.expect_error("exceeds")

    def test_topology_shows_a_running_move_until_it_ends(self):
        self.create_topic("moving", *["x" * 500_000] * 3, replication_factor=1)
        self.cluster.run("topic", "alter", "moving", "--replication-factor", "3", "--throttle", "1kB", "--no-wait")
        page = self.visit("/topology?search=moving")
        expect(page.locator("#moves")).to_contain_text("moving/0")
        expect(page.locator(".matrix .learner").first).to_be_visible()
        self.audit("topology-move")

        self.cluster.run("cluster", "moves", "--throttle", "unlimited")
        expect(page.locator("#moves")).to_have_count(0)
        expect(page.locator(".matrix .follower")).to_have_count(2)
        for name, link in (("topics", "Topics"), ("topic", "moving"), ("settings", "Settings")):
            self.follow(link)
            self.audit(name)

    def test_keyboard_alone_creates_a_topic_sends_a_message_and_switches_the_theme(self):
        page = self.visit("/topics")

        def tab_to(control):
            for _ in range(60):
                page.keyboard.press("Tab")
                if control.evaluate("control => control === document.activeElement"):
                    return expect(control).to_have_css("outline-style", "solid")
            self.fail(f"the Tab key does not reach {control}")

        def press_enter():
            with page.expect_navigation():
                page.keyboard.press("Enter")

        page.keyboard.press("/")
        expect(page.get_by_role("searchbox")).to_be_focused()
        tab_to(page.get_by_role("link", name="Skip to content"))
        page.keyboard.press("Enter")
        page.keyboard.press("Tab")
        expect(page.get_by_role("link", name="New topic")).to_be_focused()
        press_enter()
        expect(page.get_by_label("Name", exact=True)).to_be_focused()
        page.keyboard.type("typed")
        press_enter()

        tab_to(page.get_by_label("Value", exact=True))
        page.keyboard.type("and/or")
        tab_to(page.get_by_role("button", name="Send"))
        press_enter()
        record = page.locator("#record-0-0")
        tab_to(record.locator("summary"))
        self.produce("typed", "second")
        self.expect_values("second", "and/or")
        page.keyboard.press("Enter")
        expect(record.locator(".payload")).to_be_visible()

        tab_to(page.get_by_role("button", name="Switch theme"))
        page.keyboard.press("Enter")
        page.reload()
        expect(page.locator("html")).to_have_css("color-scheme", "dark")

    def test_without_a_quorum_pages_say_so_and_return_by_themselves(self):
        self.create_topic("outage", "kept")
        self.api.call("PUT", "/queues/outage/outage-jobs", {})
        page = self.visit("/topology?search=outage")
        try:
            self.cluster.pause(2, 3)
            expect(page.locator("#health")).to_have_text("Unavailable.")
            expect(page.locator(".matrix .offline")).to_have_count(2)
            self.audit("topology-unavailable")
            page.goto("/queues/outage/outage-jobs")
            expect(page.locator(".banner:visible")).to_contain_text("leader")
            expect(self.figure("Ready")).to_have_count(0)
            self.assertGreater(page.goto("/topics/outage/messages").status, 500)
            self.audit("unavailable")
        finally:
            self.cluster.resume(2, 3)
            wait_until(
                "the cluster is healthy", lambda: self.api.request("GET", "/cluster").json.get("health") == "healthy"
            )
        self.expect_values("kept")
