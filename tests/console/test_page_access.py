"""Logins and rights on the pages that nodes serve."""

from playwright.sync_api import expect

from console.browser import BrowserTest
from console.cluster import Api, Cluster
from harness import wait_until

LISTS = ("/", "/topology", "/topics", "/groups", "/queues", "/mirrors", "/clients", "/quotas", "/users", "/acls")


class PageAccess(BrowserTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.cluster = cls.enterClassContext(Cluster(secured=True))
        cls.admin = Api(cls.cluster.node_urls[0], Cluster.ADMIN, Cluster.PASSWORD)
        for topic in ("public", "secret"):
            cls.admin.call("POST", "/topics", {"name": topic})
            cls.admin.call("POST", f"/topics/{topic}/records", {"records": [{"value": f"{topic} value"}]})
        cls.admin.call("PUT", "/queues/secret/secret-jobs", {})
        cls.cluster.run("consume", "secret", "-g", "secret-readers", "--count", "1")

    def add_reader(self, name):
        """Creates a user who may only read the topic `public`, and returns that ACL."""
        self.cluster.add_user(name)
        acl = {"principal": f"User:{name}", "resource_type": "topic", "name": "public", "operation": "read"}
        self.admin.call("POST", "/acls", acl)
        reader = Api(self.cluster.node_urls[1], name, Cluster.PASSWORD)
        wait_until("the ACL applies", lambda: reader.request("GET", "/topics/public/records").status == 200)
        return acl

    def log_in(self, user, path, node=1):
        page = self.open(self.cluster.node_urls[node], path)
        self.submit("Log in", {"User": user, "Password or token": Cluster.PASSWORD})
        return page

    def post(self, fields):
        """Submits a form that the page does not offer, with the session's CSRF token."""
        script = """async fields => {
            const body = new URLSearchParams({...fields, csrf: document.querySelector("[name=csrf]").value});
            return (await fetch("/topics", {method: "POST", body})).status;
        }"""
        return self.page.evaluate(script, fields)

    def test_login_leads_to_the_requested_page_and_logout_ends_the_session(self):
        page = self.open(self.cluster.node_urls[2], "/topics/secret/messages?from=earliest")
        self.assertNotIn("secret value", page.content())
        self.submit("Log in", {"User": Cluster.ADMIN, "Password or token": "wrong password"})
        expect(page.get_by_role("alert")).to_be_visible()
        self.audit("login")
        self.submit("Log in", {"User": Cluster.ADMIN, "Password or token": Cluster.PASSWORD})
        expect(page.locator(".record-value")).to_have_text(["secret value"])
        self.assertEqual(page.evaluate("document.cookie"), "")

        cookies = page.context.cookies()
        self.submit("Log out")
        page.context.add_cookies(cookies)
        page.goto("/topics")
        expect(page.get_by_role("button", name="Log in")).to_be_visible()

    def test_each_node_shows_the_whole_cluster_and_kills_no_node(self):
        for node in range(3):
            page = self.log_in(Cluster.ADMIN, "/", node)
            expect(page.locator("#nodes article", has_text="alive")).to_have_count(3)
            expect(page.locator("#partitions")).to_contain_text("secret")
            expect(page.get_by_role("button", name="Kill this node")).to_have_count(0)
            self.assertEqual(self.post({"action": "kill_node", "node": "1", "confirm": "1"}), 404)
            page.close()

    def test_user_without_a_right_neither_sees_nor_changes_the_resource(self):
        # The topology names a topic with a single replica as a risk, and lists its move.
        self.admin.call("POST", "/topics", {"name": "secret.moving", "replication_factor": 1})
        self.admin.call("POST", "/topics/secret.moving/records", {"records": [{"value": "x" * 500_000}] * 3})
        self.cluster.run(*"topic alter secret.moving --replication-factor 3 --throttle 1kB --no-wait".split())
        page = self.log_in(Cluster.ADMIN, "/topology")
        expect(page.locator("#cluster .banner, #moves")).to_contain_text(["secret.moving"] * 2)
        page.close()

        self.add_reader("reader")
        page = self.log_in("reader", "/")
        self.audit("overview-restricted")
        for path in LISTS:
            page.goto(path)
            self.assertNotIn("secret", page.content(), path)
        page.goto("/topics")
        expect(page.locator("tbody th")).to_have_text(["public"])

        topic, queue = "/topics/secret", "/queues/secret/secret-jobs"
        for path in (
            topic,
            f"{topic}/settings",
            f"{topic}/messages",
            f"{topic}/messages/0/0",
            queue,
            f"{queue}/dead-letters",
            "/groups/secret-readers",
        ):
            page.goto(path)
            expect(page.get_by_role("alert")).to_be_visible()
            self.assertEqual(page.locator("table, .stats, .record, .payload").count(), 0, path)

        page.goto("/topics/public/messages")
        expect(page.locator(".record-value")).to_have_text(["public value"])
        self.unfold("Send a message")
        self.submit("Send", {"Value": "not allowed"})
        self.expect_error("write")
        self.audit("denied")

        for fields in (
            {"action": "create_topic", "name": "mine"},
            {"action": "delete_topic", "topic": "public", "confirm": "public"},
            {"action": "alter_topic", "topic": "public", "partitions": "2", "confirm": "public"},
            {"action": "produce", "topic": "secret", "value": "not allowed"},
            {"action": "purge_queue", "topic": "secret", "queue": "secret-jobs", "confirm": "secret-jobs"},
            {"action": "reset_group", "group": "secret-readers", "to": "earliest", "confirm": "secret-readers"},
            {"action": "delete_group", "group": "secret-readers", "confirm": "secret-readers"},
            {"action": "set_user", "user": Cluster.ADMIN, "password": "another password", "confirm": Cluster.ADMIN},
            {"action": "set_quota", "user": Cluster.ADMIN, "kind": "requests", "limit": "1"},
            {
                "action": "create_acl",
                "principal": "User:reader",
                "resource_type": "topic",
                "name": "*",
                "operation": "all",
            },
        ):
            # A topic that the user may not describe is reported as missing.
            self.assertIn(self.post(fields), (403, 404) if fields.get("topic") == "secret" else (403,), fields)

        topics = self.admin.call("GET", "/topics")["items"]
        self.assertEqual(
            [(it["name"], it["partitions"]) for it in topics if "." not in it["name"]], [("public", 1), ("secret", 1)]
        )
        self.assertEqual(
            [self.admin.call("GET", f"/topics/{name}")["records"] for name in ("public", "secret")], [1, 1]
        )
        self.assertEqual(self.admin.call("GET", "/groups/secret-readers")["partitions"][0]["committed"], 1)

    def test_live_tail_stops_with_the_right_resumes_with_it_and_ends_with_the_user(self):
        acl = self.add_reader("leaver")
        page = self.log_in("leaver", "/topics/public/messages")
        self.admin.call("DELETE", "/acls", {**acl, "confirm": acl["principal"]})
        expect(page.locator("#stale")).to_be_visible()
        expect(page.locator("#stale")).to_contain_text("public")
        self.admin.call("POST", "/acls", acl)
        expect(page.locator("#stale")).to_be_hidden()

        tail = page
        self.log_in(Cluster.ADMIN, "/users")
        self.submit("Disable: leaver")
        self.submit("Disable user")
        expect(tail.locator("#stale")).to_contain_text("Your session has ended")
