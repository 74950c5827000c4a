"""Runs MirrorMaker 2 in both directions between the cluster under test and one node of Kafka."""

from functools import partial
from pathlib import Path

from confluent_kafka.admin._acl import AclBinding, AclBindingFilter, AclOperation, AclPermissionType
from confluent_kafka.admin._config import AlterConfigOpType, ConfigEntry, ConfigResource
from confluent_kafka.admin._resource import ResourcePatternType, ResourceType
from confluent_kafka.cimpl import NewPartitions

from harness import Program, wait_until
from harness.apache_kafka import Kafka
from harness.kafka import result
from interop.applications.brokers import Broker
from interop.mirror.mirrors import broker_of
from interop.tools.programs import java_command
from interop.tools.targets import Target, commit

TOPIC = GROUP = "mirrored"
CONFIGS = {"max.message.bytes": "52428800", "retention.ms": "7200000"}
INTERVALS = ("refresh.topics", "refresh.groups", "sync.topic.configs", "sync.topic.acls", "sync.group.offsets")
INTERNAL_TOPICS = ("checkpoints.topic", "heartbeats.topic", "offset-syncs.topic")
WORKER_TOPICS = ("offset.storage", "status.storage", "config.storage")


def properties(clusters: dict[str, Broker]) -> str:
    # Without `dedicated.mode.enable.internal.rest`, MirrorMaker opens no port.
    config: dict[str, object] = {
        "clusters": ",".join(clusters),
        "topics": TOPIC,
        "groups": GROUP,
        "sync.group.offsets.enabled": "true",
        "offset.lag.max": 0,
        "offset.flush.interval.ms": 1_000,
        "offset.storage.partitions": 1,
        "status.storage.partitions": 1,
        **{f"{it}.interval.seconds": 3 for it in (*INTERVALS, "emit.checkpoints")},
        **{f"{it}.replication.factor": 1 for it in (*INTERNAL_TOPICS, *WORKER_TOPICS)},
    }
    for (source, _), (name, broker) in zip(clusters.items(), reversed(clusters.items()), strict=True):
        config[f"{name}.bootstrap.servers"] = broker.servers
        config[f"{name}.plugin.discovery"] = "service_load"
        config[f"{source}->{name}.enabled"] = "true"
        config[f"{source}->{name}.replication.factor"] = broker.replicas
    return "".join(f"{key}={value}\n" for key, value in config.items())


def read_acl[Acl: AclBinding](kind: type[Acl], topic: str) -> Acl:
    pattern, allow = ResourcePatternType.LITERAL, AclPermissionType.ALLOW
    return kind(ResourceType.TOPIC, topic, pattern, "User:reader", "*", AclOperation.READ, allow)


def require_copy(source: Broker, target: Broker, copy: str) -> None:
    """Checks the records, partitions, configs and ACLs of a copy, and the translated offsets of the group."""

    def records(broker: Broker, topic: str) -> list[tuple[object, ...]]:
        return sorted((it.partition(), it.offset(), it.timestamp(), it.value()) for it in broker.read(topic))

    wait_until(f"the records of {copy}", lambda: records(target, copy) == records(source, TOPIC))
    wait_until(f"the configs of {copy}", lambda: CONFIGS.items() <= target.configs("topic", copy).items())
    wait_until(f"the ACL of {copy}", lambda: target.admin.describe_acls(read_acl(AclBindingFilter, copy)).result())
    wait_until(f"the group's offsets in {copy}", lambda: target.committed(GROUP, copy) == 30)

    source.configure("topic", TOPIC, {"retention.ms": "9000000"})
    result(source.admin.create_partitions([NewPartitions(TOPIC, 4)]))
    wait_until("the new partition", lambda: len(source.partitions(TOPIC)) == len(target.partitions(copy)) == 4)
    source.produce(TOPIC, map(str, range(30, 38)))
    wait_until(f"later records of {copy}", lambda: records(target, copy) == records(source, TOPIC))
    wait_until(f"a changed config of {copy}", lambda: target.configs("topic", copy)["retention.ms"] == "9000000")


def test_mirror_maker(target: Target, tmp_path: Path) -> None:
    java = java_command("services")
    with Kafka(tmp_path, secure=True) as kafka:
        clusters = {"tested": target.broker, "other": broker_of(kafka)}
        for broker in clusters.values():
            broker.produce(broker.create(TOPIC, config=CONFIGS), map(str, range(30)))
            commit(broker, GROUP, TOPIC, 10)
            result(broker.admin.create_acls([read_acl(AclBinding, TOPIC)]))
            # MirrorMaker sends this for each default of its source, which may be a newer Kafka.
            unknown = [ConfigEntry("of.a.later.release", None, incremental_operation=AlterConfigOpType.DELETE)]
            change = ConfigResource(ResourceType.TOPIC, TOPIC, incremental_configs=unknown)
            result(broker.admin.incremental_alter_configs([change]))

        config = tmp_path / "mm2.properties"
        config.write_text(properties(clusters))
        with Program([*java, "org.apache.kafka.connect.mirror.MirrorMaker", config], tmp_path / "mm2") as program:
            # The start takes long on a busy machine, so each of its steps gets the whole timeout.
            for step in ("Herder started", "Starting connector", "task-thread-MirrorSourceConnector"):
                wait_until(step, lambda: step in program.err.read_text())
            require_copy(clusters["other"], clusters["tested"], f"other.{TOPIC}")
            require_copy(clusters["tested"], clusters["other"], f"tested.{TOPIC}")
            for name, broker in clusters.items():
                wait_until(f"a heartbeat in {name}", partial(broker.read, "heartbeats"))
