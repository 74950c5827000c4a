"""librdkafka, which caches brokers and coordinators, continues when a node is gone for good."""

import struct
import threading
from collections import Counter

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from harness import TIMEOUT, wait_until
from harness.kafka import KafkaNodes

# Enough for some producers to have their transaction coordinator on another node than the group's.
# With the short interval of refreshes, a producer soon sees a new list of brokers, and caches no coordinator for long.
PRODUCERS = {f"copier-{number}": refresh_ms for number, refresh_ms in enumerate([100, 300_000] * 8)}


def kill_and_restart_another(cluster, node):
    other = node % 3 + 1
    cluster.kill(node, other)
    cluster.start(other)


@pytest.mark.parametrize("end", [KafkaNodes.kill, KafkaNodes.stop, kill_and_restart_another])
def test_transactions_with_offsets_continue_without_the_node_of_their_group_coordinator(end):
    with KafkaNodes() as cluster:
        cluster.create("orders")
        group = Consumer(cluster.config | {"group.id": "billing"}).consumer_group_metadata()
        commits, stop = Counter(), threading.Event()

        def transact(name):
            settings = {"transactional.id": name, "topic.metadata.refresh.interval.ms": PRODUCERS[name]}
            producer = Producer({"bootstrap.servers": cluster.servers} | settings)
            producer.init_transactions()
            while not stop.wait(0.05):
                producer.begin_transaction()
                producer.produce("orders", "invoice")
                producer.send_offsets_to_transaction([TopicPartition("orders", 0, 0)], group)
                producer.commit_transaction()
                commits[name] += 1

        def wait_for_commits():
            before = commits.copy()
            wait_until("commits of all", lambda: all(commits[name] > before[name] + 1 for name in PRODUCERS))

        # A call that hangs cannot be interrupted.
        threads = [threading.Thread(target=transact, args=[name], daemon=True) for name in PRODUCERS]
        for thread in threads:
            thread.start()
        try:
            wait_for_commits()
            end(cluster, cluster.coordinator("billing"))
            wait_for_commits()
            wait_until("the node to leave Metadata", lambda: len(cluster.admin.list_topics("orders", 5).brokers) == 2)
            wait_for_commits()
        finally:
            stop.set()
        for thread in threads:
            thread.join(TIMEOUT)
            assert not thread.is_alive()


# After a restart of all nodes, Kafka 4.4 also omits one that is still down.
@pytest.mark.parametrize(
    ("killed", "restarted", "listed"), [([3], [3], 3), ([2, 3], [3], 3), ([1, 2, 3], [1, 3], 2)], ids=str
)
def test_first_metadata_of_a_restarted_node_lists_the_recent_brokers(killed, restarted, listed):
    with KafkaNodes() as cluster:
        cluster.create("orders")

        def count_brokers():
            return int.from_bytes(cluster.request(3, 3, 1, struct.pack(">ih6s", 1, 6, b"orders"))[:4], "big")

        cluster.kill(*killed)
        cluster.start(*restarted, wait=False)
        assert wait_until("a response", count_brokers) == listed


def test_groups_are_listed_just_after_a_node_has_stopped():
    with KafkaNodes() as cluster:
        cluster.stop(3)
        wait_until("the others to notice", lambda: cluster.live_brokers(1) == cluster.live_brokers(2) == 2)

        admin = AdminClient(cluster.config)

        def lists_groups():
            errors = admin.list_consumer_groups(request_timeout=20).result().errors
            assert all(error.code() != error._TIMED_OUT for error in errors), "the client waits for the stopped node"
            return not errors

        wait_until("the groups", lists_groups)
