"""Reserves ports for this process, by locking the bytes at their numbers in a file that all runs share."""

import fcntl
import os
import random
import socket
import threading

# Below the ephemeral range, where an outgoing connection could take the port of a stopped server.
FIRST, END = 10_000, 20_000
LOCK_FILE = os.open(f"/tmp/highwater-test-ports-{os.getuid()}", os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
LOCK = threading.Lock()
reserved: set[int] = set()


def free_ports(count: int = 1) -> int:
    """Returns the first of `count` consecutive ports that are free for TCP and UDP."""
    candidates = range(FIRST, END - count, count)
    with LOCK:
        for first in random.sample(candidates, len(candidates)):
            ports = range(first, first + count)
            if reserved.intersection(ports):
                continue

            try:
                fcntl.lockf(LOCK_FILE, fcntl.LOCK_EX | fcntl.LOCK_NB, count, first)
                for port in ports:
                    for kind in socket.SOCK_STREAM, socket.SOCK_DGRAM:
                        with socket.socket(type=kind) as probe:
                            probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            reserved.update(ports)
            return first
    raise AssertionError(f"no {count} consecutive ports are free")
