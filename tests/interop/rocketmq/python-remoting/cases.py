"""Cases of the package `rocketmq`, which contains RocketMQ's C++ client (Remoting)."""

import os
import threading
import time

from case_runner import await_count, repeat, report, run
from rocketmq.client import Message, Producer, PullConsumer, PushConsumer, RecvMessage, SendStatus

# A client ends when Python collects it.
CLIENTS = []
# Clients that start at the same time can end up without the addresses of the name servers.
STARTING = threading.Lock()


def start(client):
    client.set_namesrv_addr(os.environ["NAME_SERVERS"])
    if "ACCESS_KEY" in os.environ:
        client.set_session_credentials(os.environ["ACCESS_KEY"], os.environ["SECRET_KEY"], "ALIYUN")
    with STARTING:
        client.start()
    CLIENTS.append(client)
    return client


def producer(topic):
    return start(Producer(topic, timeout=20_000))


def listen(topic, succeeds, tags="*"):
    consumer = PushConsumer(topic)
    consumer.set_thread_count(1)
    consumer.subscribe(topic, None, tags)
    # The package lets a handler's exception escape into C++, which then reads an undefined result.
    consumer._register_callback(lambda _, found: int(succeeds(RecvMessage(found)) is False))
    start(consumer)


def collect(topic, tags="*", field=lambda it: it.body.decode()):
    received = []
    listen(topic, lambda it: received.append(field(it)), tags)
    return received


def expect(topic, *bodies, tags="*"):
    received = collect(topic, tags)
    await_count(received, len(bodies))
    assert sorted(received) == sorted(bodies), received


def message(topic, body, **fields):
    made = Message(topic)
    made.set_body(str(body))
    for name, value in fields.items():
        getattr(made, f"set_{name}")(value)
    return made


def send(sender, sent):
    result = sender.send_sync(sent)
    assert result.status == SendStatus.OK, result
    return result


def sync(topic):
    sent = message(topic, "Zoë", tags="paid", keys="order-1")
    sent.set_property("region", "eu")
    send(producer(topic), sent)
    received = collect(topic, field=lambda it: [it.body, it.tags, it.keys, it.get_property("region")])
    await_count(received, 1)
    assert received == [["Zoë".encode(), b"paid", b"order-1", b"eu"]], received


def asynchronous(topic):
    outcomes = []
    producer(topic).send_async(message(topic, "a"), lambda it: outcomes.append(it.status), outcomes.append)
    await_count(outcomes, 1)
    assert outcomes == [SendStatus.OK], outcomes
    expect(topic, "a")


def compressed(topic):
    send(producer(topic), message(topic, "zlib" * 10_000))
    expect(topic, "zlib" * 10_000)


def delay(topic):
    sent_at = time.monotonic()
    send(producer(topic), message(topic, "later", delay_time_level=2))
    expect(topic, "later")
    assert time.monotonic() - sent_at > 4, "the message arrived early"


def orderly(topic):
    sender = producer(topic)
    for number in range(20):
        sender.send_orderly(message(topic, number), 1)
    received = collect(topic, field=lambda it: int(it.body))
    await_count(received, 20)
    assert received == list(range(20)), received


def pull(topic):
    send(producer(topic), message(topic, "a"))
    consumer, received = start(PullConsumer(topic)), []
    # RocketMQ indexes a message shortly after its acknowledgement.
    for _ in range(50):
        received += [it.body for it in consumer.pull(topic)]
        time.sleep(0.1)
    assert received == [b"a"], received


def retry(topic):
    attempts = []
    send(producer(topic), message(topic, "again"))
    listen(topic, lambda it: attempts.append(it.reconsume_times) or len(attempts) > 1)
    await_count(attempts, 2)
    assert attempts == [0, 1], attempts


def tag_filter(topic):
    sender = producer(topic)
    for tag in "open", "paid", "open", "sent":
        send(sender, message(topic, tag, tags=tag))
    expect(topic, "paid", "sent", tags="paid || sent")


def failover(topic):
    listen(topic, lambda it: report(f"handled {int(it.body)}"))
    sender = producer(topic)
    repeat("sent", lambda number: send(sender, message(topic, number)))


run(globals() | {"async": asynchronous})
