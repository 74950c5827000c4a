"""Records what confluent-kafka produces and consumes while nodes are killed, as input for `highwater-chaos check`."""
import json
import subprocess
import time
from contextlib import closing

from confluent_kafka import Consumer, Producer, TopicPartition

from harness import TIMEOUT, NotRun, wait_until
from harness.kafka import PARTITIONS

# Process ids in the history.
PRODUCER, READER, MEMBER, FINAL = 100, 101, 102, 103


def consume_available(consumer):
    return [message for message in consumer.consume(10_000, 0) if not message.error()]


class History:
    def __init__(self, load):
        self.load, self.started, self.events, self.delivered = load, time.monotonic(), [], set()

    def add_event(self, process, event, **fields):
        self.events.append({"at": int((time.monotonic() - self.started) * 1e6), "process": process, "e": event, **fields})

    def consumer(self, is_member):
        name = self.load.name
        config = {"group.id": name if is_member else "history", "enable.auto.commit": is_member, "auto.offset.reset": "earliest"}
        consumer = Consumer({**self.load.cluster.config, **config})
        if is_member:
            consumer.subscribe([name])
        else:
            consumer.assign([TopicPartition(name, partition, 0) for partition in range(PARTITIONS)])
        return closing(consumer)

    def send(self, producer):
        self.load.sent += 1
        record = {"partition": self.load.sent % PARTITIONS, "value": PRODUCER << 32 | self.load.sent}

        def on_delivery(error, message):
            if error:
                self.add_event(PRODUCER, "send_info", **record)
            else:
                # Kafka's acknowledgement has no epoch; the maximum is consistent with any record's epoch.
                self.add_event(PRODUCER, "send_ok", **record, offset=message.offset(), epoch=2**31)

        self.add_event(PRODUCER, "send", **record)
        producer.produce(self.load.name, str(record["value"]), partition=record["partition"], on_delivery=on_delivery)

    def poll(self, reader, member):
        for message in consume_available(reader):
            self.add_event(READER, "poll", partition=message.partition(), records=[[message.offset(), int(message.value())]], assigned=True)
        for message in consume_available(member):
            # The Kafka protocol does not mark redeliveries, so the consumer group is checked only for lost records.
            value = int(message.value())
            position = {"partition": message.partition(), "offset": message.offset(), "epoch": message.leader_epoch()}
            self.add_event(MEMBER, "given", group=1, **position, value=value, redelivered=value in self.delivered)
            self.delivered.add(value)
        self.load.received = len(self.delivered)

    def record(self):
        self.add_event(0, "real_time")
        self.add_event(MEMBER, "joined", group=1)
        producer = Producer({**self.load.cluster.config, "enable.idempotence": True})
        with self.consumer(False) as reader, self.consumer(True) as member:
            while not self.load.finished.is_set():
                self.load.pause(0.002)
                self.send(producer)
                producer.poll(0)
                self.poll(reader, member)
            assert producer.flush(TIMEOUT) == 0, "some records have no delivery report"
            wait_until("the consumer group to receive all records", lambda: self.poll(reader, member) or self.load.received == self.load.sent)
        with self.consumer(False) as reader:
            count, found = len(self.load.cluster.read(self.load.name)), []
            wait_until("the final read", lambda: found.extend(consume_available(reader)) or len(found) >= count)
        for partition in range(PARTITIONS):
            records = [[message.offset(), int(message.value())] for message in found if message.partition() == partition]
            self.add_event(FINAL, "final", partition=partition, start=0, records=records)


def record_and_check(load):
    chaos = load.cluster.binary.with_name("highwater-chaos")
    if not chaos.exists():
        raise NotRun("highwater-chaos not found next to the highwater binary")
    history = History(load)
    history.record()

    def check(name):
        path = load.cluster.directory / name
        path.write_text("".join(json.dumps(event) + "\n" for event in history.events))
        return subprocess.run([chaos, "check", path], capture_output=True, text=True)

    verdict = check("history.jsonl")
    assert verdict.returncode == 0, verdict.stdout + verdict.stderr

    # The checker must detect an injected loss.
    del history.events[-1]["records"][1]
    assert "lost write" in check("injected-loss.jsonl").stdout, "the checker did not detect the injected loss"
    return verdict.stdout.strip()
