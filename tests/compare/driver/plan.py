"""What is measured: the cases, and the subjects that run them."""
from dataclasses import dataclass
from enum import Enum


class Kind(Enum):
    """A kind of case. The value is its unit."""

    PRODUCE = "acks/s"
    READ = "MB/s"
    IDLE = "MB"


@dataclass(frozen=True)
class Case:
    name: str
    title: str
    kind: Kind
    partitions: int = 1
    inflight: int = 1


def produce(partitions: int, inflight: int) -> Case:
    title = f"{partitions:,} partition{'s' * (partitions > 1)}, {inflight:,} in flight"
    return Case(f"{partitions}x{inflight}", title, Kind.PRODUCE, partitions, inflight)


GRID = tuple(produce(partitions, inflight) for partitions in (1, 12) for inflight in (1, 64, 1000))
SATURATED = (produce(1, 1000), produce(12, 1000))
MANY_PARTITIONS = produce(1000, 1000)
READ = Case("read", "Reading from memory", Kind.READ)
IDLE = Case("idle", "Memory of an idle node", Kind.IDLE)
# In the order of a turn. Removing 1,000 partitions keeps the nodes busy, so that case comes last.
CASES = (IDLE, *GRID, READ, MANY_PARTITIONS)
# Fits the cache of a Highwater node.
READ_MEGABYTES = 200


@dataclass(frozen=True)
class Subject:
    """A broker with one client and one durability."""

    name: str
    broker: str
    title: str
    # What has happened to a record when it is acknowledged.
    durability: str
    cases: tuple[Case, ...]
    # Whether it is replicated and syncs before it acknowledges, and so competes for "best durable peer".
    is_durable_peer: bool = False


MAJORITY = "Synced on two of three nodes"
HIGHWATER = Subject("highwater", "highwater", "Highwater", MAJORITY, CASES)
LISTENER = Subject("listener", "highwater", "Highwater, Kafka listener", MAJORITY, (*SATURATED, READ))
BASELINE = Subject("baseline", "baseline", "Highwater, baseline", MAJORITY, (IDLE, produce(1, 1), produce(1, 1000), READ, MANY_PARTITIONS))
KAFKA = Subject("kafka", "kafka", "Kafka, no fsync", "Not durable: in the page cache of three nodes", (*SATURATED, READ))
MINIMAL_TLS = Subject("minimal-tls", "minimal-tls", "Minimal replication, TLS", MAJORITY, GRID[:3])
# Not brokers: they only replicate and sync bytes, to estimate the machine's highest durable rate.
MINIMAL = (Subject("minimal", "minimal", "Minimal replication, TCP", MAJORITY, GRID[:3]), MINIMAL_TLS)
SUBJECTS = (
    HIGHWATER,
    LISTENER,
    BASELINE,
    Subject("nats", "nats", "NATS", MAJORITY, (IDLE, *GRID), is_durable_peer=True),
    Subject("kafka-fsync", "kafka", "Kafka, fsync", "Synced on all in-sync replicas, normally three", (IDLE, *GRID), is_durable_peer=True),
    Subject("rabbitmq", "rabbitmq", "RabbitMQ", MAJORITY, (IDLE, *GRID), is_durable_peer=True),
    Subject("rocketmq", "rocketmq", "RocketMQ", "Synced on the master, and received by one of two replicas", (IDLE, *GRID), is_durable_peer=True),
    KAFKA,
    Subject("artemis", "artemis", "Artemis, one node", "Not replicated: synced on its only node", (IDLE, *GRID[:3])),
    *MINIMAL,
)
