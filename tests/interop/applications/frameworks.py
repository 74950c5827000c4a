"""Cases of Kafka Streams, Kafka Connect and Spring."""
import http.client
import json
import shutil
from collections import Counter, defaultdict
from contextlib import closing
from pathlib import Path

from harness import TIMEOUT, Program, free_ports, wait_until
from harness.kafka import PARTITIONS
from interop.applications.brokers import Broker, Feeder, wait_for_progress
from interop.applications.programs import Client
from interop.kafka.features import assert_same_records

# A line with enough words to reach every partition of the store.
LAST_LINE = " ".join(f"end-{number}" for number in range(20))
CONNECT_TOPICS = ["config", "offset", "status"]


def sentence(number: int) -> str:
    return f"the word-{number % 7} word-{number % 11}"


def start_word_count(broker: Broker, client: Client, name: str, guarantee: str, instance: int) -> Program:
    return client.start(broker.servers, name, guarantee, state_directory(client, name, instance))


def state_directory(client: Client, name: str, instance: int) -> Path:
    return client.logs / f"{name}-state-{instance}"


def count_updates(broker: Broker, name: str, *instances: Program) -> int:
    for instance in instances:
        instance.check(None)
    return len(broker.read(f"{name}-counts"))


def assert_exact_counts(broker: Broker, name: str, sent: list[str], *instances: Program) -> None:
    """Each word has had every count up to its true one, once and in order. Adds the lines that it produces to `sent`."""
    # Whatever was counted twice comes before these lines.
    sent += broker.produce(name, [LAST_LINE] * PARTITIONS)
    expected = Counter(word for line in sent for word in line.split())
    counts: dict[str, list[int]] = defaultdict(list)

    def has_counted_last_lines() -> bool:
        for instance in instances:
            instance.check(None)
        counts.clear()
        for message in broker.read(f"{name}-counts"):
            counts[message.key().decode()].append(int(message.value()))
        return all(len(counts[word]) >= expected[word] for word in LAST_LINE.split())

    wait_until("the counts of the last lines", has_counted_last_lines)
    for word, count in expected.items():
        assert counts[word] == list(range(1, count + 1)), f"{word} occurs {count} times, but its counts are {counts[word]}"


def has_gaps(broker: Broker, topic: str) -> bool:
    messages = broker.read(topic)
    ends = {message.partition(): message.offset() + 1 for message in messages}
    return len(messages) < sum(ends.values())


def restore(broker: Broker, client: Client, name: str) -> None:
    """An instance that has lost its state restores it from a changelog that has been compacted."""
    changelog = f"{name}-store-changelog"
    broker.create(name)
    broker.create(f"{name}-counts")
    with start_word_count(broker, client, name, "at_least_once", 1) as instance:
        # Kafka compacts a segment only after a later record has closed it.
        with Feeder(broker, name, sentence) as feeder:
            wait_for_progress("at the start", lambda: count_updates(broker, name, instance))
            assert broker.configs("topic", changelog)["cleanup.policy"] == "compact"
            broker.configure("topic", changelog, {"segment.ms": "1000", "max.compaction.lag.ms": "1000"})
            wait_until("compaction", lambda: has_gaps(broker, changelog))
        assert_exact_counts(broker, name, feeder.sent, instance)
        instance.stop()

    shutil.rmtree(state_directory(client, name, 1))
    with start_word_count(broker, client, name, "at_least_once", 1) as instance:
        assert_exact_counts(broker, name, feeder.sent + broker.produce(name, map(sentence, range(30))), instance)
        assert any(line.startswith("restored") and line != "restored 0" for line in instance.lines()), "nothing was restored"


def exactly_once(broker: Broker, client: Client, name: str) -> None:
    """The counts are exact although the only instance is killed."""
    broker.create(name)
    broker.create(f"{name}-counts")
    with start_word_count(broker, client, name, "exactly_once_v2", 1) as instance:
        with Feeder(broker, name, sentence) as feeder:
            wait_for_progress("before the kill", lambda: count_updates(broker, name, instance))
            instance.kill()
        instance.start()
        assert_exact_counts(broker, name, feeder.sent, instance)


