"""The case for CI: tiers a topic to a directory, and restores the cluster from there."""

import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from nodes import FAST_INTERVALS, Nodes, records_in, tiered


@contextmanager
def timed(name: str) -> Iterator[None]:
    started = time.monotonic()
    yield
    print(f"ok      {name} ({time.monotonic() - started:.0f} s)", flush=True)


def evict_and_restore(nodes: Nodes) -> None:
    numbers = range(records_in(8))
    with timed("tier a topic"):
        nodes.start()
        nodes.run("topic", "create", "orders", *tiered(1))
        nodes.produce("orders", numbers)
        nodes.wait_for_eviction("orders", len(numbers) // 2)
    with timed("read it from the start"):
        nodes.assert_holds("orders", numbers)
        assert sum(nodes.metric("downloaded_bytes_total")) > 3_000_000, "the records did not come from the bucket"
    with timed("restore it without the disks"):
        nodes.restore_after_losing_all_disks()
        nodes.assert_holds("orders", numbers)


def main() -> None:
    # Unlike the default action, an exception stops the nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    archive = {"url": "bucket", "object_bytes": 1 << 20, **FAST_INTERVALS}
    with tempfile.TemporaryDirectory() as work, Nodes(Path(sys.argv[1]).resolve(), Path(work), archive) as nodes:
        try:
            evict_and_restore(nodes)
        except Exception:
            for log in sorted(nodes.directory.glob("*.log")):
                print(log.name, *log.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
            raise


if __name__ == "__main__":
    main()
