"""The cases of each client, and the steps that the driver takes before and after them."""
import itertools
import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from brokers import Broker
from cluster import TIMEOUT, Cluster
from confluent_kafka import Consumer, TopicPartition
from outcomes import attempt
from programs import Client
from suite import enforce, record_outcomes

QUEUES = 2
# RocketMQ keeps the topics of earlier runs.
RUN = f"{int(time.time()):x}"
JAVA_REMOTING = """sync async one_way batch compressed auto_create namespace delay transaction check_back request_reply long_poll
    assign_seek lite_subscribe broadcast rebalance orderly resume retry orderly_dead_letter tag_filter sql_filter
    admin_topics admin_groups admin_progress shared_log access_key""".split()
CASES = {
    "java-5": JAVA_REMOTING,
    "java-4": JAVA_REMOTING,
    "spring": "transaction request_reply orderly tag_filter".split(),
    "go": "sync async one_way batch compressed auto_create delay transaction broadcast orderly retry tag_filter sql_filter".split(),
    "java-grpc": "simple push large_body fifo delay transaction invisible_duration retry tag_filter sql_filter shared_log access_key".split(),
    "node": "simple push fifo delay transaction invisible_duration tag_filter".split(),
    "mqadmin": "connections progress resets groups cluster topics lookup trace alternatives foreign_lookup access_key".split(),
    "dashboard": "cluster topics groups connections lookup dead_letters trace".split(),
}
# Cases that wait for none of the clients' long timers.
SHORT = {
    "java-5": "sync batch transaction request_reply assign_seek resume sql_filter admin_topics shared_log access_key".split(),
    "java-grpc": "push fifo invisible_duration shared_log access_key".split(),
}
GRPC_CLIENTS = ["java-grpc", "node"]
MESSAGE_TYPES = {"fifo": "FIFO", "delay": "DELAY", "transaction": "TRANSACTION"}
HIGHWATER_ONLY = ["shared_log", "alternatives", "foreign_lookup", "access_key"]


def topic_of(client: Client, case: str) -> str:
    return f"{client.name}-{RUN}-{case}"


def prepare(broker: Broker, client: Client, case: str) -> None:
    topic, is_grpc = topic_of(client, case), client.name in GRPC_CLIENTS
    broker.create_topic(topic, QUEUES, MESSAGE_TYPES.get(case, "NORMAL"))
    if is_grpc:
        broker.create_group(topic, case == "fifo")
    if case == "shared_log" and broker.cluster:
        write_with_other_protocols(broker.cluster, topic)
    if case == "foreign_lookup" and broker.cluster:
        # The id of such a record begins with the checksum of its topic's name. Cases give tools only ids that begin with 127.
        topic = next(name for number in itertools.count() if crc32c(name := f"{topic}-{number}") >> 24 == 127)
        broker.create_topic(topic, QUEUES)
        write_with_other_protocols(broker.cluster, topic)


def crc32c(text: str) -> int:
    crc = 0xFFFFFFFF
    for byte in text.encode():
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def write_with_other_protocols(cluster: Cluster, topic: str) -> None:
    cluster.produce(topic, [{"key": "order-1", "value": "from-kafka", "headers": [("TAGS", b"paid"), ("region", b"eu")]}])
    line = cluster.directory / f"{topic}.txt"
    line.write_text("order-1|from-native\n")
    cluster.highwater("produce", topic, "--file", line, "--key-separator", "|", "-H", "TAGS=paid", "-H", "region=eu")


def run(broker: Broker, client: Client, cases: list[str], env: dict[str, str] | None = None) -> None:
    """Runs prepared cases in one process, and records their outcomes."""
    program = client.start(broker, f"{client.name}-{RUN}", *cases, env=env)
    for case in record_outcomes(client.name, cases, program):
        if broker.cluster and client.name.startswith("java") and case in CHECKS:
            attempt((client.name, case), CHECKS[case], broker.cluster, topic_of(client, case))


def other_protocols_read(cluster: Cluster, topic: str) -> None:
    records = map(json.loads, cluster.highwater("consume", topic, "--from", "earliest", "-o", "json"))
    (native,) = (it for it in records if it["value"] == "from-rocketmq")
    headers = {it["name"]: it["value"] for it in native["headers"]}
    assert (native["key"], headers["TAGS"], headers["region"]) == ("order-1", "paid", "eu"), native

    with closing(Consumer({**cluster.config, "group.id": "unused", "enable.auto.commit": False})) as consumer:
        consumer.assign([TopicPartition(topic, native["partition"], native["offset"])])
        message = consumer.poll(TIMEOUT)
        assert message and (message.key(), message.value()) == (b"order-1", b"from-rocketmq"), "Kafka's consumer read another record"
        assert message.headers() == [(name, value.encode()) for name, value in headers.items()], message.headers()


def commands_show_group(cluster: Cluster, topic: str) -> None:
    rows = cluster.highwater("group", "describe", topic)
    assert sum(row.startswith(f"{topic} ") for row in rows) == QUEUES, rows
    rows = cluster.highwater("why", f"{topic}/0:0")
    assert any(row.startswith(f"{topic} ") for row in rows), rows


def commands_show_dead_letter(cluster: Cluster, topic: str) -> None:
    assert "poison" in "".join(cluster.highwater("dlq", "show", topic, "--group", topic)), "`dlq show` does not print the message"


# What Highwater's other clients must see after a case of a Java client.
CHECKS = {"shared_log": other_protocols_read, "resume": commands_show_group, "retry": commands_show_dead_letter}


def guide(broker: Broker, client: Client) -> None:
    with client.start(broker, broker.name_servers[0], main="Orders") as program:
        received = sorted(re.findall(r"^received .*", program.finish(), re.M))
    assert received == [f"received order {number}" for number in (1, 2, 3)], received


def access_keys(broker: Broker, cluster: Cluster, clients: list[Client]) -> None:
    """Switches security on for good, and runs the prepared case `access_key` with a user for each client."""
    keys = {}
    for client in clients:
        keys[client.name] = dict(re.findall(r"(\w+Key)=(\S+)", "\n".join(cluster.highwater("user", "key", "create", client.name))))
        cluster.highwater("acl", "add", client.name, "--role", "producer,consumer", "--prefix", f"{client.name}-")
    as_admin = enforce(cluster)

    verify = f"-Dtls.test.mode.enable=false -Dtls.client.authServer=true -Dtls.client.trustCertPath={cluster.directory}/certs/ca.pem"

    def run_signed(client: Client) -> None:
        key = keys[client.name]
        run(broker, client, ["access_key"], {"ACCESS_KEY": key["accessKey"], "SECRET_KEY": key["secretKey"], "JDK_JAVA_OPTIONS": verify})
        for topic in "private", topic_of(client, "access_key"):
            assert "denied" not in cluster.highwater(*as_admin, "consume", topic, "--from", "earliest"), f"{topic} holds a denied message"

    list(ThreadPoolExecutor().map(run_signed, clients))
