"""Measures a mirror between two Highwater clusters of one node each, over a link in network namespaces."""

import os
import time
from typing import Any

import pytest

from compare.driver.network import measure_stream, namespaces
from compare.driver.plan import Link
from harness import ROOT, Cluster
from harness.tools import build_go
from interop.mirror.mirrors import wait_for_backlog

LINK = Link(delay_ms=20, megabits=200)


class Distant(Cluster):
    """A node that only the commands on its own host reach."""

    def command(self, *args: object, **how: Any) -> list[str]:
        return [*self.hosts[1].prefix, *super().command(*args, **how)]

    def is_ready(self, node: int) -> bool:
        self.check_running()
        return self.attempt("cluster", "status").returncode == 0


@pytest.mark.bench
def test_distant_cluster(backlog_megabytes: int) -> None:
    load, megabytes = build_go(ROOT / "tests/compare/load"), backlog_megabytes // 5
    with namespaces(LINK, load) as network:
        a, b, _ = network.hosts
        with (
            Distant(1, name="a", new_host=lambda: a) as source,
            Distant(1, {"node": {"secrets_dir": source.ca.parent}}, name="b", new_host=lambda: b) as mirror,
        ):
            source.run("topic", "create", "distant", "--partitions", 12)
            lines = b"".join(os.urandom(5_000).hex().encode() + b"\n" for _ in range(megabytes * 100))
            source.run("produce", "distant", "--compression", "none", stdin=lines, timeout=600)
            carried = measure_stream(a, b, load, 2, 5)["mb_per_s"]

            url, started = f"highwater://{source.address(1)}?ca=ca.pem", time.monotonic()
            mirror.run("mirror", "create", "dr", "--from", url, "--topics", "distant")
            wait_for_backlog(lambda: mirror.json("mirror", "status")[0])
            rate = megabytes / (time.monotonic() - started)
    print(f"{megabytes} MB over 20 ms: {rate:.1f} MB/s, {rate / carried:.0%} of one TCP stream ({carried:.1f} MB/s)")
