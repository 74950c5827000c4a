"""Measures the console on three nodes with enforced ACLs, first with a tenth of the topics and then with all of them:
the time of each page, and what ten open consoles cost in CPU time and in producers' throughput."""

import html
import os
import random
import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from statistics import fmean, median, stdev

import pytest

from console.cluster import Api, Cluster, Response, connect, log_in
from harness import wait_until

TOPICS = 2_000
# The rounds with and without consoles, and the length of each half of one.
ROUNDS, SECONDS = 20, 3
PAGE_RATIO_MAX = 10
THROUGHPUT_LOSS_MAX = 0.03
# A page lists 50 items. The rest allows for headers and for a second, short table.
ROWS_MAX = 60
PAGE_LOADS = 21

TOPIC, GROUP, QUEUE = "/topics/topic-0000", "/groups/group-0000", "/queues/topic-0000/worker"
PAGES = ["/", "/topology", "/topics", "/topics?search=topic-01", "/topics?sort=size", "/topics?sort=traffic"]
PAGES += [TOPIC, f"{TOPIC}/settings", f"{TOPIC}/messages", "/groups"]
PAGES += [GROUP, "/queues", QUEUE, f"{QUEUE}/dead-letters", "/clients", "/quotas", "/users", "/acls"]
TEAM_OVERVIEW = "/ (a team's user)"
# What the ten consoles show. `{topic}` is the topic that the producers write to.
OPEN_PAGES = ["/", "/", "/", "/topology", "/topology", "/topics", "/groups", "/queues", "/topics/{topic}", "/topics/{topic}/messages"]


def load_page(connection: HTTPConnection, path: str, headers: dict[str, str]) -> str:
    connection.request("GET", path, None, headers)
    response = Response(connection.getresponse())
    if response.status != 200:
        raise RuntimeError(f"GET {path}: status {response.status}")
    return response.text


class Consoles:
    """Ten users' open pages, spread over the nodes. They poll as the pages' script does, while `are_open` is set."""

    def __init__(self, cluster: Cluster, topic: str) -> None:
        self.cluster, self.topic = cluster, topic
        self.are_open = False
        self.stopped = threading.Event()
        self.pool = ThreadPoolExecutor(len(OPEN_PAGES))
        self.loaded = threading.Barrier(len(OPEN_PAGES) + 1, timeout=60)
        self.polls = [self.pool.submit(self.poll, number) for number in range(len(OPEN_PAGES))]
        self.loaded.wait()

    def poll(self, number: int) -> None:
        url = self.cluster.node_urls[number % 3]
        session = log_in(url, f"viewer-{number}")
        with closing(connect(url)) as connection:
            page = load_page(connection, OPEN_PAGES[number].format(topic=self.topic), session)
            self.loaded.wait()
            self.stopped.wait(random.uniform(0, 3))
            while True:
                [(interval_ms, path)] = re.findall(r'<main [^>]*data-interval="(\d+)" data-poll="([^"]*)"', page)
                if self.stopped.wait(int(interval_ms) / 1000):
                    return
                if self.are_open:
                    page = load_page(connection, html.unescape(path), session | {"X-Live": "1"})

    def alternate(self, counter: Callable[[], float], rounds: int, seconds: float) -> list[tuple[float, float]]:
        """Returns the rate of `counter` with closed and with open consoles, for each round. Their order alternates."""
        results = []
        for number in range(rounds):
            rates = {}
            for self.are_open in (False, True) if number % 2 else (True, False):
                before, started = counter(), time.monotonic()
                time.sleep(seconds)
                rates[self.are_open] = (counter() - before) / (time.monotonic() - started)
            results.append((rates[False], rates[True]))
        return results

    def close(self) -> None:
        self.stopped.set()
        self.pool.shutdown()
        for poll in self.polls:
            poll.result()


