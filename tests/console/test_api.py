"""The JSON API against its OpenAPI description, its guards, and its authorization."""

import json
import re
import unittest
import urllib.parse

from cluster import Api, Cluster, send, wait_until

TYPES = {"object": dict, "array": list, "string": str, "integer": int, "number": float, "boolean": bool, "null": type(None)}


class DescribedApi(Api):
    """Checks each response against the description, and notes the operations that have succeeded."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.description = json.loads(send(self.url, "GET", "/api/v1/openapi.json").text)
        self.succeeded = set()

    def operations(self):
        return [(method.upper(), path, it) for path, item in self.description["paths"].items() for method, it in item.items()]

    def request(self, method, path, fields=None):
        response = super().request(method, path, fields)
        matches = lambda template: re.fullmatch(re.sub(r"{\w+}", "[^/]+", template), path)
        [operation] = [it for verb, template, it in self.operations() if verb == method and matches(template)]
        described = operation["responses"].get(str(response.status), operation["responses"]["default"])
        self.check(described["content"][response.getheader("Content-Type")]["schema"], response.json)
        if response.status == 200:
            self.succeeded.add(operation["operationId"])
        return response

    def check(self, schema, value):
        if "$ref" in schema:
            return self.check(self.description["components"]["schemas"][schema["$ref"].split("/")[-1]], value)
        if "anyOf" in schema:
            return self.check(schema["anyOf"][value is None], value)
        assert type(value) is TYPES[schema["type"]], (schema, value)
        if "properties" in schema:
            assert set(value) == set(schema["required"]), (schema, value)
        for item in value if schema["type"] == "array" else ():
            self.check(schema["items"], item)
        for name, item in value.items() if schema["type"] == "object" else ():
            self.check(schema.get("additionalProperties") or schema["properties"][name], item)


def values(records):
    return [record["value"]["text"] for record in records]


class NodeApi(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = cls.enterClassContext(Cluster(secured=True))
        cls.url = cls.cluster.node_urls[0]
        cls.api = DescribedApi(cls.url, Cluster.ADMIN, Cluster.PASSWORD)

    def test_every_operation_works_as_described(self):
        self.use_topics()
        self.use_groups()
        self.use_queues()
        self.use_access()
        for path in ("/identity", "/cluster", "/cluster/partitions", "/cluster/moves", "/clients"):
            self.api.call("GET", path)
        wait_until("a sample exists", lambda: self.api.call("GET", "/cluster/history")["samples"])
        self.api.call("DELETE", "/topics/orders", {"confirm": "orders"})
        self.assertEqual(self.api.succeeded, {it["operationId"] for _, _, it in self.api.operations()})

    def use_topics(self):
        call = self.api.call
        call("POST", "/topics", {"name": "orders"})
        call("PATCH", "/topics/orders", {"settings": {"retention.ms": "86400000"}})
        call("POST", "/topics/orders/records", {"records": [{"key": f"k{n}", "value": f'{{"n":{n}}}'} for n in range(5)]})
        self.assertEqual(call("GET", "/topics/orders")["records"], 5)
        self.assertEqual(call("GET", "/topics", {"search": "ORD"})["paging"]["total"], 1)

        read = lambda **fields: call("GET", "/topics/orders/records", fields)
        first = read(**{"from": "earliest", "limit": 2})
        self.assertEqual(values(read(cursor=first["cursor"], limit=1)["records"]), ['{"n":2}'])
        self.assertEqual(values(read(limit=1)["records"]), ['{"n":4}'])
        for selection in ({"key": "k3"}, {"contains": ":3"}, {"json": "n=3"}):
            self.assertEqual(values(read(**selection)["records"]), ['{"n":3}'])
        self.assertEqual(read(cursor="0:5", wait_ms=100)["records"], [])

    def use_groups(self):
        call = self.api.call
        self.cluster.cli("consume", "orders", "-g", "billing", "--count", "5")
        self.assertEqual(call("GET", "/groups")["items"][0]["lag"], 0)
        for fields, lag in (({"dry_run": True}, 0), ({"confirm": "billing"}, 3)):
            self.assertEqual(call("POST", "/groups/billing/reset", {"to": "2", **fields})["offsets"][0]["to"], 2)
            self.assertEqual(call("GET", "/groups/billing")["summary"]["lag"], lag)
        call("DELETE", "/groups/billing", {"confirm": "billing"})

    def use_queues(self):
        call, queue = self.api.call, "/queues/jobs/mailer"
        call("POST", "/topics", {"name": "jobs"})
        call("PUT", queue)
        call("POST", "/topics/jobs/records", {"records": [{"value": "a"}, {"value": "later", "delay_ms": 3_600_000}]})
        other_node = Api(self.cluster.node_urls[1], Cluster.ADMIN, Cluster.PASSWORD)

        def reject(api):
            [job] = call("POST", f"{queue}/acquire", {"wait_ms": 30_000})["jobs"]
            outcome = {"receipts": [job["receipt"]], "outcome": "reject", "reason": "broken"}
            self.assertEqual(api.call("POST", f"{queue}/acknowledge", outcome)["results"], ["applied"])
            return wait_until("a letter exists", lambda: call("GET", f"{queue}/dead-letters")["items"])[0]

        letter = reject(other_node)
        self.assertEqual(letter["reason"], "broken")
        self.assertEqual(call("GET", "/queues")["items"][0]["dead_letters"], 1)
        self.assertEqual(values(call("GET", queue)["schedule"]), ["later"])
        self.assertEqual(call("POST", f"{queue}/dead-letters/replay", {"numbers": [letter["number"]]})["records"], 1)
        reject(self.api)
        self.assertEqual(call("POST", f"{queue}/dead-letters/purge", {"confirm": "mailer"})["records"], 1)
        call("POST", "/topics/jobs/records", {"records": [{"value": "b"}]})
        self.assertEqual(call("POST", f"{queue}/purge", {"confirm": "mailer"})["records"], 1)

    def use_access(self):
        call = self.api.call
        acl = {"principal": "User:carol", "resource_type": "topic", "name": "x", "operation": "read"}
        call("PUT", "/users/carol", {"password": Cluster.PASSWORD})
        call("POST", "/acls", acl)
        call("PUT", "/quotas", {"user": "carol", "kind": "requests", "limit": 100})
        for path in ("/users", "/acls", "/quotas"):
            wait_until(f"{path} lists the user", lambda: call("GET", path, {"search": "carol"})["items"])
        call("DELETE", "/acls", {**acl, "confirm": "User:carol"})
        call("DELETE", "/users/carol", {"confirm": "carol"})

    def test_every_operation_needs_a_login_and_plain_listeners_have_none(self):
        for method, template, _ in self.api.operations():
            path = "/api/v1" + re.sub(r"{\w+}", "x", template)
            self.assertEqual(send(self.url, method, path).status, 401, path)
            self.assertEqual(send(self.cluster.plain_urls[0], method, path, None, self.api.headers).status, 404, path)
        self.assertEqual(send(self.url, "POST", "/api/v1/dev/nodes/1/kill", None, self.api.headers).status, 404)
        self.assertEqual(send(self.url, "GET", "/health/live").status, 200)

    def test_bad_requests_get_a_client_error_with_advice(self):
        for status, method, path, body, headers in [
            (400, "POST", "/topics", "{", {}),
            (400, "POST", "/topics", "[]", {}),
            (400, "POST", "/topics", "{}", {}),
            (400, "POST", "/topics", '{"name": "a b"}', {}),
            (400, "POST", "/topics", '{"name": "a", "partitions": -1}', {}),
            (400, "POST", "/topics", '{"name": "a", "partition": 1}', {}),
            (400, "GET", "/topics?per_page=100000", None, {}),
            (400, "GET", "/topics/%ff", None, {}),
            (400, "DELETE", "/topics/a?confirm=b", None, {}),
            (400, "POST", "/queues/a/b/acknowledge", '{"receipts": ["x"]}', {}),
            (403, "POST", "/topics", '{"name": "a"}', {"Origin": "http://other.test"}),
            (403, "GET", "/topics", None, {"Sec-Fetch-Site": "cross-site"}),
            (404, "GET", "/topics/absent", None, {}),
            (405, "PUT", "/topics", None, {}),
            (413, "POST", "/topics", " " * (3 << 20), {}),
            (415, "POST", "/topics", "name=a", {"Content-Type": "text/plain"}),
            (421, "GET", "/topics", None, {"Host": "other.test"}),
        ]:
            with self.subTest(path=path, body=(body or "")[:40], headers=headers):
                headers = {**self.api.headers, "Content-Type": "application/json", **headers}
                response = send(self.url, method, "/api/v1" + path, body, headers)
                self.assertEqual(response.status, status, response.text)
                self.assertTrue(json.loads(response.text)["advice"])
                self.assertIn("default-src 'none'", response.getheader("Content-Security-Policy"))

    def test_user_without_rights_neither_sees_nor_changes_a_topic(self):
        self.api.call("POST", "/topics", {"name": "secret"})
        self.cluster.add_user("guest")
        guest = Api(self.url, "guest", Cluster.PASSWORD)
        self.assertEqual(guest.call("GET", "/topics")["items"], [])
        for request in [
            ("GET", "/topics/secret"),
            ("GET", "/topics/secret/records"),
            ("POST", "/topics/secret/records", {"records": [{"value": "x"}]}),
            ("DELETE", "/topics/secret", {"confirm": "secret"}),
            ("GET", "/cluster/history"),
            ("PUT", "/users/admin", {"disabled": True}),
        ]:
            self.assertIn(guest.request(*request).status, (403, 404), request)
        self.assertEqual(self.api.call("GET", "/topics/secret")["records"], 0)

    def test_session_needs_its_csrf_token_and_ends_with_its_password(self):
        self.cluster.add_user("dave")
        form = urllib.parse.urlencode({"user": "dave", "password": Cluster.PASSWORD, "next": "//other.test"})
        login = send(self.url, "POST", "/login", form)
        self.assertEqual((login.status, login.getheader("Location")), (303, "/"))
        self.assertIn("HttpOnly; SameSite=Strict", login.getheader("Set-Cookie"))

        cookie = {"Cookie": login.getheader("Set-Cookie").split(";")[0]}
        status = lambda: send(self.url, "GET", "/api/v1/identity", None, cookie).status
        self.assertEqual(send(self.url, "POST", "/logout", "csrf=wrong", cookie).status, 403)
        self.assertEqual(status(), 200)
        self.api.call("PUT", "/users/dave", {"password": "another long password"})
        wait_until("the session ends", lambda: status() == 401)


class DevApi(unittest.TestCase):
    def test_killed_node_returns_and_no_acknowledged_record_is_lost(self):
        with Cluster() as cluster:
            api = DescribedApi(cluster.url)
            self.assertEqual(api.call("GET", "/topics")["items"], [])
            api.call("PUT", "/dev/demo", {"running": True})
            wait_until("records are verified", lambda: api.call("GET", "/dev")["verified"])

            pid = cluster.pid(1)
            api.call("POST", "/dev/nodes/1/kill", {"confirm": "1"})
            wait_until("the node returns", lambda: cluster.pid(1) not in (None, pid))
            api.call("PUT", "/dev/demo", {"running": False})

            def settled():
                demo = api.call("GET", "/dev")
                return demo["verified"] + demo["lost"] == demo["acknowledged"] and demo

            self.assertEqual(wait_until("all records are read back", settled)["lost"], 0)
