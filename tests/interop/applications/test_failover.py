"""Transactions of librdkafka, which caches a group's coordinator, continue when that node fails for good."""

import threading
from collections import Counter

from confluent_kafka import Consumer, Producer, TopicPartition

from harness import TIMEOUT, wait_until
from harness.kafka import KafkaNodes

# Enough for some producers to have their transaction coordinator on another node than the group's.
PRODUCERS = [f"copier-{number}" for number in range(6)]


def test_transactions_with_offsets_continue_without_the_node_of_their_group_coordinator():
    with KafkaNodes() as cluster:
        cluster.create("orders")
        group = Consumer(cluster.config | {"group.id": "billing"}).consumer_group_metadata()
        commits, stop = Counter(), threading.Event()

        def transact(name):
            settings = {"transactional.id": name, "topic.metadata.refresh.interval.ms": 100}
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
            wait_until("commits of all producers", lambda: all(commits[it] > before[it] + 1 for it in PRODUCERS))

        # A call that hangs cannot be interrupted.
        threads = [threading.Thread(target=transact, args=[name], daemon=True) for name in PRODUCERS]
        for thread in threads:
            thread.start()
        try:
            wait_for_commits()
            cluster.kill(cluster.coordinator("billing"))
            wait_for_commits()
        finally:
            stop.set()
        for thread in threads:
            thread.join(TIMEOUT)
