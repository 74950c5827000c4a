"""kafka-python. ../clients.py describes the subcommands."""
import json
import logging
import os
import signal
import sys
from pathlib import Path

from kafka import KafkaAdminClient, KafkaConsumer, KafkaProducer
from kafka.admin import ConfigResource, ConfigResourceType
from kafka.net.sasl.oauth import AbstractTokenProvider


def login():
    get = json.loads(os.environ.get("LOGIN", "{}")).get

    class TokenFile(AbstractTokenProvider):
        def token(self):
            return Path(get("token_file")).read_text()

    return dict(
        security_protocol=("SASL_" if get("mechanism") else "") + ("SSL" if get("ca") else "PLAINTEXT"),
        sasl_mechanism=get("mechanism"), sasl_plain_username=get("user"), sasl_plain_password=get("password"),
        sasl_oauth_token_provider=TokenFile(), ssl_cafile=get("ca"), ssl_certfile=get("certificate"), ssl_keyfile=get("key"),
    )


def produce(servers, topic, codec, mode):
    codec = None if codec == "none" else codec
    producer = KafkaProducer(bootstrap_servers=servers, compression_type=codec, enable_idempotence=mode == "idempotent", **login())
    pairs = (line.strip().split(b"|") for line in sys.stdin.buffer)
    for sent in [producer.send(topic, value, key, headers=[("h", b"1"), ("h", b"2")]) for key, value in pairs]:
        sent.get()
    producer.close()


def consume(servers, topics, group):
    config = dict(auto_offset_reset="earliest", heartbeat_interval_ms=500, auto_commit_interval_ms=500)
    consumer, signals = KafkaConsumer(*topics.split(","), bootstrap_servers=servers, group_id=group, **config), []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    while not signals:
        for records in consumer.poll(1000).values():
            for record in records:
                headers = ",".join(f"{name}={value.decode()}" for name, value in record.headers)
                print(f"{record.partition}|{headers}|{record.key.decode()}|{record.value.decode()}")
    consumer.close()


def admin(servers, name):
    with KafkaAdminClient(bootstrap_servers=servers) as client:
        client.create_topics({f"{name}-new": {"num_partitions": 2}})
        client.create_partitions({f"{name}-kept": 2})
        client.delete_topics([f"{name}-old"])
        print(*client.list_topics())
        configs = client.describe_configs([ConfigResource(ConfigResourceType.TOPIC, f"{name}-kept")])
        print(configs["topic"][f"{name}-kept"]["retention.ms"]["value"])
        print(*client.list_groups())
        client.delete_groups([f"{name}-idle"])


logging.basicConfig(level=logging.INFO)
{"produce": produce, "consume": consume, "admin": admin}[sys.argv[1]](sys.argv[2].split(","), *sys.argv[3:])
