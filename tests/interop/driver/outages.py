"""Clients must resume while one node is cut off from its peers, cannot replicate, or is frozen. The nodes' traffic passes through a relay."""
import os
import re
import selectors
import shutil
import signal
import socket
import subprocess
import threading
import time
import tomllib
from contextlib import ExitStack, contextmanager

from cluster import NODES, wait_until

# Clients whose programs take their request timeout from the environment.
CLIENTS = ["java", "confluent-kafka"]
REQUEST_TIMEOUT_MS = 5000
# Seconds within which clients must resume. They are promised 10; the rest allows for a busy machine.
RESUME_SECONDS_MAX = 60
# Distance from a node's ports for peers to the relay's.
RELAY_PORT_SHIFT = 200
# Records in one round: enough keys to reach every partition.
RECORDS = 30


class Relay:
    """Forwards the UDP datagrams between nodes, except those from or to the ports in `blocked`."""

    def __init__(self, ports):
        self.blocked, self.selector, self.routes = set(), selectors.DefaultSelector(), {}
        for port in ports:
            self.open(port + RELAY_PORT_SHIFT, (port, None))
        threading.Thread(target=self.forward, daemon=True).start()

    def open(self, port, route):
        """Opens a socket. `route` has the port that it forwards to, and for replies the socket to send them from."""
        opened = socket.socket(type=socket.SOCK_DGRAM)
        opened.bind(("127.0.0.1", port))
        self.selector.register(opened, selectors.EVENT_READ, route)
        return opened

    def forward(self):
        while True:
            for key, _ in self.selector.select():
                datagram, (_, source) = key.fileobj.recvfrom(65536)
                target, sender = key.data
                if sender is None:
                    if (source, target) not in self.routes:
                        self.routes[source, target] = self.open(0, (source, key.fileobj))
                    sender = self.routes[source, target]
                if not self.blocked & {source, target}:
                    sender.sendto(datagram, ("127.0.0.1", target))


class RelayedNodes:
    """New nodes with the configs of a stopped `dev` cluster, which reach each other only through a `Relay`."""

    def __init__(self, cluster):
        self.cluster, self.directory, self.processes = cluster, cluster.directory.with_name("relayed-nodes"), {}
        shutil.copytree(cluster.directory / "certs", self.directory / "certs")
        for node in NODES:
            text = (cluster.directory / f"node-{node}.toml").read_text()
            shift = lambda found: f'{found[1]}{int(found[2]) + RELAY_PORT_SHIFT}"'
            (self.directory / f"node-{node}.toml").write_text(re.sub(r'(\b(?:peer|control) = "127.0.0.1:)(\d+)"', shift, text))
        seeds = tomllib.loads(text)["cluster"]["seeds"]
        self.ports = {(seed["id"], name): int(seed[name].split(":")[1]) for seed in seeds for name in ("peer", "control")}
        self.relay = Relay(self.ports.values())

    def __enter__(self):
        for node in NODES:
            command, log = [self.cluster.binary, "serve", "--config", f"node-{node}.toml"], self.directory / f"node-{node}.log"
            self.processes[node] = subprocess.Popen(command, cwd=self.directory, stdout=log.open("w"), stderr=subprocess.STDOUT)
        return self

    def __exit__(self, *_):
        for process in self.processes.values():
            process.kill()
            process.wait()

    def highwater(self, node, *args):
        """Whether a command succeeds with the config file of `node`."""
        command = [self.cluster.binary, "--cluster", f"node-{node}.toml", *args]
        return subprocess.run(command, cwd=self.directory, capture_output=True).returncode == 0

    @contextmanager
    def cut_off(self, node, names=("peer", "control")):
        self.relay.blocked = {self.ports[node, name] for name in names}
        yield
        self.relay.blocked = set()

    def peer_port_blocked(self, node):
        return self.cut_off(node, ["peer"])

    @contextmanager
    def frozen(self, node):
        self.processes[node].send_signal(signal.SIGSTOP)
        yield
        self.processes[node].send_signal(signal.SIGCONT)


def round_trip(programs, name):
    """Sends records through each client's producer and consumer. Returns the seconds that each client took."""
    records, started, seconds = {f"{key}|{name}" for key in range(RECORDS)}, time.monotonic(), {}
    for producer, _ in programs.values():
        producer.feed(records)

    def all_received():
        for client, (_, consumer) in programs.items():
            if records <= set(consumer.records()):
                seconds.setdefault(client, time.monotonic() - started)
        return len(seconds) == len(programs)

    wait_until(f"the records of round {name}", all_received)
    return seconds


def outages(cluster, clients):
    cluster.stop()
    os.environ["REQUEST_TIMEOUT_MS"] = str(REQUEST_TIMEOUT_MS)
    with RelayedNodes(cluster) as nodes, ExitStack() as stack:
        cluster.wait_for_all_brokers()
        programs, results = {}, []
        for client in (client for client in clients if client.name in CLIENTS):
            topic = cluster.create(f"outages-{client.name}")
            runs = client.run("produce", topic, "none", "idempotent"), client.run("consume", topic, topic)
            programs[client.name] = [stack.enter_context(run) for run in runs]
        round_trip(programs, "healthy")

        for fault in nodes.cut_off, nodes.peer_port_blocked, nodes.frozen:
            wait_until("a healthy cluster", lambda: nodes.highwater(1, "cluster", "status"))
            # A node that leads a partition, and preferably coordinates a consumer group too.
            leaders = [cluster.leader(f"outages-{name}") for name in programs] or [1]
            node = next((node for name in programs if (node := cluster.coordinator(f"outages-{name}")) in leaders), leaders[0])
            with fault(node):
                seconds = round_trip(programs, fault.__name__)
                wait_until("the command line to reach another node", lambda: nodes.highwater(node, "topic", "list"))
                wait_until("the fault to be reported", lambda: not nodes.highwater(node, "cluster", "status"))
            results += [f"{fault.__name__.replace('_', ' ')}: {name} {time:.0f} s" for name, time in seconds.items()]
            assert all(time <= RESUME_SECONDS_MAX for time in seconds.values()), results
        return ", ".join(results)
