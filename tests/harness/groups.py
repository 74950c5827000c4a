"""Inspects and changes Kafka consumer groups with librdkafka's admin client, which runs in a child process.

That client crashes when a request to a coordinator times out or reaches a former coordinator (librdkafka's issues
4605 and 5040). In the process of pytest, this would end all tests without a report.
"""

import pickle
import sys
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE
from typing import Any

from confluent_kafka import ConsumerGroupTopicPartitions, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient

from harness.programs import Process
from harness.waiting import wait_until

POLL_TIMEOUT_SECONDS = 5
ATTEMPTS = 3

type Config = Mapping[str, Any]


@dataclass
class Group:
    state: str
    protocol: str
    instance_ids: list[str | None]
    # The number of partitions of each member, in ascending order. Empty unless the group is stable.
    assignment_sizes: list[int]


def describe(config: Config, group: str) -> Group:
    return wait_until(f"consumer group {group}", lambda: CHILD.call(config, _describe, group))


def committed(config: Config, group: str, topic: str | None = None) -> int:
    """Returns the sum of a group's committed offsets, of all topics by default."""
    return CHILD.call(config, _committed, group, topic)


def commit(config: Config, group: str, topic: str, partition: int, offset: int) -> None:
    CHILD.call(config, _commit, group, topic, partition, offset)


def delete_group(config: Config, group: str) -> bool:
    """Returns true, so that `wait_until` can retry it."""
    CHILD.call(config, _delete, group)
    return True


def _describe(admin: AdminClient, group: str) -> Group:
    found = _result(admin.describe_consumer_groups([group], request_timeout=POLL_TIMEOUT_SECONDS))
    sizes = sorted(len(it.assignment.topic_partitions) for it in found.members if found.state.name == "STABLE")
    return Group(found.state.name, found.type.name, [it.group_instance_id for it in found.members], sizes)


def _committed(admin: AdminClient, group: str, topic: str | None) -> int:
    request = [ConsumerGroupTopicPartitions(group)]
    found = _result(admin.list_consumer_group_offsets(request, request_timeout=POLL_TIMEOUT_SECONDS))
    return sum(it.offset for it in found.topic_partitions if topic in (None, it.topic))


def _commit(admin: AdminClient, group: str, topic: str, partition: int, offset: int) -> None:
    request = [ConsumerGroupTopicPartitions(group, [TopicPartition(topic, partition, offset)])]
    _result(admin.alter_consumer_group_offsets(request))


def _delete(admin: AdminClient, group: str) -> None:
    _result(admin.delete_consumer_groups([group]))


def _result(futures: Mapping[str, Future[Any]]) -> Any:
    (future,) = futures.values()
    return future.result()


class Child:
    """Starts at the first call, and again after a crash."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.process: Process | None = None

    def call[T](self, config: Config, function: Callable[..., T], *args: object) -> T:
        """Runs `function(admin, *args)` with a new client."""
        request = pickle.dumps((dict(config), function, args))
        with self.lock:
            for _ in range(ATTEMPTS):
                command = [sys.executable, "-c", "from harness.groups import serve; serve()"]
                self.process = self.process or Process(command, cwd=Path(__file__).parents[1], stdin=PIPE, stdout=PIPE)
                try:
                    outcome: T | KafkaException = self._exchange(self.process, request)
                except EOFError, BrokenPipeError:
                    self.process.kill()
                    status, self.process = self.process.wait(), None
                    continue
                if isinstance(outcome, KafkaException):
                    raise outcome
                return outcome
        raise KafkaException(f"the admin client crashed {ATTEMPTS} times, last with status {status}")

    @staticmethod
    def _exchange(process: Process, request: bytes) -> Any:
        assert process.stdin and process.stdout
        process.stdin.write(request)
        process.stdin.flush()
        return pickle.load(process.stdout)


CHILD = Child()


def serve() -> None:
    """The main loop of the child, which ends with its parent."""
    while True:
        try:
            config, function, args = pickle.load(sys.stdin.buffer)
        except EOFError:
            return
        try:
            outcome = function(AdminClient(config), *args)
        except KafkaException as error:
            # The error code in the original cannot be pickled.
            outcome = KafkaException(str(error))
        pickle.dump(outcome, sys.stdout.buffer)
        sys.stdout.flush()
