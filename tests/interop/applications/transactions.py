"""Cases of transactions, for each client library. A case gets a name for its topics, groups and transactional ids."""
from harness import Program, wait_until
from harness.kafka import PARTITIONS
from interop.applications.brokers import Broker, Feeder, wait_for_progress
from interop.applications.programs import Client
from interop.kafka.features import assert_same_records

TIMEOUT_MS, SHORT_TIMEOUT_MS = 60_000, 5_000


class Transactor:
    """A running `transact` program, whose transactional id is its topic's name."""

    def __init__(self, broker: Broker, client: Client, name: str, timeout_ms: int = TIMEOUT_MS) -> None:
        self.topic, self.responses = name, 0
        self.process = client.run(broker, "transact", name, str(timeout_ms))

    def __enter__(self) -> Transactor:
        self.response("an epoch")
        return self

    def __exit__(self, *_: object) -> None:
        self.process.__exit__()

    def response(self, step: str) -> str:
        self.responses += 1
        return wait_until(step, lambda: self.process.lines()[self.responses - 1:])[0]

    def attempt(self, step: str) -> str:
        self.process.feed([step])
        return self.response(step)

    def do(self, *steps: str) -> None:
        for step in steps:
            assert (response := self.attempt(step)) == "ok", f"{step}: {response}"

    def begin(self, value: str) -> None:
        """Begins a transaction, and sends a value to every partition."""
        self.do("begin", *(f"send {self.topic} {partition} {value}" for partition in range(PARTITIONS)))


def in_each_partition(*values: str) -> list[str]:
    return sorted(values * PARTITIONS)


def wait_for_committed(broker: Broker, topic: str, *values: str) -> None:
    wait_until(f"exactly {values} in each partition", lambda: sorted(broker.values(topic)) == in_each_partition(*values))


def commit_and_abort(broker: Broker, client: Client, name: str) -> None:
    """An open transaction holds later records back, and the client's own consumer skips an aborted one."""
    with Transactor(broker, client, broker.create(name)) as producer:
        for value, end in ("committed", "commit"), ("aborted", "abort"):
            producer.begin(value)
            producer.do(end)
        producer.begin("open")
        broker.produce(name, in_each_partition("plain"))
        assert sorted(broker.values(name, "read_uncommitted")) == in_each_partition("committed", "aborted", "open", "plain")
        wait_for_committed(broker, name, "committed")
        producer.do("commit")

    with client.run(broker, "consume", name, name, "classic", "") as consumer:
        wait_until("the last records", lambda: consumer.lines().count("plain") == PARTITIONS)
        assert sorted(consumer.lines()) == in_each_partition("committed", "open", "plain"), consumer.lines()


def fencing(broker: Broker, client: Client, name: str) -> None:
    """A second producer with the same id aborts the transaction of the first, which cannot commit."""
    with Transactor(broker, client, broker.create(name)) as first:
        first.begin("fenced")
        with Transactor(broker, client, name) as second:
            second.begin("committed")
            assert "fenced" in (response := first.attempt("commit")).lower(), response
            second.do("commit")
    wait_for_committed(broker, name, "committed")


def timeout(broker: Broker, client: Client, name: str) -> None:
    """The broker aborts a transaction that stays open, and its commit fails."""
    with Transactor(broker, client, broker.create(name), SHORT_TIMEOUT_MS) as producer:
        producer.begin("late")
        broker.produce(name, in_each_partition("plain"))
        wait_for_committed(broker, name, "plain")
        assert producer.attempt("commit") != "ok", "the commit succeeded after the timeout"
    wait_for_committed(broker, name, "plain")


def transaction_admin(broker: Broker, client: Client, name: str) -> None:
    """The admin client lists and describes an open transaction, and aborts it by fencing its producer."""
    with Transactor(broker, client, broker.create(name)) as producer:
        producer.begin("fenced")
        broker.produce(name, in_each_partition("plain"))
        with client.run(broker, "fence", name) as admin:
            printed = admin.finish().splitlines()
        assert {"listed Ongoing", *(f"{name}-{partition} open at 0" for partition in range(PARTITIONS))} <= set(printed), printed
        assert producer.attempt("commit") != "ok", "a fenced producer has committed"
    wait_for_committed(broker, name, "plain")


def count_copies(broker: Broker, copier: Program, name: str) -> int:
    copier.lines()
    return len(broker.read(f"{name}-copy"))


def assert_copied_once(broker: Broker, copier: Program, name: str, sent: list[str]) -> None:
    wait_until("all offsets", lambda: count_copies(broker, copier, name) >= len(sent) and broker.committed(name) == len(sent))
    assert_same_records(broker.values(f"{name}-copy"), sent)


def copy(broker: Broker, client: Client, name: str) -> None:
    """A consume-transform-produce loop that is killed and restarted copies each record once."""
    arguments = "copy", broker.create(name), broker.create(f"{name}-copy"), name, "classic"
    with client.run(broker, *arguments) as copier:
        with Feeder(broker, name) as feeder:
            wait_for_progress("before the kill", lambda: count_copies(broker, copier, name))
            copier.kill()
            copier.start()
            wait_for_progress("after the kill", lambda: count_copies(broker, copier, name))
        assert_copied_once(broker, copier, name, feeder.sent)


def copy_consumer_protocol(broker: Broker, client: Client, name: str) -> None:
    """A member of the consumer protocol commits its offsets in transactions."""
    sent = broker.produce(broker.create(name), map(str, range(30)))
    with client.run(broker, "copy", name, broker.create(f"{name}-copy"), name, "consumer") as copier:
        assert_copied_once(broker, copier, name, sent)
