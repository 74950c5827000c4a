"""One of the two clusters, with its load."""
import ctypes
import http.client
import json
import os
import re
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from compare.driver import machine
from compare.driver.brokers.base import TIMEOUT_SECONDS, Setup
from compare.driver.brokers.highwater import Highwater
from compare.driver.commands import Command, Failure
from compare.driver.cost.cases import Load
from compare.driver.cost.figures import Usage
from compare.driver.cost.wal import WalReader
from compare.driver.network import NODES
from harness.programs import Process

# An offset from the cluster's first port.
HTTP = 40
# The first metric that a build exports is used.
COUNTERS = {
    "records": ["produce_records_total"],
    "appends": ["log_entries_total"],
    "messages": ["raft_messages_total"],
    "flushes": ["wal_flushes_total", "wal_flush_seconds_count"],
    "syncs": ["disk_syncs_total"],
}
# Records in flight per partition. Entries stay below 15 KiB, so the recycler copies them, as it does the load's.
FILL_RECORDS = 12
# A load with this many records in flight per partition fills the WAL about as fast by itself.
FAST_LOAD_RECORDS = 8


def parse_counters(metrics: str) -> dict[str, float]:
    """Adds up the samples of a metric with labels."""
    counters = {}
    for name, alternatives in COUNTERS.items():
        samples = (re.findall(rf"^highwater_{it}(?:{{.*}})? (\S+)$", metrics, re.MULTILINE) for it in alternatives)
        if values := next(filter(None, samples), None):
            counters[name] = sum(map(float, values))
    return counters


class Side(Highwater):
    def __init__(self, name: str, setup: Setup, binary: Path, client: Path, env: dict[str, str], load: Load) -> None:
        super().__init__(name, setup, binary)
        self.client, self.workload = client, load
        self.env |= env
        self.node_settings = f", arbiters = {load.arbiters}"
        self.clients: list[Process] = []
        self.fillers: list[Path] = []
        self.wals = [WalReader(self.data / f"node{node + 1}/wal") for node in NODES]

    def more_listeners(self, node: int) -> str:
        return f'{{ kind = "http", bind = "{self.addresses(HTTP)[node]}", anonymous = true }},'

    def spawn_client(self, name: str, command: Command) -> Path:
        return self.spawn_on(self.setup.network.client, name, command, self.env)

    def start_load(self, seconds: int, rate: int, is_spread: bool) -> None:
        load = self.workload
        bench = f"bench produce --partitions {load.partitions} --inflight {load.inflight} --warm 0 --seconds {seconds}{' --spread' * is_spread}"
        command = self.client_command(self.client, bench)
        if load.is_paced:
            command = self.load_command([f"-partitions={load.partitions}", f"-rate={rate}", "-linger=1ms", f"-duration={seconds}s"])
        self.clients = [self.processes[self.spawn_client(f"client{number}", command)] for number in range(load.clients)]

    def topics(self) -> list[str]:
        return re.findall(r'"((?:bench|compare)-[0-9a-f]+)"', json.dumps(json.loads(self.run_client("topic list"))))

    def start_filling(self) -> None:
        """Adds a faster load on the same topics. The entries of another topic would leave the recycler different work."""
        load = self.workload
        self.wait_until("the load's topics", lambda: len(self.topics()) == load.clients)
        self.wait_until("the load's first records", lambda: self.counters()["records"] > 0)
        if load.inflight < FAST_LOAD_RECORDS * load.partitions:
            options = [f"-partitions={load.partitions}", f"-inflight={FILL_RECORDS * load.partitions}", "-linger=1ms"]
            self.fillers = [self.spawn_client(f"fill-{number}", self.load_command([f"-fill={it}", *options])) for number, it in enumerate(self.topics())]

    def stop_filling(self) -> None:
        while self.fillers:
            process = self.processes.pop(self.fillers.pop())
            process.kill()
            process.wait()

    def pin(self, cores: list[int]) -> None:
        for process in self.processes.values():
            for thread in os.listdir(f"/proc/{process.pid}/task"):
                with suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread), cores)

    def least_wal_megabytes(self) -> float:
        for wal in self.wals:
            wal.poll()
        return min(it.written_bytes for it in self.wals) / 1e6

    def scrape(self, node: int) -> str:
        """Moves the calling thread to the client's network namespace for good."""
        if namespace := self.setup.network.client.namespace:
            with namespace.open() as file:
                if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0) != 0:
                    raise Failure(f"failed to enter {namespace}: {os.strerror(ctypes.get_errno())}")
        connection = http.client.HTTPConnection(self.addresses(HTTP)[node], timeout=TIMEOUT_SECONDS)
        try:
            connection.request("GET", "/metrics")
            response = connection.getresponse()
            if response.status != 200:
                raise Failure(f"node {node + 1} of {self.name} responded to /metrics with status {response.status}")
            return response.read().decode()
        finally:
            connection.close()

    def counters(self) -> dict[str, float]:
        totals: Counter[str] = Counter()
        with ThreadPoolExecutor(len(NODES)) as pool:
            for metrics in pool.map(self.scrape, NODES):
                totals.update(parse_counters(metrics))
        return dict(totals)

    def usage(self) -> Usage:
        pids = [self.processes[self.home / f"node{node}.log"].pid for node in NODES]
        wal = self.wals[0]
        with ThreadPoolExecutor(1) as pool:
            # A busy node responds late, which must not move the end of its window.
            counters = pool.submit(self.counters)
            wal.poll()
            now, node_cpu = time.monotonic(), sum(map(machine.cpu_seconds, pids))
            client_cpu = sum(machine.cpu_seconds(it.pid) for it in self.clients)
            threads = {(node + 1, *thread): seconds for node in NODES for thread, seconds in machine.thread_cpu_seconds(pids[node]).items()}
        return Usage(now, node_cpu, client_cpu, wal.entries, wal.written_bytes, counters.result(), threads, max(map(machine.resident_megabytes, pids)))
