"""A steady load of numbered records."""

import threading

from harness.cluster import Cluster
from harness.programs import Program
from harness.waiting import TIMEOUT, eventually

# Enough to reach every partition of a small topic.
KEYS = 30
# The producer stays this close to the slowest reader, so that a busy machine builds no backlog.
LEAD_MAX = 2 * KEYS


class Flow:
    """Produces 0, 1, 2 and so on until the cluster closes. `readers` print them; the first one follows the topic."""

    def __init__(self, cluster: Cluster, topic: str, per_second: float = 20) -> None:
        self.sent, self.stopped = 0, threading.Event()
        self.producer = cluster.spawn("produce", topic, "--key-separator", ":")
        self.readers = [cluster.spawn("consume", topic, "--from", "earliest", "--follow")]
        self.thread = threading.Thread(target=self.feed, args=[1 / per_second], daemon=True)
        self.thread.start()
        cluster.clients.callback(self.stop)

    def feed(self, interval: float) -> None:
        while not self.stopped.wait(interval) and self.producer.process.poll() is None:
            if all(self.sent < len(reader.printed()) + LEAD_MAX for reader in self.readers):
                self.producer.feed([f"{self.sent % KEYS}:{self.sent}"])
                self.sent += 1

    def stop(self) -> None:
        self.stopped.set()
        self.thread.join(TIMEOUT)

    def advances(self, timeout: float = TIMEOUT) -> bool:
        """Whether every reader receives all records so far and, until `stop`, a further one of each key."""
        wanted = set(range(self.sent + (0 if self.stopped.is_set() else KEYS)))

        def has_arrived() -> bool:
            self.producer.check(None, 0)
            return all(wanted <= set(numbers(reader)) for reader in self.readers)

        return eventually(has_arrived, timeout)


def numbers(reader: Program) -> list[int]:
    return list(map(int, reader.lines()))
