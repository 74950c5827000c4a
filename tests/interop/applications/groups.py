"""Cases of the consumer protocol (KIP-848) and of share groups (KIP-932), for each client library."""
from harness import Program, wait_until
from harness.kafka import PARTITIONS
from interop.applications.brokers import Broker, Feeder, wait_for_progress
from interop.applications.programs import Client
from interop.applications.transactions import assert_copied_once
from interop.kafka.clients import RESTARTS_MAX
from interop.kafka.features import assert_same_records

# Kafka's default.
DELIVERY_COUNT_MAX = 5


def produce_round(broker: Broker, topic: str, label: str) -> list[str]:
    return broker.produce(topic, (f"{label}-{number}" for number in range(3 * PARTITIONS)))


def wait_for_lines(consumer: Program, expected: list[str]) -> None:
    wait_until(f"{expected[-1]} and the records before it", lambda: set(expected) <= set(consumer.lines()))


def hand_over(broker: Broker, client: Client, name: str, first_protocol: str) -> None:
    """A member of the consumer protocol takes partitions from a first member, and then all. No record comes twice."""
    sent = produce_round(broker, broker.create(name), "alone")
    with client.run(broker, "consume", name, name, first_protocol, "") as first:
        wait_for_lines(first, sent)
        wait_until("a commit", lambda: broker.committed(name) == len(sent))
        with client.run(broker, "consume", name, name, "consumer", "") as second:
            wait_until("two members with partitions", lambda: broker.group(name).assignment_sizes == [1, 2])
            assert broker.group(name).protocol == "CONSUMER", "the group uses the classic protocol"
            sent += produce_round(broker, name, "shared")
            wait_until("both members' commits", lambda: broker.committed(name) == len(sent))
            assert second.lines(), "the second member has received nothing"

            first.stop()
            last = produce_round(broker, name, "left")
            wait_for_lines(second, last)
            assert_same_records(first.printed() + second.lines(), sent + last)


def rebalance(broker: Broker, client: Client, name: str) -> None:
    hand_over(broker, client, name, "consumer")


def protocol_change(broker: Broker, client: Client, name: str) -> None:
    hand_over(broker, client, name, "classic")


def static_member(broker: Broker, client: Client, name: str) -> None:
    """A static member keeps its place while it is stopped, and resumes at its offsets."""
    broker.create(name)
    for run in (1, 2):
        sent = produce_round(broker, name, f"run-{run}")
        with client.run(broker, "consume", name, name, "consumer", "one") as consumer:
            wait_for_lines(consumer, sent)
            wait_until("a commit", lambda: broker.committed(name) == run * len(sent))
            assert_same_records(consumer.lines(), sent)
            consumer.stop()
        assert broker.group(name).instance_ids == ["one"], "the stopped member has left"


def pattern(broker: Broker, client: Client, name: str) -> None:
    """A regular expression matches a topic that is created later, and no other topic."""
    produce_round(broker, broker.create(f"{name}-other"), "other")
    sent = produce_round(broker, broker.create(f"{name}-1"), "early")
    with client.run(broker, "consume", f"^{name}-[0-9]$", name, "consumer", "") as consumer:
        wait_for_lines(consumer, sent)
        sent += produce_round(broker, broker.create(f"{name}-2"), "late")
        wait_for_lines(consumer, sent)
        assert_same_records(consumer.lines(), sent)


def configure_share_group(broker: Broker, name: str) -> None:
    # 15 s is the shortest lock that Kafka allows by default.
    broker.configure("group", name, {"share.auto.offset.reset": "earliest", "share.record.lock.duration.ms": "15000"})


def share_verdicts(broker: Broker, client: Client, name: str) -> None:
    """Accepted and rejected records come once, and released ones until the delivery limit. A later member gets none."""
    configure_share_group(broker, broker.create(name, 1))
    broker.produce(name, ["accept", "reject", "retry", "release"])
    releases = [f"release {count + 1}" for count in range(DELIVERY_COUNT_MAX)]
    for expected in ["accept 1", "reject 1", "retry 1", "retry 2", *releases], []:
        with client.run(broker, "share", name, name) as consumer:
            if expected:
                wait_for_lines(consumer, expected)
            broker.produce(name, ["last"])
            wait_for_lines(consumer, ["last 1"])
            consumer.stop()
        assert sorted(consumer.printed()) == sorted([*expected, "last 1"]), consumer.printed()


def share_one_partition(broker: Broker, client: Client, name: str) -> None:
    """Two members share a partition, and each record goes to one of them."""
    configure_share_group(broker, broker.create(name, 1))
    with client.run(broker, "share", name, name) as first, client.run(broker, "share", name, name) as second:
        with Feeder(broker, name) as feeder:
            wait_until("records for both members", lambda: first.lines() and second.lines())
        wait_until("all records", lambda: len(first.lines() + second.lines()) >= len(feeder.sent))
        assert_same_records([line.split()[0] for line in first.lines() + second.lines()], feeder.sent)


def share_takeover(broker: Broker, client: Client, name: str) -> None:
    """The record of a killed member goes to another."""
    configure_share_group(broker, broker.create(name, 1))
    broker.produce(name, ["hang"])
    for count in (1, 2):
        with client.run(broker, "share", name, name) as consumer:
            wait_for_lines(consumer, [f"hang {count}"])


def share_admin(broker: Broker, client: Client, name: str) -> None:
    """The admin client describes an empty share group, and moves it back."""
    configure_share_group(broker, broker.create(name, 1))
    broker.produce(name, "abc")
    with client.run(broker, "share", name, name) as consumer:
        wait_for_lines(consumer, ["c 1"])
        consumer.stop()
    with client.run(broker, "rewind", name, name, "1") as admin:
        assert (state := admin.finish().strip()) == "Empty", state
    with client.run(broker, "share", name, name) as consumer:
        wait_for_lines(consumer, ["c 1"])
        assert consumer.lines() == ["b 1", "c 1"], consumer.lines()


def kills(broker: Broker, client: Client, name: str) -> None:
    """While nodes are killed, a copy is exact, and both new kinds of group receive all of it."""
    target, share_group = broker.create(f"{name}-copy"), f"{name}-share"
    broker.create(name)
    configure_share_group(broker, share_group)
    with (
        client.run(broker, "copy", name, target, name, "classic", restarts_max=RESTARTS_MAX) as copier,
        client.run(broker, "consume", target, target, "consumer", "") as consumer,
        client.run(broker, "share", name, share_group) as worker,
    ):
        def received() -> list[set[str]]:
            copier.lines()
            return [{line.split()[0] for line in program.lines()} for program in (consumer, worker)]

        def progress() -> int:
            return min(map(len, received()))

        with Feeder(broker, name) as feeder:
            wait_for_progress("before the kills", progress)
            broker.kill_each_node(progress)
        assert_copied_once(broker, copier, name, feeder.sent)
        wait_until("all records in both groups", lambda: received() == [set(feeder.sent)] * 2)
    print(f"the copying program was restarted {copier.restarts} times after an error")
