"""Hosts in network namespaces, on links that a test can cut or slow down. Needs root.

The namespaces have no names and no route to the machine's own network. Each exists only as long as a process is in it.
"""

import ctypes
import os
from collections.abc import Iterable
from contextlib import ExitStack
from subprocess import PIPE
from typing import Self

from harness.cluster import Host
from harness.programs import NotRun, Process, require_programs, run

CLONE_NEWNET = 0x4000_0000
FIREWALL = "add table ip faults; add chain ip faults input { type filter hook input priority 0; }"


def enter(namespace: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "failed to enter a network namespace")


def shell(host: Host, script: str) -> str:
    assert host.prefix, "the host is not in a test's network"
    return run([*host.prefix, "sh", "-ec", script])


class Network:
    """During its `with` block, this thread and whatever it starts run on the host `client`: install programs before."""

    def __enter__(self) -> Self:
        require_programs("unshare", "nsenter", "ip", "tc", "nft")
        # The device of the switch that leads to each host.
        self.devices: dict[Host, str] = {}
        self.pids: dict[Host, int] = {}
        with ExitStack() as self.stack:
            self.switch = self.new_namespace("")
            shell(self.switch, "ip link add lan up type bridge")
            self.client = self.new_host()

            self.stack.callback(enter, self.open_namespace("thread-self"))
            enter(self.open_namespace(self.pids[self.client]))
            self.stack = self.stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.stack.close()

    def open_namespace(self, process: int | str) -> int:
        descriptor = os.open(f"/proc/{process}/ns/net", os.O_RDONLY)
        self.stack.callback(os.close, descriptor)
        return descriptor

    def new_namespace(self, address: str) -> Host:
        command = ["unshare", "--net", "sh", "-c", "echo; exec sleep infinity"]
        holder = self.stack.enter_context(Process(command, stdout=PIPE))
        if not (holder.stdout and holder.stdout.readline()):
            raise NotRun("network namespaces need root")

        host = Host(address, ("nsenter", f"--net=/proc/{holder.pid}/ns/net"))
        self.pids[host] = holder.pid
        return host

    def new_host(self) -> Host:
        number = len(self.devices) + 1
        host = self.new_namespace(f"10.77.0.{number}")
        self.devices[host] = device = f"port{number}"
        shell(self.switch, f"ip link add {device} master lan up type veth peer name eth0 netns {self.pids[host]}")
        # Without segmentation offload, a slow link queues and drops single packets.
        shell(host, f"ip link set lo up; ip address add {host.address}/24 dev eth0; ip link set eth0 gso_max_segs 1 up")
        return host

    def drop(self, host: Host, match: str) -> None:
        """Drops the packets that arrive at a host and match an expression of nftables."""
        shell(host, f"nft '{FIREWALL}; add rule ip faults input {match} drop'")

    def cut(self, side: Iterable[Host], other_side: Iterable[Host]) -> None:
        sides = list(side), list(other_side)
        for receivers, senders in sides, sides[::-1]:
            for host in receivers:
                self.drop(host, f"ip saddr {{ {', '.join(sender.address for sender in senders)} }}")

    def isolate(self, *hosts: Host) -> None:
        """Cuts hosts off from all others but the client."""
        self.cut(hosts, self.devices.keys() - {*hosts, self.client})

    def block(self, host: Host, port: int) -> None:
        """Drops the packets to and from one port."""
        self.drop(host, f"th dport {port}")
        for other in self.devices:
            self.drop(other, f"ip saddr {host.address} th sport {port}")

    def heal(self) -> None:
        """Ends all drops. The limits remain."""
        for host in self.devices:
            shell(host, "nft flush ruleset")

    def limit(self, host: Host, megabits: float, queue_ms: int = 200) -> None:
        """Limits the rate at which a host receives."""
        queue = f"tbf rate {megabits}mbit burst 16kb latency {queue_ms}ms"
        shell(self.switch, f"tc qdisc replace dev {self.devices[host]} root {queue}")

    def limit_sending(self, host: Host, megabits: float) -> None:
        shell(host, f"tc qdisc replace dev eth0 root tbf rate {megabits}mbit burst 16kb latency 200ms")
