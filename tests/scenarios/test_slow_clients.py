"""Clients with default settings, at 256 kbit/s and after a pause."""

import signal
import time

import pytest
from confluent_kafka import Consumer, TopicPartition

from harness import wait_until
from harness.network import shell
from harness.scenario import records

both_transports = pytest.mark.parametrize("transport", ["quic", "tcp"])
LOG = {"RUST_LOG": "highwater_client::connection=debug"}
LARGE_RECORD = records(1, 1_040_000)
TIMEOUT = 240


def slow_down(network):
    network.limit(network.client, megabits=0.256)
    shell(network.client, "tc qdisc replace dev eth0 root tbf rate 256kbit burst 16kb latency 200ms")


def downloaded_bytes(network):
    statistics = shell(network.switch, f"tc -s qdisc show dev {network.devices[network.client]}")
    return int(statistics.split("Sent ")[1].split()[0])


def spawn(cluster, transport, line):
    return cluster.spawn(*line.split(), via=f"{cluster.locator()}&transport={transport}", env=LOG)


def finish(client):
    output = client.finish(TIMEOUT)
    assert "connection lost" not in client.err.read_text()
    return output


@both_transports
def test_group_member_downloads_each_record_once(new_cluster, network, transport):
    cluster = new_cluster()
    cluster.cli("topic create orders --partitions 3")
    written = LARGE_RECORD + records(600, 1000)
    cluster.cli("produce orders --key-separator :", written)

    slow_down(network)
    output = finish(spawn(cluster, transport, "consume orders -g readers --from earliest"))
    assert output.count("\n") == 601
    assert downloaded_bytes(network) < 1.5 * len(written)


@both_transports
def test_producer_to_many_partitions_keeps_its_connections(new_cluster, network, transport):
    cluster = new_cluster()
    cluster.cli("topic create orders --partitions 24")

    slow_down(network)
    producer = spawn(cluster, transport, "produce orders --key-separator :")
    producer.feed((LARGE_RECORD + records(1000, 1000)).splitlines())
    finish(producer)

    network.limit(network.client, megabits=1000)
    assert len(cluster.read("orders")) == 1001


@both_transports
def test_worker_keeps_the_lease_of_a_record_that_is_still_arriving(new_cluster, network, transport):
    cluster = new_cluster(1)
    cluster.cli("topic create orders --queue workers")
    cluster.cli("produce orders", LARGE_RECORD + records(20, 10_000))

    slow_down(network)
    output = finish(spawn(cluster, transport, "work orders -g workers --drain -- wc -c"))
    assert output.count("\n") == 21
    assert downloaded_bytes(network) < 2 * len(LARGE_RECORD)


@both_transports
def test_topic_is_backed_up_and_restored(new_cluster, network, transport):
    cluster = new_cluster(1)
    cluster.cli("topic create orders")
    cluster.cli("produce orders", LARGE_RECORD)

    slow_down(network)
    finish(spawn(cluster, transport, "topic backup orders saved"))
    finish(spawn(cluster, transport, "topic restore saved --as copy"))


def test_kafka_consumer_gets_responses_that_arrive_within_its_timeout(new_cluster, network):
    cluster = new_cluster(1)
    cluster.cli("topic create orders --partitions 6")
    cluster.cli("produce orders --key-separator :", records(6000, 1000))

    slow_down(network)
    consumer = Consumer({**cluster.config, "group.id": "readers", "enable.auto.commit": False})
    try:
        consumer.assign([TopicPartition("orders", partition, 0) for partition in range(6)])
        messages = consumer.consume(1200, timeout=120)
        assert sum(not message.error() for message in messages) == 1200
    finally:
        consumer.close()


@both_transports
def test_paused_group_member_is_served_again(new_cluster, transport):
    cluster = new_cluster(1)
    cluster.cli("topic create orders")
    cluster.cli("produce orders", "before\n")
    consumer = spawn(cluster, transport, "consume orders -g readers --from earliest --follow")
    wait_until("the first record", consumer.lines)

    consumer.process.send_signal(signal.SIGSTOP)
    # Longer than the idle timeout and the session.
    time.sleep(25)
    cluster.cli("produce orders", "after\n")
    consumer.process.send_signal(signal.SIGCONT)
    wait_until("the second record", lambda: "after" in consumer.lines())
