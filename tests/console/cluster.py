"""A cluster of three real nodes, and a client of the JSON API."""

import base64
import http.client
import json
import os
import random
import re
import signal
import socket
import ssl
import subprocess
import tempfile
import time
import urllib.parse
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Self, TypeVar

T = TypeVar("T")
Fields = Mapping[str, Any]


def wait_until(what: str, check: Callable[[], T | None], timeout: float = 60) -> T:
    """Returns the first true result of `check`."""
    deadline = time.monotonic() + timeout
    while not (result := check()):
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting until {what}")
        time.sleep(0.1)
    return result


def free_ports(count: int) -> int:
    """Returns the first of `count` consecutive ports that are free for TCP and UDP."""
    while True:
        first = random.randrange(25_000, 26_000 - count, 10)
        try:
            for port in range(first, first + count):
                for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                    with socket.socket(type=kind) as probe:
                        probe.bind(("127.0.0.1", port))
            return first
        except OSError:
            continue


class Cluster:
    """`highwater dev`, whose console is at `url`. Its other HTTP listeners are at `plain_urls`.

    With `console_on_nodes`, each node serves the console too, at `node_urls`, and the user `ADMIN` has all rights.
    Node 2 also serves it with TLS at `tls_url`, and node 3 with `manage = false` at `unmanaged_url`.
    With `secured`, the ACLs are also enforced.
    """

    ADMIN = "admin"
    PASSWORD = "correct horse battery"

    def __init__(self, console_on_nodes: bool = False, secured: bool = False, parent: Path | None = None) -> None:
        self.binary = os.path.abspath(os.environ["HIGHWATER"])
        self.console_on_nodes = console_on_nodes or secured
        self.secured = secured
        self.parent = parent
        self.port = free_ports(30)
        self.dev_options: list[str] = []
        self.process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        self.temporary = tempfile.TemporaryDirectory(prefix="highwater-console-", dir=self.parent)
        self.home = Path(self.temporary.name)
        self.directory = self.home / "highwater-dev"
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("HIGHWATER")}
        self.environment.update(HOME=str(self.home), XDG_CONFIG_HOME=str(self.home))
        self.plain_urls = [f"http://{self.address(node, 3)}" for node in (1, 2, 3)]
        try:
            self._start()
            if self.console_on_nodes:
                self._add_consoles()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stop()
        self.temporary.cleanup()

    def address(self, node: int, offset: int) -> str:
        """Returns the address of one of a node's ten ports."""
        return f"127.0.0.1:{self.port + 10 * (node - 1) + offset}"

    def _start(self) -> None:
        log = self.home / "dev.log"
        with log.open("w") as output:
            command = [self.binary, "dev", "--port", str(self.port), *self.dev_options]
            self.process = subprocess.Popen(command, cwd=self.home, env=self.environment, stdout=output, stderr=output)

        def find_url() -> re.Match[str] | None:
            self.banner = log.read_text()
            assert self.process and self.process.poll() is None, self.banner
            return re.search(r"Console: (\S+)/\n", self.banner)

        self.url = wait_until("dev is ready", find_url, timeout=90)[1]

    def _stop(self) -> None:
        if self.process:
            self.process.send_signal(signal.SIGINT)
            self.process.wait()

    def restart_with(self, node: int, old: str, new: str) -> None:
        """Restarts the cluster, with a text replaced in one node's config."""
        self._stop()
        config = self.directory / f"node-{node}.toml"
        config.write_text(config.read_text().replace(old, new))
        self._start()

    def _add_listener(self, node: int, offset: int, keys: str) -> str:
        address = self.address(node, offset)
        with (self.directory / f"node-{node}.toml").open("a") as config:
            config.write(f'\n[[listener]]\nkind = "http"\nbind = "{address}"\nconsole = true\n{keys}\n')
        return address

    def _add_consoles(self) -> None:
        self._stop()
        self.node_urls = ["http://" + self._add_listener(node, 9, 'console_hosts = ["console.test"]') for node in (1, 2, 3)]
        self.tls_url = "https://" + self._add_listener(2, 8, 'tls = "required"\nrequire_login = true')
        self.unmanaged_url = "http://" + self._add_listener(3, 8, "manage = false")
        self._start()

        api = Api(self.url)
        # Users need a feature level that a new cluster reaches soon after its start.
        user = {"password": self.PASSWORD}
        wait_until("a user is created", lambda: api.request("PUT", f"/users/{self.ADMIN}", user).status == 200)
        for resource in ("cluster", "topic", "group", "transactional-id"):
            acl = {"principal": f"User:{self.ADMIN}", "resource_type": resource, "operation": "all"}
            api.call("POST", "/acls", acl if resource == "cluster" else {**acl, "name": "*"})
        self.environment.update(HIGHWATER_USER=self.ADMIN, HIGHWATER_PASSWORD=self.PASSWORD)
        self.synchronize()

        if self.secured:
            self.cli("security", "enforce")
            self.synchronize()

    def synchronize(self) -> None:
        """Waits until every node has applied the changes so far to topics, users and ACLs."""
        # A node applies the changes in order, and checks a token without asking another node.
        token = self.create_token(self.ADMIN)
        for url in self.node_urls:
            wait_until("a new token is known", lambda: Api(url, None, token).request("GET", "/identity").status == 200)

    def create_token(self, user: str) -> str:
        return self.cli("user", "token", "create", user).strip()

    def add_user(self, name: str) -> None:
        """Creates a user without rights, whose password is `PASSWORD`."""
        Api(self.node_urls[0], self.ADMIN, self.PASSWORD).call("PUT", f"/users/{name}", {"password": self.PASSWORD})
        self.synchronize()

    def run(self, *arguments: str, input: str | None = None) -> subprocess.CompletedProcess[str]:
        """Runs a command, as `ADMIN` if that user exists."""
        command = [self.binary, *arguments]
        return subprocess.run(
            command, cwd=self.home, env=self.environment, input=input or "", text=True, capture_output=True, timeout=120
        )

    def cli(self, *arguments: str, input: str | None = None) -> str:
        """Returns the output of a command that must succeed."""
        result = self.run(*arguments, input=input)
        assert result.returncode == 0, f"{arguments}: {result.stderr}"
        return result.stdout

    def version(self) -> str:
        """Returns the version that the binary prints."""
        return self.cli("--version").split()[1]

    def pid(self, node: int) -> int | None:
        """Returns the id of a node's process, or None while it is not running."""
        table = (self.directory / "dev.toml").read_text().split("[[")[node]
        found = re.search(r"^pid = (\d+)", table, re.MULTILINE)
        return int(found[1]) if found else None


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
        connection.request(method, path, body, headers or {})
        return Response(connection.getresponse())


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
