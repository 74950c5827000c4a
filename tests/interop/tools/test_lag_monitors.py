"""Burrow, kminion in both scrape modes and kafka_exporter must report the same lag as the broker."""

import json
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

from confluent_kafka import Consumer, Producer, TopicPartition

from harness import TIMEOUT, Program, wait_until
from harness.groups import delete_group
from interop.applications.brokers import Broker
from interop.tools.programs import go_program
from interop.tools.targets import NATIVE, Lag, Target, commit

MONITORS = ("burrow", "kminion_admin_api", "kminion_offsets_topic", "kafka_exporter")
TOPIC = "lag"
# Groups without members, with a member of each protocol, and with offsets from transactions.
IDLE, CLASSIC, MODERN, TRANSACTIONAL = "lag", "lag-classic", "lag-modern", "lag-transactional"


class Monitors:
    """The monitors that run. Each appends its reports to a file."""

    def __init__(self, target: Target, stack: ExitStack) -> None:
        self.target, self.stack = target, stack
        self.binary = go_program()
        self.programs: dict[str, Program] = {}

    def start(self, suffix: str = "") -> None:
        for monitor in MONITORS:
            command = [self.binary, monitor, self.target.broker.servers]
            self.programs[monitor + suffix] = self.stack.enter_context(Program(command))

    def signal(self, number: signal.Signals) -> None:
        for program in self.programs.values():
            program.process.send_signal(number)

    def reports(self, name: str) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.programs[name].printed()]

    def require(self, when: str, expected: dict[str, Lag | None]) -> None:
        """Waits until each monitor has made a new report with this lag. `None` stands for a group that is absent."""
        earlier = {name: len(self.reports(name)) for name in self.programs}
        wrong: dict[str, object] = {}

        def agree() -> bool:
            wrong.clear()
            for name, count in earlier.items():
                if not (reports := self.reports(name)[count:]):
                    wrong[name] = self.programs[name].err.read_text()[-300:]
                elif (found := {group: reports[-1]["lag"].get(group) for group in expected}) != expected:
                    wrong[name] = {group: lag for group, lag in found.items() if lag != expected[group]}
            return not wrong

        try:
            wait_until("the monitors", agree)
        except AssertionError:
            raise AssertionError(f"{when}: expected {expected}, found {wrong}") from None


@contextmanager
def member(broker: Broker, group: str, protocol: str) -> Iterator[Consumer]:
    """A member that stays in its group without polling, and commits only when it is told to."""
    config = {"group.id": group, "client.id": group, "group.protocol": protocol, "enable.auto.commit": False}
    with closing(Consumer(broker.config | config | {"max.poll.interval.ms": 3_600_000})) as consumer:
        consumer.subscribe([TOPIC])
        commit_as_member(consumer, 0)
        yield consumer


def commit_as_member(consumer: Consumer, first: int) -> None:
    def has_committed() -> object:
        # A poll completes any rebalance.
        consumer.poll(0.1)
        return len(consumer.assignment()) == 3 and consumer.commit(offsets=offsets_from(first), asynchronous=False)

    wait_until("a member's commit", has_committed)


def offsets_from(first: int) -> list[TopicPartition]:
    return [TopicPartition(TOPIC, index, first + index) for index in range(3)]


def commit_in_transaction(broker: Broker, first: int) -> None:
    producer = Producer(broker.config | {"transactional.id": TRANSACTIONAL})
    with closing(Consumer(broker.config | {"group.id": TRANSACTIONAL})) as consumer:
        producer.init_transactions(TIMEOUT)
        producer.begin_transaction()
        producer.send_offsets_to_transaction(offsets_from(first), consumer.consumer_group_metadata(), TIMEOUT)
        producer.commit_transaction(TIMEOUT)
        # On Kafka, kminion does not start while a partition ends with a transaction's marker, so repeat an offset.
        assert consumer.committed(offsets_from(first), TIMEOUT)[0].offset == first
        wait_until("a commit", lambda: consumer.commit(offsets=offsets_from(first)[:1], asynchronous=False))


def test_lag_monitors(target: Target) -> None:
    broker = target.broker
    target.fill(TOPIC)
    groups = [IDLE, CLASSIC, MODERN, TRANSACTIONAL, *([] if target.is_kafka else [NATIVE])]
    with ExitStack() as stack:
        members = [stack.enter_context(member(broker, *it)) for it in ((CLASSIC, "classic"), (MODERN, "consumer"))]
        monitors = Monitors(target, stack)

        def commit_all(first: int) -> None:
            commit(broker, IDLE, TOPIC, first)
            for consumer in members:
                commit_as_member(consumer, first)
            commit_in_transaction(broker, first + 1)

        def compare(when: str, idle_lag: int) -> None:
            expected: dict[str, Lag | None] = {group: target.lag(group, TOPIC) for group in groups}
            assert expected[IDLE] == {f"{TOPIC}/{index}": idle_lag for index in range(3)}, expected
            monitors.require(when, expected)

        commit_all(2)
        monitors.start()
        compare("for commits before the start", 8)
        owners = {f"{TOPIC}/{index}": CLASSIC for index in range(3)}
        wait_until("Burrow's owners", lambda: monitors.reports("burrow")[-1].get("owners", {}).get(CLASSIC) == owners)

        broker.produce(TOPIC, map(str, range(30)))
        commit_all(9)
        compare("after more records and commits", 11)

        target.move_coordinator(CLASSIC)
        compare("after the coordinator has moved", 11)
        commit_all(5)
        compare("after a rewind at the new coordinator", 15)
        monitors.start("-late")
        compare("for monitors that start after the move", 15)

        delete_group(broker.config, IDLE)
        monitors.require("after the group was deleted", {IDLE: None})

        monitors.signal(signal.SIGSTOP)
        target.move_coordinator(TRANSACTIONAL)
        wait_until("the deletion", lambda: delete_group(broker.config, TRANSACTIONAL))
        monitors.signal(signal.SIGCONT)
        monitors.require("after a deletion at a new coordinator, while they were paused", {TRANSACTIONAL: None})
