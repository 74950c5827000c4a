"""Nodes with many partitions, what Linux tells about them, and the output of measurements."""

import os
import time
from pathlib import Path

import harness

PARTITIONS_PER_TOPIC = 1_000
SETUP_TIMEOUT_SECONDS = 300


class Cluster(harness.Cluster):
    def create_topics(self, prefix: str, partitions: int) -> dict[str, int]:
        """Spreads partitions over as few topics as possible, and returns the number in each."""
        firsts = range(0, partitions, PARTITIONS_PER_TOPIC)
        topics = {f"{prefix}-{first}": min(PARTITIONS_PER_TOPIC, partitions - first) for first in firsts}
        for topic, count in topics.items():
            self.run("topic", "create", topic, "--partitions", count, timeout=SETUP_TIMEOUT_SECONDS)
        return topics

    def count_leaders(self) -> float:
        return sum(self.metric(node, "partitions_led") for node in self.nodes)

    def wait_for_leaders(self, partitions: int, timeout: float | None = None) -> None:
        timeout = timeout or SETUP_TIMEOUT_SECONDS + partitions / 15
        harness.wait_until("all leaders", lambda: self.is_healthy() and self.count_leaders() >= partitions, timeout)

    def restart(self, partitions: int) -> float:
        """Kills and starts all nodes, and returns the seconds until the cluster is healthy."""
        self.kill()
        started = time.monotonic()
        self.start(wait=False)
        self.wait_for_leaders(partitions)
        return time.monotonic() - started

    def cpu_seconds(self) -> float:
        """Returns the CPU time that the running nodes have used."""
        ticks = 0
        for process in self.processes.values():
            fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(") ")[2].split()
            ticks += int(fields[11]) + int(fields[12])
        return ticks / os.sysconf("SC_CLK_TCK")

    def resident_bytes(self, node: int) -> int:
        return int(Path(f"/proc/{self.processes[node].pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def report(measurement: str, value: float, reference: float, unit: str, note: str = "") -> None:
    """Prints a measured value, the one that it is compared with, and their ratio."""
    left, right = (f"{number:,.{2 if number < 100 else 0}f} {unit:4}" for number in (value, reference))
    print(f"{measurement:66} {left:>12} {right:>12} {value / reference:6.2f}  {note}".rstrip())
