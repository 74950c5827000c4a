"""Switches security on in a running cluster of its own, and tests logins, ACLs, revocation and Kafka's tools against it."""
import os
import re
import select
import socket
import ssl
import struct
import time
from contextlib import ExitStack
from itertools import product
from pathlib import Path

import pytest

from harness import TIMEOUT, Program, attempt, require_programs, wait_until
from harness.kafka import NODES, KafkaCluster
from harness.logins import AUDIENCE, ISSUER, Login, Provider
from interop.kafka.clients import NAMES, UNSUPPORTED, Client

CLIENTS = [name for name in NAMES if name != "kafka-tools"]
MECHANISMS = ["scram-256", "scram-512", "plain", "certificate", "token", "jwt"]
# Lifetime of the JWTs with which clients must re-authenticate, in seconds.
SHORT_LIFETIME = 4
PASSWORD = "correct-horse-battery"


class SecuredCluster(KafkaCluster):
    """A cluster that also trusts an OAuth provider, and has a second Kafka listener for client certificates."""

    def start(self):
        self.provider = Provider(self.directory / "jwks.json")
        self.configure({"oauth": {"jwks_file": self.directory / "jwks.json", "issuer": ISSUER, "audience": AUDIENCE}})
        self.certificate_servers = [self.add_listener(node, "kafka", client_certificates=True) for node in NODES]
        super().start()

    def env_of(self, user):
        """Returns the environment that runs the command line as a user, or anonymously."""
        return {"HIGHWATER_USER": user, "HIGHWATER_PASSWORD_FILE": str(self.directory / "password")} if user else {}

    def run_as(self, user, *args, input="", succeeds=True):
        process = self.attempt(*args, env=self.env_of(user), stdin=input)
        assert (process.returncode == 0) == succeeds, f"{args}: {process.stderr}"
        return process.stdout if succeeds else process.stderr

    def login(self, user, mechanism="SCRAM-SHA-256", password=PASSWORD, **settings):
        return Login(self.directory, self.servers, mechanism=mechanism, user=user, password=password, **settings)

    def jwt_login(self, name):
        token_file = self.provider.write_token(self.directory / name, "alice")
        return Login(self.directory, self.servers, mechanism="OAUTHBEARER", token_file=token_file, ca=self.ca)


def switch_on(cluster):
    """Creates two users with a prefix each, and the credentials of every mechanism for `alice`."""
    for user in "alice", "bob":
        cluster.produce(cluster.create(f"{user}-orders", 1), [{"key": "k0", "value": "anonymous"}])
    cluster.create("alice-logins")
    del cluster.admin

    password_file = cluster.directory / "password"
    password_file.write_text(PASSWORD)
    for user in "admin", "alice", "bob":
        cluster.run_as(None, "user", "create", user, "--new-password-file", password_file)
        rights = ["--role", "admin"] if user == "admin" else ["--role", "producer,consumer", "--prefix", f"{user}-"]
        cluster.run_as(None, "acl", "add", user, *rights)
    cluster.run_as("admin", "security", "enforce")
    wait_until("all nodes to enforce", lambda: not any(b"-orders" in cluster.request(node, 3, 0, bytes(4)) for node in NODES))

    token = re.search(r"hw1\.\S+", cluster.run_as("admin", "user", "token", "create", "alice"))[0]
    certs = cluster.directory / "certs"
    cluster.run_as(None, "cert", "client", "--name", "alice", "--cluster-name", "dev", "--out", certs)
    certificate = dict(certificate=certs / "client-alice.pem", key=certs / "client-alice.key", ca=cluster.ca)
    cluster.logins = {
        "scram-256": cluster.login("alice"),
        "scram-512": cluster.login("alice", "SCRAM-SHA-512", ca=cluster.ca),
        "plain": cluster.login("alice", "PLAIN", ca=cluster.ca),
        "certificate": Login(cluster.directory, cluster.certificate_servers[0], **certificate),
        "token": cluster.login("token", "PLAIN", token, ca=cluster.ca),
        "jwt": cluster.jwt_login("long.jwt"),
    }


@pytest.fixture(scope="module")
def cluster():
    with SecuredCluster() as cluster:
        switch_on(cluster)
        yield cluster


@pytest.fixture(scope="module")
def java(cluster):
    with Java(Client("java", cluster)) as java:
        yield java


