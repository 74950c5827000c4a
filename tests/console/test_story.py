"""A new user's first minutes with the console of `highwater dev`."""

import re

from playwright.sync_api import expect

from console.browser import BrowserTest
from console.cluster import Cluster
from harness import wait_until

POSITIVE = re.compile(r"^[1-9]")


class Story(BrowserTest):
    def test_new_user_sends_a_message_kills_a_node_and_replays_a_dead_letter(self):
        self.cluster = self.enterContext(Cluster())
        # The fixture has read this address from the output of `highwater dev`.
        self.open(self.cluster.url)
        self.see_nodes_and_traffic()
        self.send_and_watch_messages()
        self.kill_a_leader()
        self.replay_a_dead_letter()

    def number(self, label):
        return int(self.figure(label).inner_text().replace(",", ""))

    def see_nodes_and_traffic(self):
        page = self.page
        expect(page.locator("#nodes article", has_text="alive")).to_have_count(3)
        expect(page.locator("#health")).to_have_text("Healthy.")
        for chart in ("Throughput", "Produce latency", "Consumer lag"):
            expect(page.get_by_role("region", name=chart).locator("path.series-1")).to_have_attribute(
                "d", re.compile("^M")
            )
        expect(page.get_by_role("region", name="Throughput").locator(".chart-value")).to_have_text(POSITIVE)

        before = self.number("Acknowledged")
        wait_until("the page shows more traffic", lambda: self.number("Acknowledged") > before)
        self.audit("overview")

    def send_and_watch_messages(self):
        self.follow("Topics")
        self.follow("New topic")
        self.submit("Create topic", {"Name": "greetings", "Partitions": "3"})
        self.expect_notice("Topic created")
        expect(self.page.get_by_role("heading", name="Waiting for messages")).to_be_visible()
        self.audit("messages-empty")

        # The first window only watches, so the message can reach it by the live tail alone.
        watcher = self.page
        sender = self.open(self.cluster.url, "/topics/greetings/messages")
        self.submit("Send", {"Value": "hello, world", "Key": "ada"})
        self.expect_notice("Message stored")
        sender.close()

        self.page = watcher
        expect(watcher.locator(".record.arrived > summary")).to_contain_text(["hello, world"])
        expect(watcher.get_by_role("heading", name="Waiting for messages")).to_be_hidden()

    def kill_a_leader(self):
        page = self.page
        self.follow("Topology")
        leader_of = lambda row: row.evaluate("row => row.querySelector('.leader')?.closest('td').cellIndex")
        partition = page.locator("[id='partition-demo.orders/0']")
        victim = wait_until("the partition has a leader", lambda: leader_of(partition))
        process = self.cluster.pid(victim)

        self.submit("Kill this node", within=page.locator(f"#node-{victim}"))
        self.assertEqual(self.cluster.pid(victim), process)
        with self.cluster.restart_prevented(victim):
            self.submit(f"Kill node {victim}")
            wait_until("another node leads", lambda: leader_of(partition) not in (None, victim))
            expect(page.locator("#health")).not_to_have_text("Healthy.")
            expect(page.locator(".matrix .lag", has_text="behind").first).to_be_visible()
            self.audit("topology-degraded")

        expect(self.figure("Failover")).to_contain_text(f"node {victim}")
        acknowledged = self.number("Acknowledged")
        wait_until("later records are read back", lambda: self.number("Read back") > acknowledged)
        wait_until("the node is restarted", lambda: self.cluster.pid(victim) not in (None, process))
        expect(page.locator("#health")).to_have_text("Healthy.")
        self.assertEqual(self.number("Lost"), 0)
        self.audit("topology")

    def replay_a_dead_letter(self):
        page = self.page
        self.follow("Queues")
        page.get_by_role("link", name=re.compile("dead letters? of demo.mailer")).click()
        letter = page.locator("#letter-0")
        expect(letter).to_contain_text("the recipient's mailbox is full")
        email = letter.locator("summary").inner_text()

        self.submit("Replay: letter 0", within=letter)
        self.expect_notice("Replayed 1 dead letter.")
        expect(letter).to_have_count(0)

        self.follow("demo.emails")
        self.follow("Messages")
        self.submit("Show", {"Start at": "earliest", "Value contains": email})
        expect(page.locator(".record")).to_have_count(2)
