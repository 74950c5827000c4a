"""The case for CI: tiers a topic to a directory, and restores the cluster from there."""

import pytest

from interop.archive.nodes import FAST_ARCHIVE, MB, Nodes, records_in, tiered


@pytest.mark.short
def test_evict_and_restore() -> None:
    numbers = range(records_in(8))
    with Nodes({"url": "bucket", **FAST_ARCHIVE}) as nodes:
        nodes.run("topic", "create", "orders", *tiered(1))
        nodes.produce("orders", numbers)
        nodes.wait_for_eviction("orders", len(numbers) // 2)

        nodes.assert_holds("orders", numbers)
        assert sum(nodes.archive_metric("downloaded_bytes_total")) > 3 * MB, "the records did not come from the bucket"

        # A recovery point has at most two objects' worth of records that are not archived.
        nodes.wait_for_uploads("orders", 6.5 * MB)
        nodes.restore_after_losing_all_disks()
        nodes.assert_holds("orders", numbers)
