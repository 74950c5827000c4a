"""Logins, sessions, guards against other sites, authorization, and what listeners expose."""

import re
import ssl
import unittest
import urllib.parse

from console.cluster import Api, Cluster, NoResponse, log_in, send
from console.described import DescribedApi
from harness import wait_until

PAGES = ["/", "/topology", "/topics", "/groups", "/queues", "/mirrors", "/clients", "/quotas", "/users", "/acls"]
LISTS = ["/cluster", "/cluster/partitions", "/cluster/moves", "/topics", "/deleted-topics", "/groups", "/queues"]
FORM = {"Content-Type": "application/x-www-form-urlencoded"}


def login_form(user, password=Cluster.PASSWORD, **fields):
    return urllib.parse.urlencode({"user": user, "password": password, **fields})


class Access(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = cls.enterClassContext(Cluster(secured=True))
        cls.url = cls.cluster.node_urls[0]
        cls.admin = DescribedApi(cls.url, Cluster.ADMIN, Cluster.PASSWORD)

    def grant(self, user, operation, resource_type, name):
        acl = {"principal": f"User:{user}", "operation": operation, "resource_type": resource_type, "name": name}
        self.admin.call("POST", "/acls", acl)
        self.cluster.synchronize()
        return acl

    def routes(self):
        return [(method, "/api/v1" + re.sub(r"{\w+}", "x", path)) for method, path, _ in self.admin.operations()]

    def csrf_token(self, session):
        return re.search(r'name="csrf" value="([^"]+)"', send(self.url, "GET", "/new-topic", None, session).text)[1]

    def test_every_operation_and_page_needs_a_login(self):
        for method, path in self.routes():
            self.assertEqual(send(self.url, method, path).status, 401, path)
        for path in PAGES:
            self.assertEqual(send(self.url, "GET", path).getheader("Location"), f"/login?next={path}")
            self.assertEqual(send(self.url, "POST", path).status, 401)
        self.assertEqual(send(self.url, "GET", "/health/live").status, 200)

    def test_listener_without_the_console_key_serves_nothing_new(self):
        public = ["/login", "/assets/console.js", "/api/v1/openapi.json"]
        for method, path in self.routes() + [("GET", path) for path in PAGES[1:] + public]:
            self.assertEqual(send(self.cluster.plain_urls[0], method, path, None, self.admin.headers).status, 404, path)
        self.assertNotIn("console", send(self.cluster.plain_urls[0], "GET", "/").text.lower())

    def test_node_cannot_be_killed_outside_of_dev(self):
        pid = self.cluster.pid(2)
        self.assertEqual([path for _, path in self.routes() if "/dev" in path], [])
        api = Api(self.url, Cluster.ADMIN, Cluster.PASSWORD)
        self.assertEqual(api.request("POST", "/dev/nodes/2/kill", {"confirm": "2"}).status, 404)

        session = log_in(self.url, Cluster.ADMIN)
        self.assertNotIn("kill_node", send(self.url, "GET", "/topology", None, session).text)
        form = f"action=kill_node&node=2&confirm=2&csrf={self.csrf_token(session)}"
        self.assertEqual(send(self.url, "POST", "/topology", form, session | FORM).status, 404)
        self.assertEqual(self.cluster.pid(2), pid)

    def test_tls_listener_serves_logins_with_a_secure_cookie_and_no_plain_text(self):
        url, tls = self.cluster.tls_url, ssl.create_default_context(cafile=self.cluster.directory / "certs/ca.pem")
        identity = lambda headers: send(url, "GET", "/api/v1/identity", None, headers, tls)
        self.assertEqual(identity(self.admin.headers).json["principal"], "User:admin")

        cookie = send(url, "POST", "/login", login_form(Cluster.ADMIN), None, tls).getheader("Set-Cookie")
        self.assertRegex(cookie, "^__Host-.*; HttpOnly; SameSite=Strict; Secure$")
        session = cookie.split(";")[0]
        self.assertEqual(identity({"Cookie": session}).status, 200)
        # A page without TLS on the same host could have set a cookie without the prefix.
        self.assertEqual(identity({"Cookie": session.removeprefix("__Host-")}).status, 401)

        with self.assertRaises(NoResponse) as caught:
            send(url, "GET", "/login")
        self.assertIsInstance(caught.exception.__cause__, ConnectionError)

    def test_token_logs_in_until_it_is_revoked(self):
        self.cluster.add_user("robot")
        token = self.cluster.create_token("robot")
        self.cluster.synchronize()
        session = log_in(self.url, "", token)
        statuses = lambda: [
            Api(self.url, None, token).request("GET", "/topics").status,
            send(self.url, "GET", "/api/v1/topics", None, session).status,
        ]
        self.assertEqual(Api(self.url, None, token).call("GET", "/identity")["principal"], "User:robot")
        self.assertEqual(statuses(), [200, 200])
        for header in (f"Bearer {token[:-4]}", "Bearer", "Basic !", "Digest x"):
            self.assertEqual(send(self.url, "GET", "/api/v1/topics", None, {"Authorization": header}).status, 401, header)

        [token_id] = re.findall(r"^(\S+) +robot", self.cluster.run("user", "token", "list"), re.MULTILINE)
        self.cluster.run("user", "token", "revoke", token_id)
        self.cluster.synchronize()
        self.assertEqual(statuses(), [401, 401])

    def test_wrong_passwords_are_throttled_in_the_form_and_the_api_alike(self):
        self.cluster.add_user("forgetful")
        through_form = lambda password: send(self.url, "POST", "/login", login_form("forgetful", password))
        through_api = lambda password: Api(self.url, "forgetful", password).request("GET", "/identity")
        self.assertEqual([through_form("wrong").status, through_api("wrong").status], [401, 401])

        wait_until("the form is throttled", lambda: through_form("wrong").status == 429)
        wait_until("a 429 says when to retry", lambda: through_form("wrong").getheader("Retry-After") == "1")
        # The limit admits another attempt every few seconds.
        wait_until("the API is throttled", lambda: through_api("wrong").json["code"] == "login_throttled")
        self.admin.call("GET", "/identity")

    def test_session_needs_its_own_csrf_token_and_ends_at_logout(self):
        session, other = log_in(self.url, Cluster.ADMIN), log_in(self.url, Cluster.ADMIN)
        create = lambda token: send(self.url, "POST", "/new-topic", f"action=create_topic&name=form&csrf={token}", session | FORM)
        self.assertEqual([create("").status, create(self.csrf_token(other)).status], [403, 403])
        self.assertEqual(send(self.url, "DELETE", "/api/v1/users/admin?confirm=admin", None, session).status, 403)
        self.assertEqual(self.admin.request("GET", "/topics/form").status, 404)
        self.assertEqual(create(self.csrf_token(session)).status, 303)

        self.assertEqual(send(self.url, "POST", "/logout", f"csrf={self.csrf_token(session)}", session).status, 303)
        self.assertEqual([send(self.url, "GET", "/api/v1/identity", None, it).status for it in (session, other)], [401, 200])

    def test_session_ends_with_its_password(self):
        self.cluster.add_user("dave")
        session = log_in(self.url, "dave")
        self.assertEqual(send(self.url, "GET", "/api/v1/identity", None, session).status, 200)
        self.admin.call("PUT", "/users/dave", {"password": "another long password"})
        self.cluster.synchronize()
        self.assertEqual(send(self.url, "GET", "/api/v1/identity", None, session).status, 401)

    def test_session_ends_when_its_user_is_deleted_or_disabled_for_a_moment(self):
        for name, changes in [
            ("gone", [("DELETE", {"confirm": "gone"}), ("PUT", {"password": Cluster.PASSWORD})]),
            ("paused", [("PUT", {"disabled": True}), ("PUT", {"disabled": False})]),
        ]:
            self.cluster.add_user(name)
            session = log_in(self.url, name)
            self.assertEqual(send(self.url, "GET", "/login?next=/topics", None, session).getheader("Location"), "/topics")
            for method, fields in changes:
                self.admin.call(method, f"/users/{name}", fields)
                self.cluster.synchronize()
            self.assertEqual(send(self.url, "GET", "/api/v1/identity", None, session).status, 401, name)
            self.assertEqual(send(self.url, "POST", "/logout", None, session).getheader("Location"), "/login")

    def test_quota_throttles_a_user_of_the_api(self):
        self.admin.call("POST", "/topics", {"name": "metered"})
        self.cluster.add_user("noisy")
        self.admin.call("PUT", "/quotas", {"user": "noisy", "kind": "produce-bytes", "limit": 100_000})
        self.grant("noisy", "write", "topic", "metered")

        def is_throttled():
            Api(self.url, "noisy", Cluster.PASSWORD).call("POST", "/topics/metered/records", {"records": [{"value": "x" * 100_000}]})
            return any(it["throttled_percent"] for it in self.admin.call("GET", "/clients", {"search": "noisy"})["items"])

        wait_until("the user is throttled", is_throttled)

    def test_login_leads_only_to_own_pages_and_takes_small_forms(self):
        for target, expected in (("/topics", "/topics"), ("//other.test", "/"), ("/\\other.test", "/"), ("http://other.test", "/")):
            login = send(self.url, "POST", "/login", login_form(Cluster.ADMIN, next=target))
            self.assertEqual((login.status, login.getheader("Location")), (303, expected))
            self.assertIn("HttpOnly; SameSite=Strict", login.getheader("Set-Cookie"))
        self.assertEqual(send(self.url, "POST", "/login", login_form("x" * 100_000)).status, 413)

    def test_requests_from_other_sites_and_for_other_hosts_are_rejected_also_in_dev(self):
        for url, headers in ((self.url, self.admin.headers), (self.cluster.url, {})):
            for status, method, path, extra in [
                (403, "POST", "/api/v1/topics", {"Origin": "http://other.test"}),
                (403, "POST", "/login", {"Origin": "null"}),
                (403, "GET", "/api/v1/topics", {"Sec-Fetch-Site": "cross-site"}),
                (403, "GET", "/api/v1/topics", {"Sec-Fetch-Site": "same-site"}),
                (421, "GET", "/api/v1/topics", {"Host": "other.test"}),
                (421, "GET", "/", {"Host": "localhost.other.test"}),
                (200, "GET", "/api/v1/identity", {"Host": "localhost:80"}),
                # A proxy has removed the port from the host.
                (200, "GET", "/api/v1/identity", {"Host": "localhost", "Origin": "https://localhost:8443", "Sec-Fetch-Site": "same-origin"}),
            ]:
                with self.subTest(url=url, path=path, headers=extra):
                    response = send(url, method, path, None, headers | extra)
                    self.assertEqual(response.status, status)
                    self.assertIsNone(response.getheader("Access-Control-Allow-Origin"))
        self.assertEqual(send(self.url, "GET", "/login", None, {"Host": "console.test"}).status, 200)
        self.assertEqual(send(self.cluster.url, "POST", "/topology", "action=kill_node&node=2&confirm=2", FORM).status, 403)

    def test_every_response_has_a_strict_policy_and_no_page_names_another_host(self):
        session = log_in(self.url, Cluster.ADMIN)
        for path in PAGES + ["/login", "/absent", "/assets/console.js", "/assets/console.css", "/api/v1/topics"]:
            response = send(self.url, "GET", path, None, session)
            policy = dict(rule.split(" ", 1) for rule in response.getheader("Content-Security-Policy").split("; "))
            self.assertEqual((policy["default-src"], policy["frame-ancestors"]), ("'none'", "'none'"))
            self.assertEqual(set(policy.values()), {"'none'", "'self'"})
            self.assertEqual(response.getheader("X-Content-Type-Options"), "nosniff")
            self.assertNotRegex(response.text, r"""(src=|href=|url\(|import )["']?(https?:)?//""")

    def test_user_neither_sees_nor_changes_what_no_acl_allows(self):
        for name in ("secret", "public"):
            self.admin.call("POST", "/topics", {"name": name})
            self.admin.call("PUT", f"/queues/{name}/{name}-queue")
            self.admin.call("POST", f"/topics/{name}/records", {"records": [{"value": f"{name}-value"}]})
            self.cluster.run("consume", name, "-g", f"{name}-group", "--count", "1")
        self.cluster.run("consume", "secret", "-g", "public-group", "--count", "1")
        self.cluster.add_user("guest")
        self.grant("guest", "read", "topic", "public")
        self.grant("guest", "describe", "group", "public-group")
        guest, session = DescribedApi(self.url, "guest", Cluster.PASSWORD), log_in(self.url, "guest")

        # The administrator's live updates come first, so that the guest's would find them if they were shared.
        admin_session = log_in(self.url, Cluster.ADMIN)
        for path in PAGES + ["/groups/public-group"] + ["/api/v1" + it for it in LISTS]:
            send(self.url, "GET", path, None, admin_session | {"X-Live": "1"})
            self.assertNotIn("secret", send(self.url, "GET", path, None, session | {"X-Live": "1"}).text, path)
        self.assertEqual([it["name"] for it in guest.call("GET", "/topics")["items"]], ["public"])
        self.assertEqual([it["name"] for it in guest.call("GET", "/groups")["items"]], ["public-group"])
        self.assertEqual(len(guest.call("GET", "/topics/public/records")["records"]), 1)

        acl = {"principal": "User:guest", "resource_type": "cluster", "operation": "all"}
        denied = [("GET", path, None) for path in ("/cluster/history", "/clients", "/quotas", "/users", "/acls")] + [
            ("GET", "/topics/secret", None),
            ("GET", "/topics/secret/records", None),
            ("GET", "/groups/secret-group", None),
            ("GET", "/queues/secret/secret-queue", None),
            ("GET", "/queues/secret/secret-queue/dead-letters", None),
            ("POST", "/topics", {"name": "new"}),
            ("PUT", "/users/admin", {"disabled": True}),
            ("DELETE", "/users/admin", {"confirm": "admin"}),
            ("PUT", "/quotas", {"user": "admin", "kind": "requests", "limit": 1}),
            ("POST", "/acls", acl),
            ("DELETE", "/acls", {**acl, "principal": "User:admin", "confirm": "User:admin"}),
        ]
        for name in ("secret", "public"):
            queue = f"/queues/{name}/{name}-queue"
            acquire = lambda: self.admin.call("POST", f"{queue}/acquire", {"wait_ms": 30_000, "lease_ms": 600_000})["jobs"][0]
            self.admin.call("POST", f"{queue}/acknowledge", {"receipts": [acquire()["receipt"]], "outcome": "reject"})
            wait_until("a letter exists", lambda: self.admin.call("GET", f"{queue}/dead-letters")["items"])
            self.admin.call("POST", f"/topics/{name}/records", {"records": [{}]})
            denied += [
                ("POST", f"{queue}/acknowledge", {"receipts": [acquire()["receipt"]]}),
                ("POST", f"{queue}/dead-letters/replay", {"confirm": f"{name}-queue"}),
                ("POST", f"{queue}/dead-letters/purge", {"confirm": f"{name}-queue"}),
                ("POST", f"/topics/{name}/records", {"records": [{"value": "x"}]}),
                ("PATCH", f"/topics/{name}", {"partitions": 2}),
                ("DELETE", f"/topics/{name}", {"confirm": name}),
                ("POST", f"/groups/{name}-group/reset", {"to": "0", "confirm": f"{name}-group"}),
                ("DELETE", f"/groups/{name}-group", {"confirm": f"{name}-group"}),
                ("PUT", f"/queues/{name}/new", None),
                ("POST", f"/queues/{name}/{name}-queue/acquire", None),
                ("POST", f"/queues/{name}/{name}-queue/purge", {"confirm": f"{name}-queue"}),
            ]
        for request in denied:
            with self.subTest(request=request):
                response = guest.request(*request)
                self.assertIn(response.status, (403, 404), response.text)

        for name in ("secret", "public"):
            wait_until("the topic is unchanged", lambda: self.admin.call("GET", f"/topics/{name}")["records"] == 2)
            self.assertEqual({it["committed"] for it in self.admin.call("GET", f"/groups/{name}-group")["partitions"]}, {1})
            summary = lambda: self.admin.call("GET", f"/queues/{name}/{name}-queue")["summary"]
            wait_until("the queue is unchanged", lambda: (it := summary())["depth"] and it["depth"]["unsettled"] == it["dead_letters"] == 1)

        # What the guest may not know is not reported as zero.
        [listed] = guest.call("GET", "/queues")["items"]
        self.assertEqual((listed["depth"], listed["dead_letters"]), (None, None))
        self.assertEqual(send(self.url, "GET", "/queues", None, session).status, 200)

    def test_removed_acl_hides_a_topic_at_once_and_from_live_updates_soon(self):
        self.admin.call("POST", "/topics", {"name": "lent"})
        self.cluster.add_user("borrower")
        acl = self.grant("borrower", "read", "topic", "lent")
        session = log_in(self.url, "borrower")
        is_listed = lambda headers: "/topics/lent" in send(self.url, "GET", "/topics", None, session | headers).text
        self.assertTrue(is_listed({"X-Live": "1"}))

        self.admin.call("DELETE", "/acls", {**acl, "confirm": "User:borrower"})
        self.cluster.synchronize()
        self.assertIn(send(self.url, "GET", "/api/v1/topics/lent/records", None, session).status, (403, 404))
        wait_until("live updates lack the topic", lambda: not is_listed({"X-Live": "1"}))

    def test_listener_with_manage_false_changes_no_topic_even_for_an_administrator(self):
        api = Api(self.cluster.unmanaged_url, Cluster.ADMIN, Cluster.PASSWORD)
        self.assertEqual(api.request("POST", "/topics", {"name": "unmanaged"}).status, 403)
        api.call("GET", "/topics")

    def test_config_that_would_expose_the_console_unsafely_is_rejected(self):
        self.cluster.run("cert", "node", "--node", 9, "--host", "console.test", "--out", "certs", "--cluster-name", "dev")
        certificate = 'certificate = "certs/node-9.pem"\nkey = "certs/node-9.key"'
        base = (self.cluster.directory / "node-1.toml").read_text()
        local, exposed = 'bind = "127.0.0.1:1"', 'bind = "0.0.0.0:1"\nadvertised = "console.test:1"'
        for keys, problem in [
            (f'kind = "http"\n{exposed}\nrequire_login = true\nconsole = true', 'set tls = "required"'),
            (f'kind = "kafka"\n{local}\nconsole = true', 'only on a listener of kind "http"'),
            (f'kind = "console"\n{local}', 'use "http" with console = true'),
            (f'kind = "http"\n{local}\nconsole_hosts = ["a.test"]', "requires console = true"),
            (f'kind = "http"\n{local}\nconsole = true\nconsole_hosts = ["*.test"]', "without scheme, port or wildcard"),
            (f'kind = "http"\n{exposed}\nrequire_login = true\nconsole = true\ntls = "required"\n{certificate}', None),
        ]:
            with self.subTest(keys=keys):
                config = self.cluster.directory / "checked.toml"
                config.write_text(f"{base}\n[[listener]]\n{keys}\n")
                result = self.cluster.attempt("config", "check", str(config))
                self.assertEqual(result.returncode, 1 if problem else 0, result.stderr)
                self.assertIn(problem or "", result.stdout + result.stderr)