def exactly_once_kills(broker: Broker, client: Client, name: str) -> None:
    """The counts are exact although each of two instances is killed and loses its state, and each node is killed twice."""
    broker.create(name)
    broker.create(f"{name}-counts")
    with (
        start_word_count(broker, client, name, "exactly_once_v2", 1) as first,
        start_word_count(broker, client, name, "exactly_once_v2", 2) as second,
    ):
        def progress() -> int:
            return count_updates(broker, name, first, second)

        with Feeder(broker, name, sentence) as feeder:
            wait_until("both instances", lambda: "running" in first.lines() and "running" in second.lines())
            for number, instance in (1, first), (2, second):
                wait_for_progress(f"before the kill of instance {number}", progress)
                instance.kill()
                shutil.rmtree(state_directory(client, name, number))
                printed = len(instance.printed())
                instance.start()
                wait_until(f"instance {number} to run again", lambda: "running" in instance.lines()[printed:])
                broker.kill_each_node(progress)
        assert_exact_counts(broker, name, feeder.sent, first, second)


def start_worker(broker: Broker, client: Client, name: str) -> tuple[Program, int]:
    """Starts a worker of Connect. Returns it with the port of its REST API."""
    port = free_ports()
    config = {
        "bootstrap.servers": broker.servers,
        "group.id": name,
        "listeners": f"http://127.0.0.1:{port}",
        "key.converter": "org.apache.kafka.connect.storage.StringConverter",
        "value.converter": "org.apache.kafka.connect.storage.StringConverter",
        "exactly.once.source.support": "enabled",
        "consumer.isolation.level": "read_committed",
        # These only shorten the case.
        "plugin.discovery": "service_load",
        "scheduled.rebalance.max.delay.ms": 0,
        "offset.flush.interval.ms": 1000,
        "consumer.session.timeout.ms": 6000,
    }
    for topic in CONNECT_TOPICS:
        config |= {f"{topic}.storage.topic": f"{name}-{topic}", f"{topic}.storage.replication.factor": broker.replicas}
    path = client.logs / f"{name}-{port}.properties"
    path.write_text("".join(f"{key}={value}\n" for key, value in config.items()))
    return client.start(path), port


def put_connector(worker: Program, port: int, name: str, config: dict[str, str]) -> None:
    def is_accepted() -> bool:
        worker.check(None)
        with closing(http.client.HTTPConnection("127.0.0.1", port, TIMEOUT)) as connection:
            connection.request("PUT", f"/connectors/{name}/config", json.dumps(config), {"Content-Type": "application/json"})
            response = connection.getresponse()
            # A worker that is starting or rebalancing responds with 404, 409 or a server error.
            assert response.status != 400, response.read().decode()
            return response.status in (200, 201)

    wait_until(f"the connector {name}", is_accepted)


def distributed(broker: Broker, client: Client, name: str) -> None:
    """Two workers run an exactly-once source and a sink. When both are killed, a third resumes from Connect's topics."""
    broker.create(name)

    def write_numbers(worker: Program, port: int, count: int) -> None:
        put_connector(worker, port, f"{name}-source", {"connector.class": "Connectors$NumberSource", "topic": name, "count": str(count)})

    def sunk(*workers: Program) -> set[str]:
        return {line.split()[1] for worker in workers for line in worker.printed() if line.startswith("sink ")}

    (first, first_port), (second, second_port) = start_worker(broker, client, name), start_worker(broker, client, name)
    with first, second:
        put_connector(first, first_port, f"{name}-sink", {"connector.class": "Connectors$PrintSink", "topics": name, "tasks.max": "2"})
        write_numbers(second, second_port, 200)
        wait_until("the first numbers", lambda: len(sunk(first, second)) >= 20)
    for topic in CONNECT_TOPICS:
        assert broker.configs("topic", f"{name}-{topic}")["cleanup.policy"] == "compact", f"the {topic} topic is not compacted"

    third, port = start_worker(broker, client, name)
    with third:
        wait_until("the stored connectors to finish", lambda: len(sunk(first, second, third)) >= 200)
        write_numbers(third, port, 220)
        wait_until("the changed source to finish", lambda: "219" in sunk(third))
    assert_same_records(broker.values(name), [str(number) for number in range(220)])


def transactional_listener(broker: Broker, client: Client, name: str) -> None:
    """A listener that fails after it has sent is rolled back with its offset, and its retry commits."""
    target = broker.create(f"{name}-copy")
    sent = broker.produce(broker.create(name), (f"{'fail' if number % 5 == 0 else 'pass'}-{number}" for number in range(15)))
    with client.start(broker.servers, name) as application:
        def has_committed() -> bool:
            application.check(None)
            return len(broker.read(target)) >= len(sent) and broker.committed(name) == len(sent)

        wait_until("all records and offsets", has_committed)
    assert_same_records(broker.values(target), sent)
    aborted = Counter(broker.values(target, "read_uncommitted")) - Counter(sent)
    assert set(aborted) == {value for value in sent if value.startswith("fail")}, f"aborted records: {aborted}"
