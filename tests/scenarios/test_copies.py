"""What copies keep between clusters with different configs; see docs/reference/copies.md."""

import pytest

from harness.scenario import records
from harness.waiting import wait_until


def by_backup(source, target):
    source.run("topic", "backup", "orders", source.directory / "backup")
    target.run("topic", "restore", source.directory / "backup")


def by_mirror(source, target):
    target.cli(f"mirror create dr --topics orders --from {source.url} --reverse {target.url}")
    target.wait_until_holds("orders", len(source.read("orders")))
    target.cli("mirror switchover dr")


def by_export(source, target):
    file = source.directory / "topics.toml"
    file.write_text(source.cli("cluster export"))
    target.run("cluster", "apply", file)


@pytest.mark.parametrize("copy", [by_backup, by_mirror, by_export])
def test_copy_keeps_the_retention_that_its_topic_inherited(new_cluster, copy):
    source, target = new_cluster(1, "retention.ms = -1"), new_cluster(1, "retention.ms = 1000")
    source.cli("topic create orders")
    source.cli("produce orders", records(10))
    copy(source, target)

    target.cli("topic create other")
    for topic in "orders", "other":
        target.cli(f"produce {topic}", records(10))
    wait_until("retention", lambda: not target.read("other"))
    assert len(target.read("orders")) == (10 if copy is by_export else 20)


@pytest.mark.parametrize("copy", [by_backup, by_mirror, by_export])
def test_native_queue_that_is_called_jms_stays_native(new_cluster, copy):
    source, target = new_cluster(1), new_cluster(1)
    source.cli("topic create orders --queue jms")
    source.cli("produce orders", "first\n")
    copy(source, target)

    # A JMS queue ignores both headers in the records of native producers.
    for cluster in [target] if copy is by_mirror else [source, target]:
        cluster.cli("produce orders --header target-queue=other", "foreign\n")
        cluster.cli("produce orders --header expires-at-ms=1", "expired\n")
        cluster.cli("produce orders", "last\n")
        done = cluster.run("work", "orders", "-g", "jms", "--drain", "--", "cat")
        assert "last" in done and "foreign" not in done and "expired" not in done
