"""Writes down what confluent-kafka sends and reads while nodes are killed, for `highwater-chaos check` to judge."""
import json
import subprocess
import time
from contextlib import closing

from clients import NotRun
from cluster import PARTITIONS, PATIENCE, until
from confluent_kafka import Consumer, Producer, TopicPartition

# Processes of the history.
PRODUCER, READER, MEMBER, FINAL = 100, 101, 102, 103


def take(consumer):
    return [message for message in consumer.consume(10_000, 0) if not message.error()]


class History:
    def __init__(self, load):
        self.load, self.begun, self.events, self.given = load, time.monotonic(), [], set()

    def note(self, process, event, **fields):
        self.events.append({"at": int((time.monotonic() - self.begun) * 1e6), "process": process, "e": event, **fields})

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

        def told(error, message):
            if error:
                self.note(PRODUCER, "send_info", **record)
            else:
                # Kafka's acknowledgement has no epoch: the largest one contradicts no record's.
                self.note(PRODUCER, "send_ok", **record, offset=message.offset(), epoch=2**31)

        self.note(PRODUCER, "send", **record)
        producer.produce(self.load.name, str(record["value"]), partition=record["partition"], on_delivery=told)

    def poll(self, reader, member):
        for one in take(reader):
            self.note(READER, "poll", partition=one.partition(), records=[[one.offset(), int(one.value())]], assigned=True)
        for one in take(member):
            # Kafka's protocol does not mark repeats, so a group is judged for losses only.
            value = int(one.value())
            place = {"partition": one.partition(), "offset": one.offset(), "epoch": one.leader_epoch()}
            self.note(MEMBER, "given", group=1, **place, value=value, redelivered=value in self.given)
            self.given.add(value)
        self.load.received = len(self.given)

    def record(self):
        self.note(0, "real_time")
        self.note(MEMBER, "joined", group=1)
        producer = Producer({**self.load.cluster.config, "enable.idempotence": True})
        with self.consumer(False) as reader, self.consumer(True) as member:
            while not self.load.is_over.is_set():
                self.load.pause(0.002)
                self.send(producer)
                producer.poll(0)
                self.poll(reader, member)
            assert producer.flush(PATIENCE) == 0, "records have no outcome"
            until("the group to have all records", lambda: self.poll(reader, member) or self.load.received == self.load.sent)
        with self.consumer(False) as reader:
            count, found = len(self.load.cluster.read(self.load.name)), []
            until("the final read", lambda: found.extend(take(reader)) or len(found) >= count)
        for partition in range(PARTITIONS):
            records = [[one.offset(), int(one.value())] for one in found if one.partition() == partition]
            self.note(FINAL, "final", partition=partition, start=0, records=records)


def judged(load):
    chaos = load.cluster.binary.with_name("highwater-chaos")
    if not chaos.exists():
        raise NotRun("no highwater-chaos beside the binary")
    history = History(load)
    history.record()

    def check(name):
        path = load.cluster.folder.with_name(name)
        path.write_text("".join(json.dumps(event) + "\n" for event in history.events))
        return subprocess.run([chaos, "check", path], capture_output=True, text=True)

    verdict = check("history.jsonl")
    assert verdict.returncode == 0, verdict.stdout + verdict.stderr
    del history.events[-1]["records"][1]
    assert "lost write" in check("control.jsonl").stdout, "the checker misses a record that was taken out of the final read"
    return verdict.stdout.strip()
