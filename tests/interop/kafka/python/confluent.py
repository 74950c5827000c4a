"""confluent-kafka, which is librdkafka. ../clients.py describes the subcommands."""
import base64
import json
import os
import signal
import sys

from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, ConfigResource, NewPartitions, NewTopic

TIMEOUTS = {"socket.timeout.ms": ms} if (ms := os.environ.get("REQUEST_TIMEOUT_MS")) else {}


def login():
    def read_token(_):
        token = open(token_file).read()
        # librdkafka checks once a second whether to renew its token, which is too late for one that lasts seconds.
        return token, json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "=="))["exp"] - 1.5

    if "LOGIN" not in os.environ:
        return {}
    config = dict(line.strip().split("=", 1) for line in open(os.environ["KCAT_CONFIG"]))
    token_file = json.loads(os.environ["LOGIN"]).get("token_file")
    return config | ({"oauth_cb": read_token} if token_file else {})


def produce(servers, topic, codec, mode):
    config = {"compression.type": codec, "enable.idempotence": mode == "idempotent"}
    producer = Producer({"bootstrap.servers": servers, **config, **TIMEOUTS, **login()})
    errors = []
    for line in sys.stdin:
        key, value = line.strip().split("|")
        producer.produce(topic, value, key, headers=[("h", b"1"), ("h", b"2")], on_delivery=lambda error, _: errors.append(error))
        # Runs the callback that renews a token.
        producer.poll(0)
    producer.flush()
    sys.exit(next(filter(None, errors), 0))


def consume(servers, topics, group):
    config = {"auto.offset.reset": "earliest", "heartbeat.interval.ms": 500, "auto.commit.interval.ms": 500}
    consumer, signals = Consumer({"bootstrap.servers": servers, "group.id": group, **config, **TIMEOUTS}), []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    consumer.subscribe(topics.split(","))
    while not signals:
        if (message := consumer.poll(0.2)) is None:
            continue
        if message.error():
            sys.exit(str(message.error()))
        headers = ",".join(f"{name}={value.decode()}" for name, value in message.headers())
        print(f"{message.partition()}|{headers}|{message.key().decode()}|{message.value().decode()}")
    consumer.close()


def admin(servers, name):
    client = AdminClient({"bootstrap.servers": servers})
    result = lambda futures: next(iter(futures.values())).result()
    result(client.create_topics([NewTopic(f"{name}-new", 2)]))
    result(client.create_partitions([NewPartitions(f"{name}-kept", 2)]))
    result(client.delete_topics([f"{name}-old"]))
    print(*client.list_topics().topics)
    print(result(client.describe_configs([ConfigResource("topic", f"{name}-kept")]))["retention.ms"].value)
    print(*(group.group_id for group in client.list_consumer_groups().result().valid))
    result(client.delete_consumer_groups([f"{name}-idle"]))


{"produce": produce, "consume": consume, "admin": admin}[sys.argv[1]](*sys.argv[2:])
