from harness.scenario import TIERED, records
from harness.waiting import eventually, wait_until


def test_evicted_records_are_read_only_while_the_bucket_is_available(new_cluster, bucket):
    cluster = new_cluster(1, bucket=bucket)
    cluster.cli(f"topic create orders {TIERED}")
    cluster.cli("produce orders", records(5000, 1000))
    cluster.wait_until_evicted("orders", 5000)

    topics = bucket / cluster.wait_until_restorable() / "topics"
    hidden = topics.rename(cluster.directory / "hidden")
    with cluster.spawn("consume", "orders", "--from", "earliest") as consumer:
        assert not eventually(consumer.printed, timeout=3)

    hidden.rename(topics)
    assert cluster.cli("consume orders --from earliest") == records(5000, 1000)


def test_restore_keeps_records_that_the_original_kept_for_ever(new_cluster, bucket):
    original = new_cluster(1, "retention.ms = -1", bucket=bucket)
    original.cli(f"topic create orders {TIERED}")
    original.cli("produce orders", records(5000, 1000))
    original.wait_until_evicted("orders", 5000)
    source = original.wait_until_restorable()
    original.stop()

    restored = new_cluster(1, "retention.ms = 5000", bucket=bucket)
    assert " 5000 " in restored.cli(f"archive restore {source}")
    wait_until("the original to count as stopped", lambda: restored.succeeds(f"archive take-over {source}"))
    assert not eventually(lambda: len(restored.read("orders")) < 5000, timeout=30), "records were deleted"
