"""A cluster of three real nodes, and a client of the JSON API."""

import base64
import http.client
import json
import os
import random
import re
import signal
import socket
import subprocess
import tempfile
import time
import urllib.parse
from pathlib import Path


def wait_until(what, check, timeout=60):
    """Returns the first true result of `check`."""
    deadline = time.monotonic() + timeout
    while not (result := check()):
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting until {what}")
        time.sleep(0.1)
    return result


def free_ports(count):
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
    """`highwater dev`, whose console is at `url`.

    With `console_on_nodes`, each node serves the console too, at `node_urls`, and the user `ADMIN` has all rights.
    With `secured`, the ACLs are also enforced.
    """

    ADMIN = "admin"
    PASSWORD = "correct horse battery"

    def __init__(self, console_on_nodes=False, secured=False):
        self.binary = os.path.abspath(os.environ["HIGHWATER"])
        self.console_on_nodes = console_on_nodes or secured
        self.secured = secured
        self.process = None

    def __enter__(self):
        self.temporary = tempfile.TemporaryDirectory(prefix="highwater-console-")
        self.home = Path(self.temporary.name)
        self.directory = self.home / "highwater-dev"
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("HIGHWATER")}
        self.environment.update(HOME=str(self.home), XDG_CONFIG_HOME=str(self.home))
        self.port = free_ports(30)
        self.plain_urls = [f"http://127.0.0.1:{self.port + 10 * index + 3}" for index in range(3)]
        try:
            self._start()
            if self.console_on_nodes:
                self._add_consoles()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self._stop()
        self.temporary.cleanup()

    def _start(self):
        log = self.home / "dev.log"
        with log.open("w") as output:
            command = [self.binary, "dev", "--port", str(self.port)]
            self.process = subprocess.Popen(command, cwd=self.home, env=self.environment, stdout=output, stderr=output)

        def banner():
            assert self.process.poll() is None, log.read_text()
            return re.search(r"Console: (\S+)/", log.read_text())

        self.url = wait_until("dev is ready", banner)[1]

    def _stop(self):
        if self.process:
            self.process.send_signal(signal.SIGINT)
            self.process.wait()

    def _add_consoles(self):
        self._stop()
        self.node_urls = []
        for index in range(3):
            address = f"127.0.0.1:{self.port + 10 * index + 9}"
            self.node_urls.append(f"http://{address}")
            with (self.directory / f"node-{index + 1}.toml").open("a") as config:
                config.write(f'\n[[listener]]\nkind = "http"\nbind = "{address}"\nconsole = true\n')
                config.write('console_hosts = ["console.test"]\n')
        self._start()

        api = Api(self.url)
        # Users need a feature level that a new cluster reaches soon after its start.
        user = {"password": self.PASSWORD}
        wait_until("a user is created", lambda: api.request("PUT", f"/users/{self.ADMIN}", user).status == 200)
        for resource in ("cluster", "topic", "group", "transactional-id"):
            acl = {"principal": f"User:{self.ADMIN}", "resource_type": resource, "operation": "all"}
            api.call("POST", "/acls", acl if resource == "cluster" else {**acl, "name": "*"})
        self.environment.update(HIGHWATER_USER=self.ADMIN, HIGHWATER_PASSWORD=self.PASSWORD)
        self._wait_for_user(self.ADMIN)

        if self.secured:
            self.cli("security", "enforce")
            for url in self.node_urls:
                admin = Api(url, self.ADMIN, self.PASSWORD)
                wait_until("ACLs are enforced", lambda: admin.call("GET", "/identity")["security_mode"] == "enforce")

    def _wait_for_user(self, name):
        for url in self.node_urls:
            wait_until("the user is known", lambda: Api(url, name, self.PASSWORD).request("GET", "/identity").status == 200)

    def add_user(self, name):
        """Creates a user without rights, whose password is `PASSWORD`."""
        Api(self.node_urls[0], self.ADMIN, self.PASSWORD).call("PUT", f"/users/{name}", {"password": self.PASSWORD})
        self._wait_for_user(name)

    def cli(self, *arguments, input=None):
        """Runs a command, as `ADMIN` if that user exists, and returns its output."""
        command = [self.binary, *arguments]
        result = subprocess.run(
            command, cwd=self.home, env=self.environment, input=input or "", text=True, capture_output=True, timeout=120
        )
        assert result.returncode == 0, f"{arguments}: {result.stderr}"
        return result.stdout

    def pid(self, node):
        """Returns the id of a node's process, or None while it is not running."""
        table = (self.directory / "dev.toml").read_text().split("[[")[node]
        found = re.search(r"^pid = (\d+)", table, re.MULTILINE)
        return found and int(found[1])


def send(url, method, path, body=None, headers=None):
    """Sends one request without following redirects. The response has its body in `text`."""
    connection = http.client.HTTPConnection(urllib.parse.urlsplit(url).netloc, timeout=60)
    try:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        response.text = response.read().decode()
        return response
    finally:
        connection.close()


class Api:
    """A client of `/api/v1`. A password without a user is a token."""

    def __init__(self, url, user=None, password=None):
        self.url = url
        self.headers = {}
        if user:
            self.headers["Authorization"] = "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()
        elif password:
            self.headers["Authorization"] = f"Bearer {password}"

    def request(self, method, path, fields=None):
        """Sends `fields` as the query or as the body. The response has its body in `json`."""
        headers, body = dict(self.headers), None
        if fields and method in ("GET", "DELETE"):
            text = {name: value if isinstance(value, str) else json.dumps(value) for name, value in fields.items()}
            path += "?" + urllib.parse.urlencode(text)
        elif fields is not None:
            headers["Content-Type"], body = "application/json", json.dumps(fields)
        response = send(self.url, method, "/api/v1" + path, body, headers)
        response.json = json.loads(response.text)
        return response

    def call(self, method, path, fields=None):
        """Returns the result of a request that must succeed."""
        response = self.request(method, path, fields)
        assert response.status == 200, f"{method} {path}: {response.status} {response.text}"
        return response.json