class Java(Program):
    """`Logins.java`."""

    def __init__(self, client):
        allowed = ",".join(f"file:{client.cluster.directory}/{name}.jwt" for name in ("long", "short-java"))
        command = [*client.command[:-1], f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={allowed}", "Logins"]
        super().__init__(command, client.logs / "java-logins", 0)
        self.lines_read = 0

    def send(self, command, login, topic=""):
        self.feed([f"{command} {login.servers} {login.java_file} {topic}"])

    def response(self):
        self.lines_read += 1
        return wait_until("the Java client", lambda: self.lines()[self.lines_read - 1 :])[0]

    def call(self, *arguments):
        self.send(*arguments)
        return self.response()


def start_producer(client, login):
    return client.run("produce", "alice-logins", "none", "plain", login=login)


@pytest.mark.parametrize("name, mechanism", [case for case in product(CLIENTS, MECHANISMS) if case not in UNSUPPORTED])
def test_login(request, cluster, name, mechanism):
    """The topic takes records only from `alice`."""
    client, login = Client(name, cluster), cluster.logins[mechanism]
    if client.name == "java":
        assert (result := request.getfixturevalue("java").call("produce", login, "alice-logins")) == "ok", result
        return
    with start_producer(client, login) as producer:
        producer.feed(["k0|login"])
        producer.finish()


def connections_of(cluster, pid):
    """Returns the inodes of a process's established connections to the first Kafka listeners."""
    rows = [line.split() for table in ("tcp", "tcp6") for line in Path("/proc/net", table).read_text().splitlines()[1:]]
    inodes = {row[9] for row in rows if row[3] == "01" and int(row[2][-4:], 16) in [cluster.port(node, "kafka") for node in NODES]}
    links = " ".join(os.path.realpath(link) for link in Path(f"/proc/{pid}/fd").iterdir())
    return {inode for inode in inodes if f"socket:[{inode}]" in links}


@pytest.mark.parametrize("name", [name for name in CLIENTS if (name, "renewal") not in UNSUPPORTED])
def test_renewal(request, cluster, name):
    """Produces with short-lived JWTs until a connection has outlived its first one."""
    client, java = Client(name, cluster), name == "java" and request.getfixturevalue("java")
    login = client.cluster.jwt_login(f"short-{client.name}.jwt")
    renew = lambda: client.cluster.provider.write_token(Path(login.settings["token_file"]), "alice", SHORT_LIFETIME)
    first_seen = {}

    def has_old_connection(producer):
        renew()
        if producer is not java:
            producer.feed(["k0|again"])
        now = time.monotonic()
        return any(now - first_seen.setdefault(inode, now) > SHORT_LIFETIME + 1 for inode in connections_of(cluster, producer.process.pid))

    renew()
    if client.name == "java":
        java.send("repeat", login, "alice-logins")
        try:
            wait_until("a connection to outlive its token", lambda: has_old_connection(java))
        finally:
            client.cluster.provider.write_token(Path(login.settings["token_file"]), "alice")
            java.feed(["stop"])
        assert (result := java.response()) == "ok", result
        return
    with start_producer(client, login) as producer:
        wait_until("a connection to outlive its token", lambda: has_old_connection(producer))
        client.cluster.provider.write_token(Path(login.settings["token_file"]), "alice")
        producer.finish()


def kcat(login, *args, input=""):
    require_programs("kcat")
    return attempt(["kcat", "-b", login.servers, *args], input, env=login.env)


def test_isolation(cluster, java):
    """Each user's kcat, Java and native clients work on the user's topics, and cannot see the other's."""
    for user, other in ("alice", "bob"), ("bob", "alice"):
        login, own, foreign = cluster.login(user), f"{user}-orders", f"{other}-orders"
        for listed in kcat(login, "-L").stdout, java.call("topics", login), cluster.run_as(user, "topic", "list"):
            assert own in listed and other not in listed, listed

        assert kcat(login, "-P", "-t", own, input="kcat\n").returncode == 0
        assert java.call("produce", login, own) == "ok"
        cluster.run_as(user, "produce", own, input="native\n")
        expected = ["anonymous", "kcat", "java", "native"]
        assert kcat(login, "-G", f"{user}-kcat", "-X", "auto.offset.reset=earliest", "-X", "fetch.wait.max.ms=10", "-e", own).stdout.split() == expected
        assert java.call("consume", login, own) == "ok"
        assert cluster.run_as(user, "consume", own).split() == expected

        assert "Topic authorization failed" in kcat(login, "-C", "-e", "-t", foreign).stderr
        assert java.call("produce", login, foreign) == "TopicAuthorizationException"
        assert foreign in cluster.run_as(user, "consume", foreign, succeeds=False)
    assert java.call("topics", cluster.login("alice", password="wrong")) == "SaslAuthenticationException"


def park_fetch(cluster, node):
    """Logs in as `bob`, and sends a Fetch that waits at the leader for a minute. Returns the socket, and whether the fetch waits."""
    plain = socket.create_connection(("127.0.0.1", cluster.port(node, "kafka")), TIMEOUT)
    tls = ssl.create_default_context(cafile=cluster.ca)
    tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
    connection = tls.wrap_socket(plain, server_hostname="127.0.0.1")
    secret = f"\0bob\0{PASSWORD}".encode()
    fetch = struct.pack(">iiiibih", -1, 60_000, 1 << 20, 1 << 20, 0, 1, 10) + b"bob-orders" + struct.pack(">iiqi", 1, 0, 0, 1 << 20)
    for key, version, body in (17, 1, b"\0\5PLAIN"), (36, 1, struct.pack(">i", len(secret)) + secret), (1, 4, fetch):
        connection.sendall(struct.pack(">ihhih", 10 + len(body), key, version, 0, -1) + body)
        if key != 1:
            assert connection.recv(1 << 16)[8:10] == bytes(2), "login failed"
    # Other nodes respond with an error.
    is_parked = not select.select([connection], [], [], 0.5)[0]
    if not is_parked:
        connection.recv(1 << 16)
    return connection, is_parked


def test_revocation(cluster, java, logs):
    """Deleting a user ends its consumers, and its idle and fetching connections on every node."""
    login = cluster.login("bob")
    with ExitStack() as stack:
        native = cluster.spawn("consume", "bob-orders", "--follow", env=cluster.env_of("bob"))
        command = ["kcat", "-b", login.servers, "-C", "-u", "-t", "bob-orders", "-X", "fetch.wait.max.ms=50000"]
        follower = stack.enter_context(Program(command, logs / "kcat-follow", 0, login.env))
        assert java.call("follow", login, "bob-orders") == "following"
        wait_until("the consumers to read", lambda: all("anonymous" in it.out.read_text() for it in (native, follower)))
        connections, parked = zip(*(park_fetch(cluster, node) for node in NODES))
        assert any(parked), "no fetch is waiting"

        started = time.monotonic()
        deletion = cluster.spawn("user", "delete", "bob", env=cluster.env_of("admin"))
        for connection in connections:
            stack.enter_context(connection).settimeout(30)
            assert connection.recv(1) == b"", "a revoked connection got a response"
        closed = time.monotonic() - started
        deletion.finish()

        assert java.response() == "SaslAuthenticationException"
        wait_until("the consumers to fail", lambda: all(it.process.poll() for it in (native, follower)))
    assert kcat(cluster.logins["scram-256"], "-P", "-t", "alice-orders", input="still here\n").returncode == 0
    print(f"connections to three nodes, one with a parked fetch, ended {closed * 1000:.0f} ms after `highwater user delete` was started")


def test_tools(cluster):
    """kafka-configs.sh and kafka-acls.sh create a user with a quota and rights, and take them away."""
    admin, carol = cluster.login("admin"), cluster.login("carol", "SCRAM-SHA-512")

    def tool(name, *args):
        with Client("kafka-tools", cluster).run("tool", name, "--command-config", admin.java_file, *args) as program:
            return program.finish()

    user = "--entity-type", "users", "--entity-name", "carol"
    rights = "--allow-principal", "User:carol", "--producer", "--topic", "alice-", "--resource-pattern-type", "prefixed"
    tool("ConfigCommand", "--alter", *user, "--add-config", f"SCRAM-SHA-512=[iterations=8192,password={PASSWORD}]")
    tool("ConfigCommand", "--alter", *user, "--add-config", "producer_byte_rate=100000")
    tool("AclCommand", "--add", *rights)
    assert kcat(carol, "-P", "-t", "alice-logins", input="carol\n").returncode == 0

    described = tool("ConfigCommand", "--describe", *user)
    assert "producer_byte_rate=100000" in described and "SCRAM-SHA-512=iterations=8192" in described, described
    listed = tool("AclCommand", "--list")
    assert "principal=User:carol, host=*, operation=WRITE" in listed and "principal=User:alice" in listed, listed
    assert all("carol" in cluster.run_as("admin", subject, "list") for subject in ("user", "acl", "quota"))

    tool("AclCommand", "--remove", "--force", *rights)
    assert "alice" not in kcat(carol, "-L").stdout
    tool("ConfigCommand", "--alter", *user, "--delete-config", "SCRAM-SHA-512")
    assert "SASL authentication error" in kcat(carol, "-L", "-m", "2").stderr
