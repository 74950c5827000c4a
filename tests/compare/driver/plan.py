"""What is measured: the cases, the subjects that run them, and the link between the hosts."""
from dataclasses import dataclass, replace
from enum import Enum


class Kind(Enum):
    """A kind of case. The value is its unit."""

    PRODUCE = "acks/s"
    READ = "MB/s"
    IDLE = "MB"
    STEADY = "ms at p99"

    @property
    def is_less_better(self) -> bool:
        return self in (Kind.IDLE, Kind.STEADY)


@dataclass(frozen=True)
class Link:
    """What the network between hosts adds to plain Ethernet. Zero adds nothing."""

    # The round trip between two hosts. That from the client is half as long.
    delay_ms: float = 0
    loss_percent: float = 0
    # What each host can send, and receive, per second.
    megabits: float = 0


@dataclass(frozen=True)
class Case:
    name: str
    title: str
    kind: Kind
    partitions: int = 1
    inflight: int = 1
    # Added to each sync of every node.
    sync_delay_ms: int = 0


def produce(partitions: int, inflight: int) -> Case:
    title = f"{partitions:,} partition{'s' * (partitions > 1)}, {inflight:,} in flight"
    return Case(f"{partitions}x{inflight}", title, Kind.PRODUCE, partitions, inflight)


GRID = tuple(produce(partitions, inflight) for partitions in (1, 12) for inflight in (1, 64, 1000))
SATURATED = (produce(1, 1000), produce(12, 1000))
# Fills a long round trip. It is not run by default.
DISTANT = produce(1, 4000)
MANY_PARTITIONS = (produce(100, 1000), produce(1000, 1000))
# Like a network disk. Its clusters are separate, because a process cannot shed the delay.
SLOW_SYNCS = replace(produce(12, 64), name="slow-syncs", title="12 × 64 with 1 ms more per sync", sync_delay_ms=1)
PRODUCE = (*GRID, DISTANT, *MANY_PARTITIONS, SLOW_SYNCS)
READ = Case("read", "Reading from memory", Kind.READ)
IDLE = Case("idle", "Memory of an idle node", Kind.IDLE)
# An open loop through a Kafka client. Its value is the p99 of the time from when a record is due until its delivery.
STEADY_RATE = 5000
STEADY = Case("steady", f"{STEADY_RATE:,}/s over 100 partitions", Kind.STEADY, partitions=100)
# In the order of a turn. Removing many partitions keeps the nodes busy, so those cases come last.
CASES = (IDLE, *GRID, DISTANT, READ, STEADY, *MANY_PARTITIONS, SLOW_SYNCS)
RECORD_BYTES = 1024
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
    # Which connections use TLS.
    tls: str = "None"


MAJORITY = "Synced on two of three nodes"
ALL, BETWEEN_NODES = "All connections", "Between nodes"
NATIVE_CASES, KAFKA_CASES = (IDLE, *PRODUCE, READ), (*SATURATED, DISTANT, READ, STEADY)
PEER_CASES = (IDLE, *GRID, SLOW_SYNCS)
HIGHWATER = Subject("highwater", "highwater", "Highwater", MAJORITY, NATIVE_CASES, tls=ALL)
OVER_TCP = Subject("tcp", "highwater", "Highwater, TCP client", MAJORITY, (READ,), tls=ALL)
LISTENER = Subject("listener", "highwater", "Highwater, Kafka listener", MAJORITY, KAFKA_CASES, tls=BETWEEN_NODES)
ON_LOOPBACK = Subject("loopback", "loopback", "Highwater, loopback", MAJORITY, (produce(1, 1000), READ), tls=ALL)
BASELINE = Subject("baseline", "baseline", "Highwater, baseline", MAJORITY, NATIVE_CASES, tls=ALL)
BASELINE_LISTENER = Subject("baseline-listener", "baseline", "Baseline, Kafka listener", MAJORITY, KAFKA_CASES, tls=BETWEEN_NODES)
OWN_SUBJECTS = (HIGHWATER, OVER_TCP, LISTENER, ON_LOOPBACK, BASELINE, BASELINE_LISTENER)
LISTENERS = (LISTENER, BASELINE_LISTENER)
NATS = Subject("nats", "nats", "NATS", MAJORITY, (*PEER_CASES, DISTANT), is_durable_peer=True)
KAFKA = Subject("kafka", "kafka", "Kafka, no fsync", "Not durable: in the page cache of three nodes", (*KAFKA_CASES, *MANY_PARTITIONS))
MINIMAL_TLS = Subject("minimal-tls", "minimal-tls", "Minimal replication, TLS", MAJORITY, GRID[:3], tls=ALL)
# Not brokers: they only replicate and sync bytes, to estimate the machine's highest durable rate.
MINIMAL = (Subject("minimal", "minimal", "Minimal replication, TCP", MAJORITY, GRID[:3]), MINIMAL_TLS)
SUBJECTS = (
    *OWN_SUBJECTS,
    NATS,
    Subject("kafka-fsync", "kafka", "Kafka, fsync", "Synced on all in-sync replicas, normally three", (*PEER_CASES, DISTANT, STEADY, *MANY_PARTITIONS), is_durable_peer=True),
    Subject("rabbitmq", "rabbitmq", "RabbitMQ", MAJORITY, PEER_CASES, is_durable_peer=True),
    Subject("rocketmq", "rocketmq", "RocketMQ", "Synced on the master, and received by one of two replicas", PEER_CASES, is_durable_peer=True),
    KAFKA,
    Subject("artemis", "artemis", "Artemis, one node", "Not replicated: synced on its only node", PEER_CASES),
    *MINIMAL,
)
DURABLE_PEERS = tuple(it for it in SUBJECTS if it.is_durable_peer)