class Benchmark:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        token = cluster.create_token(Cluster.ADMIN)
        self.api = Api(cluster.node_urls[0], None, token)
        self.topics = 0

        for number in range(len(OPEN_PAGES)):
            cluster.add_user(f"viewer-{number}")
            cluster.run("acl", "add", f"viewer-{number}", "--role", "admin")
        cluster.add_user("team")
        cluster.run("acl", "add", "team", "--role", "admin", "--prefix", "topic-")

    def grow(self, topics: int) -> str:
        """Adds topics with five partition replicas on average. Every tenth has records, a queue and a consumer group."""

        def create(api: Api, number: int) -> None:
            topic = {"name": f"topic-{number:04}", "partitions": 1 if number % 3 == 2 else 2}
            wait_until("a topic exists", lambda: api.request("POST", "/topics", topic).status in (200, 409))

        def fill(api: Api, number: int) -> None:
            name = f"topic-{number:04}"
            wait_until("a queue exists", lambda: api.request("PUT", f"/queues/{name}/worker").status == 200)
            api.call("POST", f"/topics/{name}/records", {"records": [{"value": "x" * 100}] * 50})
            consume = ("consume", name, "-g", f"group-{number:04}", "--count", "1")
            wait_until("a group has committed", lambda: self.cluster.attempt(*consume).returncode == 0)

        # A client refreshes every topic that it has used after each change, so each batch has its own.
        for first in range(self.topics, topics, 100):
            token = self.cluster.create_token(Cluster.ADMIN)
            self.cluster.synchronize()
            api = Api(self.cluster.node_urls[0], None, token)
            numbers = range(first, min(first + 100, topics))
            with ThreadPoolExecutor(10) as pool:
                list(pool.map(partial(create, api), numbers))
                list(pool.map(partial(fill, api), [number for number in numbers if number % 10 == 0]))

        self.topics = topics
        wait_until("the cluster is healthy", lambda: self.api.call("GET", "/cluster")["health"] == "healthy")
        view = self.api.call("GET", "/cluster")
        return f"{view['topics']:,} topics, {sum(node['replicas'] for node in view['nodes']):,} replicas"

    def time_pages(self) -> dict[str, tuple[float, int]]:
        """Returns the median milliseconds and the table rows of each page. No load reuses an earlier one's data."""
        url = self.cluster.node_urls[0]
        session = log_in(url, Cluster.ADMIN)
        times: dict[str, list[float]] = {path: [] for path in PAGES}
        rows = {}
        with closing(connect(url)) as connection:
            for path in PAGES * PAGE_LOADS:
                started = time.perf_counter()
                page = load_page(connection, path, session)
                times[path].append(1000 * (time.perf_counter() - started))
                rows[path] = len(re.findall(r"<tr\b", page))
            session = log_in(url, "team")
            for _ in range(PAGE_LOADS):
                started = time.perf_counter()
                rows[TEAM_OVERVIEW] = len(re.findall(r"<tr\b", load_page(connection, "/", session)))
                times.setdefault(TEAM_OVERVIEW, []).append(1000 * (time.perf_counter() - started))
        return {path: (median(times[path]), rows[path]) for path in times}

    def cpu_ms(self, thread_name: str = "") -> float:
        """Returns the CPU time of the nodes' threads whose names start with `thread_name`."""
        total = 0
        for node in (1, 2, 3):
            for thread in Path(f"/proc/{self.cluster.pid(node)}/task").iterdir():
                with suppress(FileNotFoundError, ProcessLookupError):
                    if (thread / "comm").read_text().startswith(thread_name):
                        total += int((thread / "schedstat").read_text().split()[0])
        return total / 1e6

    @contextmanager
    def producers(self) -> Iterator[str]:
        """Runs `highwater bench produce`, and yields its topic."""
        with self.cluster.spawn("bench", "produce", "--partitions", 3, "--seconds", 3600, "--inflight", 64, "--size", 100):
            [topic] = wait_until("the load starts", lambda: self.api.call("GET", "/topics", {"search": "bench"})["items"])
            wait_until("records arrive", lambda: self.api.call("GET", f"/topics/{topic['name']}")["records"])
            yield topic["name"]
        self.api.call("DELETE", f"/topics/{topic['name']}", {"confirm": topic["name"], "purge": True})

    def count_records(self, topic: str) -> float:
        return float(sum(it["end_offset"] for it in self.api.call("GET", f"/topics/{topic}")["partitions"]["items"]))

    def print_cost_of_consoles(self) -> None:
        rounds, seconds, cores = ROUNDS, SECONDS, len(os.sched_getaffinity(0))
        with closing(Consoles(self.cluster, "topic-0000")) as consoles:
            results = consoles.alternate(self.cpu_ms, max(2, rounds // 4), 2 * seconds)
        closed, opened = (fmean(side) for side in zip(*results))
        print(f"  CPU time of idle nodes: {closed:.1f} ms/s without consoles, {opened:.1f} with ten", end="; ")
        print(f"they cost {opened - closed:.1f} ms/s, {(opened - closed) / 1000 / cores:.1%} of {cores} cores")

        with self.producers() as topic, closing(Consoles(self.cluster, topic)) as consoles:
            before = self.cpu_ms("hw-console")
            results = consoles.alternate(lambda: self.count_records(topic), rounds, seconds)
            console_ms = (self.cpu_ms("hw-console") - before) / (rounds * seconds)
        closed, opened = (fmean(side) for side in zip(*results))
        loss = 1 - opened / closed
        margin = 2 * stdev(without - with_ten for without, with_ten in results) / rounds**0.5 / closed
        verdict = "met" if loss + margin < THROUGHPUT_LOSS_MAX else "MISSED" if loss - margin > THROUGHPUT_LOSS_MAX else "inconclusive"
        print(f"  Records per second: {closed:,.0f} without consoles, {opened:,.0f} with ten, whose threads took {console_ms:.1f} ms/s")
        print(f"  Loss: {loss:.1%} ± {margin:.1%} (two standard errors); target below {THROUGHPUT_LOSS_MAX:.0%}: {verdict}")


@pytest.mark.bench
def test_pages_and_open_consoles_with_many_topics() -> None:
    sizes, pages = [], []
    with Cluster(secured=True) as cluster:
        benchmark = Benchmark(cluster)
        for topics in (TOPICS // 10, TOPICS):
            sizes.append(benchmark.grow(topics))
            print(sizes[-1], flush=True)
            pages.append(benchmark.time_pages())
            benchmark.print_cost_of_consoles()

    print(f"\n{'Page':<42}{sizes[0]:>30}{sizes[1]:>32}  ratio  rows  at most {PAGE_RATIO_MAX} times, and paged")
    for path in pages[0]:
        (small, _), (large, rows) = pages[0][path], pages[1][path]
        verdict = "met" if large <= PAGE_RATIO_MAX * small and rows <= ROWS_MAX else "MISSED"
        print(f"{path:<42}{small:>27.1f} ms{large:>29.1f} ms{large / small:>7.1f}{rows:>6}  {verdict}")
    assert max(rows for _, rows in pages[1].values()) <= ROWS_MAX, "a page is not paged"
