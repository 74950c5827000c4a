"""A cluster of three real nodes, and a client of the JSON API."""

import base64
import http.client
import json
import ssl
import urllib.parse
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from typing import Any, Self

from harness import DevCluster, wait_until
from harness.programs import Command

Fields = Mapping[str, Any]


class Cluster(DevCluster):
    """`highwater dev`, whose console is at `url`. Its other HTTP listeners are at `plain_urls`.

    With `console_on_nodes`, each node serves the console too, at `node_urls`, and the user `ADMIN` has all rights.
    Node 2 also serves it with TLS at `tls_url`, and node 3 with `manage = false` at `unmanaged_url`.
    With `secured`, the ACLs are also enforced.
    """

    ADMIN = "admin"
    PASSWORD = "correct horse battery"

    def __init__(self, nodes: int = 3, args: Command = (), console_on_nodes: bool = False, secured: bool = False) -> None:
        super().__init__(nodes, args)
        self.console_on_nodes = console_on_nodes or secured
        self.secured = secured
        self.plain_urls = [f"http://{address}" for address in self.addresses("http")]

    def __enter__(self) -> Self:
        with ExitStack() as on_failure:
            on_failure.callback(self.close)
            if self.console_on_nodes:
                self._start_with_consoles()
            else:
                self.start()
            on_failure.pop_all()
        return self

    @property
    def url(self) -> str:
        return self.console_url

    @contextmanager
    def frozen(self, *nodes: int) -> Iterator[None]:
        self.pause(*nodes)
        try:
            yield
        finally:
            self.resume(*nodes)

    @contextmanager
    def restart_prevented(self, node: int) -> Iterator[None]:
        """Hides a node's config, because `dev` restarts a killed node after 8 s, however slow the test is."""
        config = self.config_file(node)
        hidden = config.rename(config.with_suffix(".hidden"))
        try:
            yield
        finally:
            hidden.rename(config)

    def _start_with_consoles(self) -> None:
        def add_console(node: int, **keys: object) -> str:
            return self.add_listener(node, "http", console=True, **keys)

        self.node_urls = ["http://" + add_console(node, console_hosts=["console.test"]) for node in self.nodes]
        self.tls_url = "https://" + add_console(2, tls="required", require_login=True)
        self.unmanaged_url = "http://" + add_console(3, manage=False)
        self.start()

        api = Api(self.url)
        # Users need a feature level that a new cluster reaches soon after its start.
        user = {"password": self.PASSWORD}
        wait_until("a user is created", lambda: api.request("PUT", f"/users/{self.ADMIN}", user).status == 200)
        for resource in ("cluster", "topic", "group", "transactional-id"):
            acl = {"principal": f"User:{self.ADMIN}", "resource_type": resource, "operation": "all"}
            api.call("POST", "/acls", acl if resource == "cluster" else {**acl, "name": "*"})
        self.env.update(HIGHWATER_USER=self.ADMIN, HIGHWATER_PASSWORD=self.PASSWORD)
        self.synchronize()

        if self.secured:
            self.run("security", "enforce")
            self.synchronize()

    def synchronize(self) -> None:
        """Waits until every node has applied the changes so far to topics, users and ACLs."""
        # A node applies the changes in order, and checks a token without asking another node.
        token = self.create_token(self.ADMIN)
        for url in self.node_urls:
            wait_until("a new token is known", lambda: Api(url, None, token).request("GET", "/identity").status == 200)

    def create_token(self, user: str) -> str:
        return self.run("user", "token", "create", user).strip()

    def add_user(self, name: str) -> None:
        """Creates a user without rights, whose password is `PASSWORD`."""
        Api(self.node_urls[0], self.ADMIN, self.PASSWORD).call("PUT", f"/users/{name}", {"password": self.PASSWORD})
        self.synchronize()

    def version(self) -> str:
        """Returns the version that the binary prints."""
        return self.run("--version").split()[1]


class NoResponse(Exception):
    """Not an `OSError`, which `wait_until` would retry: the console must respond to every request."""


class Response:
    def __init__(self, response: http.client.HTTPResponse) -> None:
        self.status = response.status
        self.getheader = response.getheader
        self.text = response.read().decode()

    @property
    def json(self) -> Any:
        return json.loads(self.text)


def connect(url: str, tls: ssl.SSLContext | None = None) -> http.client.HTTPConnection:
    address = urllib.parse.urlsplit(url).netloc
    if tls:
        return http.client.HTTPSConnection(address, timeout=60, context=tls)
    return http.client.HTTPConnection(address, timeout=60)


def send(
    url: str,
    method: str,
    path: str,
    body: str | bytes | None = None,
    headers: Mapping[str, str] | None = None,
    tls: ssl.SSLContext | None = None,
) -> Response:
    """Sends one request without following redirects."""
    with closing(connect(url, tls)) as connection:
        try:
            connection.request(method, path, body, headers or {})
            return Response(connection.getresponse())
        except OSError as error:
            raise NoResponse(f"{method} {url}{path[:200]}: {error!r}") from error


def log_in(url: str, user: str, password: str = Cluster.PASSWORD) -> dict[str, str]:
    """Submits the login form, and returns the header of the new session."""
    response = send(url, "POST", "/login", urllib.parse.urlencode({"user": user, "password": password}))
    assert response.status == 303, response.text
    return {"Cookie": response.getheader("Set-Cookie", "").split(";")[0]}


class Api:
    """A client of `/api/v1`. A password without a user is a token."""

    def __init__(self, url: str, user: str | None = None, password: str | None = None) -> None:
        self.url = url
        self.headers = {}
        if user:
            self.headers["Authorization"] = "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()
        elif password:
            self.headers["Authorization"] = f"Bearer {password}"

    def request(self, method: str, path: str, fields: Fields | None = None) -> Response:
        """Sends `fields` as the query or as the body."""
        headers, body = dict(self.headers), None
        if fields and method in ("GET", "DELETE"):
            text = {name: value if isinstance(value, str) else json.dumps(value) for name, value in fields.items()}
            path += "?" + urllib.parse.urlencode(text)
        elif fields is not None:
            headers["Content-Type"], body = "application/json", json.dumps(fields)
        return send(self.url, method, "/api/v1" + path, body, headers)

    def call(self, method: str, path: str, fields: Fields | None = None) -> Any:
        """Returns the result of a request that must succeed."""
        response = self.request(method, path, fields)
        assert response.status == 200, f"{method} {path}: {response.status} {response.text}"
        return response.json
