"""Where the three nodes and the client run: on loopback, or on hosts in network namespaces.

The namespaces have no names and no route to the machine's own network. Each exists only as long as a process is in it,
so the kernel removes it and its devices however the run ends.
"""
import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from compare.driver.commands import Command, Failure, execute
from compare.driver.plan import Link
from harness import cluster

NODES = (0, 1, 2)
ADDRESSES, CLIENT_ADDRESS = ("10.77.0.1", "10.77.0.2", "10.77.0.3"), "10.77.0.100"
MTU = 1500
# Nothing else listens in the namespaces while the link is measured.
STREAM_PORT = 5201


@dataclass(frozen=True)
class Host(cluster.Host):
    @property
    def namespace(self) -> Path | None:
        return Path(self.prefix[-1].removeprefix("--net=")) if self.prefix else None

    def ip(self, *commands: str) -> None:
        for command in commands:
            execute(["ip", *command.split()], prefix=self.prefix)


@dataclass(frozen=True)
class Network:
    # Absent on loopback.
    link: Link | None = None
    hosts: tuple[Host, ...] = (Host(),) * len(NODES)
    client: Host = Host()


LOOPBACK = Network()


@contextmanager
def running(command: Command) -> Iterator[int]:
    """Starts a program, waits until it prints `ready`, and yields its process id. Its input ends with this process."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout and process.stderr
            if process.stdout.readline() != "ready\n":
                raise Failure(process.stderr.read().strip() or f"{command[0]} did not start")
            yield process.pid
        finally:
            process.kill()
            # After an interruption, `Popen` would wait only briefly.
            process.wait()


@contextmanager
def namespaces(link: Link, load: Path) -> Iterator[Network]:
    """Raises `Failure` or `OSError` where namespaces or their devices are not allowed."""
    with ExitStack() as stack:
        addresses = (*ADDRESSES, CLIENT_ADDRESS)
        pids = [stack.enter_context(running(["unshare", "--net", "sh", "-c", "echo ready; exec cat"])) for _ in addresses]
        *hosts, client = (Host(address, ("nsenter", f"--net=/proc/{pid}/ns/net")) for address, pid in zip(addresses, pids, strict=True))

        if link == Link():
            client.ip("link add eth0 type bridge")
            for node in NODES:
                client.ip(f"link add port{node} type veth peer name eth0 netns {pids[node]}", f"link set port{node} master eth0 up")
        else:
            options = [f"-delay={link.delay_ms:f}ms", f"-loss={link.loss_percent}", f"-bandwidth={link.megabits}"]
            stack.enter_context(running([*client.prefix, load, "-switch", f"-servers={','.join(addresses)}", *options]))
            for index, pid in enumerate(pids):
                # The queue holds a burst while the switch waits for a core.
                client.ip(f"link set port{index} netns {pid} name eth0 txqueuelen 10000")

        for host in (*hosts, client):
            host.ip("link set lo up", f"address add {host.address}/24 dev eth0", f"link set eth0 mtu {MTU} up")
        yield Network(link, tuple(hosts), client)


def measure_stream(sender: Host, receiver: Host, load: Path, warm_up_seconds: int, seconds: int) -> dict[str, float]:
    """Returns `round_trip_ms` and `mb_per_s` of one TCP stream."""
    server = f"-servers={sender.address}:{STREAM_PORT}"
    with running([*sender.prefix, load, "-send-stream", server]):
        output = execute([load, "-receive-stream", server, f"-warm={warm_up_seconds}s", f"-duration={seconds}s"], prefix=receiver.prefix)
    return dict(json.loads(output))


def capacity(network: Network, load: Path) -> str:
    """Measures one TCP stream between two hosts, and returns a sentence with the result."""
    sender, receiver, _ = network.hosts
    figures = measure_stream(sender, receiver, load, 1, 2)
    algorithm = execute(["cat", "/proc/sys/net/ipv4/tcp_congestion_control"], prefix=sender.prefix).strip()
    return f"Between two hosts, a round trip took {figures['round_trip_ms']:.2f} ms, and one TCP stream ({algorithm}) carried {figures['mb_per_s']:,.0f} MB/s."


def describe(link: Link | None) -> str:
    if link is None:
        return "The client and all nodes use loopback."
    limits = [
        *[f"a round trip of {link.delay_ms:g} ms"] * (link.delay_ms > 0),
        *[f"{link.loss_percent:g}% loss"] * (link.loss_percent > 0),
        *[f"{link.megabits:g} Mbit/s per host"] * (link.megabits > 0),
    ]
    return f"The client and each node have their own network namespace, joined at MTU {MTU}{' with ' * bool(limits)}{' and '.join(limits)}."
