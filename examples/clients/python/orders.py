from contextlib import closing

from confluent_kafka import AcknowledgeType, Consumer, KafkaException, Producer, ShareConsumer

SERVERS = {"bootstrap.servers": "127.0.0.1:9092"}
TOPIC = "python-orders"
ITEMS = ["apples", "pears", "plums"]


def check(error: object, _message: object = None) -> None:
    if error:
        raise KafkaException(error)


def produce() -> None:
    producer = Producer({**SERVERS, "enable.idempotence": True, "partitioner": "murmur2_random"})
    for item in ITEMS:
        producer.produce(TOPIC, item, on_delivery=check)
    producer.flush()
    print("produced", len(ITEMS), "orders")


def read_stream() -> None:
    config = {**SERVERS, "group.id": "billing", "auto.offset.reset": "earliest", "enable.auto.commit": False}
    with closing(Consumer(config)) as consumer:
        consumer.subscribe([TOPIC])
        for order in consumer.consume(len(ITEMS)):
            check(order.error())
            print("billed", (order.value() or b"").decode())
        consumer.commit(asynchronous=False)


def work_on_queue() -> None:
    config = {**SERVERS, "group.id": "shipping", "share.acknowledgement.mode": "explicit"}
    with closing(ShareConsumer(config)) as worker:
        worker.subscribe([TOPIC])
        shipped = 0
        while shipped < len(ITEMS):
            for job in worker.poll(1.0):
                check(job.error())
                item = (job.value() or b"").decode()
                if item == "pears" and job.delivery_count() == 1:
                    print("failed to ship", item)
                    worker.acknowledge(job, AcknowledgeType.RELEASE)
                else:
                    print("shipped", item)
                    worker.acknowledge(job, AcknowledgeType.ACCEPT)
                    shipped += 1
            for error in worker.commit_sync().values():
                check(error)


produce()
read_stream()
work_on_queue()
