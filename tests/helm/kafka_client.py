"""A Kafka client, for running on a host: `kafka_client.py probe|produce|consume TOPIC SETTING=VALUE…`.

`produce` sends records until stdin closes, and prints those that are acknowledged. `consume` prints the whole topic.
`probe` fails unless the broker returns metadata.
"""

import itertools
import select
import sys

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Message, Producer, TopicPartition


def probe(topic: str, settings: dict[str, str]) -> None:
    Producer({**settings}).list_topics(topic, timeout=8)


def produce(topic: str, settings: dict[str, str]) -> None:
    def report(error: KafkaError | None, message: Message) -> None:
        assert error is None, error
        print((message.value() or b"").decode(), flush=True)

    producer = Producer({**settings, "enable.idempotence": True, "sticky.partitioning.linger.ms": 0})
    for number in itertools.count():
        producer.produce(topic, f"kafka-{number}".encode(), on_delivery=report)
        producer.poll(0)
        if select.select([sys.stdin], [], [], 0.05)[0]:
            break
    assert producer.flush(60) == 0


def consume(topic: str, settings: dict[str, str]) -> None:
    consumer = Consumer({**settings, "group.id": "test", "enable.auto.commit": False, "enable.partition.eof": True})
    unread = set(consumer.list_topics(topic, timeout=30).topics[topic].partitions)
    consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in unread])
    while unread:
        message = consumer.poll(60)
        assert message is not None, f"no end of partitions {unread}"
        if error := message.error():
            assert error.code() == KafkaError._PARTITION_EOF, error
            unread -= {message.partition()}
        else:
            print((message.value() or b"").decode())
    consumer.close()


if __name__ == "__main__":
    action = {"probe": probe, "produce": produce, "consume": consume}[sys.argv[1]]
    action(sys.argv[2], dict(setting.split("=", 1) for setting in sys.argv[3:]))
