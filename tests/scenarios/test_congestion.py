"""Congestion control beside the kernel's TCP, and on a link with random loss."""

import json
import socket
import sys
import time
from contextlib import ExitStack, contextmanager

import pytest

from harness import Cluster, options, wait_until
from harness.network import shell
from harness.options import ROOT
from harness.programs import Process, Program
from harness.scenario import records
from harness.tools import build_go

MB = 1_000_000
SINK = """
import socket
server = socket.create_server(("", 0))
print(server.getsockname()[1], flush=True)
stream, _ = server.accept()
while data := stream.recv(1 << 16):
    print(len(data), flush=True)
"""


@pytest.fixture(scope="module")
def backlog():
    """More records than a producer sends in any test."""
    file = options.new_directory("backlog") / "records"
    file.write_text(records(120_000, 1000))
    yield file
    file.unlink()


@pytest.fixture(scope="module")
def switch():
    """The link emulator of the comparisons, because many kernels lack netem."""
    return build_go(ROOT / "tests/compare/load")


@pytest.fixture
def new_node(network):
    """Starts a cluster of one node with a topic. Unlike `new_cluster`, it uses no setting that old releases lack."""

    def start(binary=None):
        config = "log.wal_file_bytes = 8388608"
        cluster = Cluster(1, config, binary=binary, listeners=["native", "http"], new_host=network.new_host)
        stack.enter_context(cluster).wait_until_healthy()
        cluster.run("topic", "create", "orders", "--partitions", 3)
        return cluster

    with ExitStack() as stack:
        yield start


@contextmanager
def tcp_stream(host, algorithm):
    """Sends to a host without end. Yields a function that returns the bytes that have arrived."""
    with socket.socket() as stream, Program([*host.prefix, sys.executable, "-c", SINK]) as sink:
        try:
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, algorithm.encode())
        except FileNotFoundError:
            pytest.skip(f"the kernel has no {algorithm}")

        wait_until("the port of the TCP receiver", sink.lines)
        stream.connect((host.address, int(sink.lines()[0])))
        with Process(["cat", "/dev/zero"], stdout=stream):
            yield lambda: sum(map(int, sink.lines()[1:]))


def measure(counters, warm_up_bytes, measured_bytes):
    """Returns the increase of each counter while the first one grows by `measured_bytes`."""
    wait_until("the warm-up", lambda: counters()[0] >= warm_up_bytes)
    before = counters()
    wait_until("the measurement", lambda: counters()[0] >= before[0] + measured_bytes)
    return [end - start for start, end in zip(before, counters(), strict=True)]


@pytest.mark.parametrize("algorithm", ["cubic", "bbr"])
@pytest.mark.parametrize(("producers", "loss_max"), [(2, 0.1), (8, 0.25), (32, 0.5)])
def test_producers_share_a_narrow_link_with_tcp(new_node, network, backlog, capsys, algorithm, producers, loss_max):
    cluster = new_node()
    host = cluster.hosts[1]
    network.limit(host, megabits=20, queue_ms=20)

    with tcp_stream(host, algorithm) as tcp_bytes:
        running = [cluster.spawn("produce", "orders", "--file", backlog) for _ in range(producers)]

        def counters():
            [queue] = json.loads(shell(network.switch, f"tc -s -j qdisc show dev {network.devices[host]}"))
            return queue["bytes"], queue["packets"], queue["drops"], tcp_bytes()

        carried, passed, dropped, tcp = measure(counters, 15 * MB, 35 * MB)

    loss, share, equal_share = dropped / (passed + dropped), tcp / carried, 1 / (producers + 1)
    with capsys.disabled():
        print(f"\n{producers} producers: {loss:.1%} loss; {algorithm} got {share:.1%} (equal: {equal_share:.1%})")
    assert loss < loss_max
    assert share > equal_share / 4, "TCP starves"
    # In a short queue, BBR takes most of the link from any sender that reacts to loss.
    assert share < 0.9, "the producers starve"
    for producer in running:
        producer.check(None)


def test_producer_keeps_its_rate_under_random_loss(new_node, network, backlog, capsys, switch, old_binary):
    """Both releases send at the same time on links of their own, so the machine's load affects them alike."""
    clusters = [new_node(old_binary), new_node()]
    hosts = [cluster.hosts[1] for cluster in clusters]

    ends = [*hosts, network.client]
    servers = ",".join(host.address for host in ends)
    # The client's round trip is half of `-delay`.
    with Program([switch, "-switch", f"-servers={servers}", "-delay=40ms", "-loss=0.5", "-bandwidth=40"]) as emulator:
        wait_until("the link emulator", emulator.lines)
        for index, host in enumerate(ends):
            shell(network.client, f"ip link set port{index} netns {network.pids[host]} name wan txqueuelen 10000")
            shell(host, f"ip link set eth0 down; ip address add {host.address}/24 dev wan; ip link set wan up")
        running = [cluster.spawn("produce", "orders", "--file", backlog) for cluster in clusters]

        def counters():
            devices = [json.loads(shell(host, "ip -s -j link show wan"))[0] for host in hosts]
            received = [device["stats64"]["rx"]["bytes"] for device in devices]
            return max(received), *received, time.monotonic()

        _, old, new, seconds = measure(counters, 15 * MB, 75 * MB)
        for producer in running:
            producer.check(None)

    with capsys.disabled():
        print(f"\n20 ms and 0.5% loss: {new / seconds / MB:.1f} MB/s; the old release: {old / seconds / MB:.1f} MB/s")
    assert new > 0.7 * old
