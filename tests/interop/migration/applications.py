"""Applications that send to a topic and receive from it, in each protocol."""
import itertools
import logging
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE
from typing import Any

from confluent_kafka import Consumer, KafkaError, Producer

from harness import TIMEOUT
from harness.programs import Process
from harness.tools import QUICK_START, RUNNER, compile_java
from interop.migration.nodes import Nodes, Rejected

SOURCES = Path(__file__).parent
LISTENERS = {"native": "native", "kafka": "kafka", "remoting": "rocketmq", "grpc": "rocketmq_grpc", "jms": "amqp"}
PROTOCOLS = list(LISTENERS)
Send = Callable[[str], object]
# What has happened to each topic, by the name that its clients use.
sent: dict[str, set[str]] = defaultdict(set)
received: dict[str, set[str]] = defaultdict(set)
errors: list[str] = []


@dataclass
class Login:
    user: str
    secret: str
    tls: bool = True
    # Further options of a JMS URL.
    options: str = ""


def topic_of(team: str, protocol: str) -> str:
    # RocketMQ's names cannot contain a dot, so its teams use namespaces: `shop%grpc` is the topic `shop..grpc`.
    return f"{team}{'%' if protocol in ('remoting', 'grpc') else '.'}{protocol}"


def spawn(target: Callable[[], object]) -> threading.Thread:
    thread = threading.Thread(target=target, daemon=True)
    thread.start()
    return thread


class Clients:
    """Opens clients, each as a context that yields its function to send. One JVM runs all that need Java."""

    def __init__(self, nodes: Nodes) -> None:
        pom = SOURCES / "../differential/java/pom.xml"
        class_path = compile_java(pom, "rocketmq,artemis", RUNNER, SOURCES / "java/Applications.java")
        # Without the domain, RocketMQ's client could ask a host on the internet for a name server.
        options = [*QUICK_START, f"-Duser.home={nodes.directory}", "-Drocketmq.namesrv.domain=localhost"]
        self.nodes, self.ids = nodes, itertools.count()
        self.calls: dict[str, Future[str]] = {}
        self.java = self.start(["java", *options, "-cp", class_path, "Applications"], "", self.on_java_line)

    def start(self, command: list[str], user: str, on_line: Callable[[str], object]) -> Process:
        env = self.nodes.environment(user)
        with (self.nodes.directory / "clients.log").open("a") as log:
            process = Process(command, env, stdin=PIPE, stdout=PIPE, stderr=log, text=True, start_new_session=True)
        self.nodes.clients.callback(process.kill)
        spawn(lambda: [on_line(line.strip()) for line in process.stdout or []])
        return process

    def on_java_line(self, line: str) -> None:
        first, _, rest = line.partition(" ")
        if first == "received":
            topic, body = rest.split()
            received[topic].add(body)
        elif first == "error":
            errors.append(rest)
        elif first in self.calls:
            self.calls.pop(first).set_result(rest)

    def call(self, *words: str) -> str:
        number = str(next(self.ids))
        response = self.calls[number] = Future()
        print(" ".join([number, *words]) + "\n", end="", file=self.java.stdin, flush=True)
        if response.result(TIMEOUT) != "ok":
            raise Rejected(response.result())
        return number

    def open(self, protocol: str, topic: str, login: Login, transactional_id: str = "") -> AbstractContextManager[Send]:
        """With a transactional id, which only Kafka sends, the client commits each message and receives nothing."""
        if protocol == "native":
            return self.open_native(topic, login)
        if protocol == "kafka":
            return self.open_kafka(topic, login, transactional_id)
        return self.open_java(protocol, topic, login, "transactions" if transactional_id else "application")

    @contextmanager
    def open_java(self, protocol: str, topic: str, login: Login, kind: str) -> Iterator[Send]:
        addresses = self.nodes.addresses(LISTENERS[protocol])
        servers = ";".join(addresses)
        if protocol == "jms":
            url = f"amqps://{{}}?transport.trustAll=true{login.options}" if login.tls else "amqp://{}"
            servers = f"failover:({','.join(map(url.format, addresses))})?failover.startupMaxReconnectAttempts=3"
        security = "tls" if login.tls else "plain"
        client = self.call("open", protocol, servers, topic, login.user, login.secret, security, kind)
        yield lambda body: self.call("send", client, body)
        self.call("close", client)

    @contextmanager
    def open_native(self, topic: str, login: Login) -> Iterator[Send]:
        command = ["highwater", "consume", topic, "--group", topic, "--from", "earliest", "--follow"]
        consumer = self.start(command, login.user, received[topic].add)
        producer = self.start(["highwater", "produce", topic], login.user, print)
        yield lambda body: print(body, file=producer.stdin, flush=True)

        assert producer.stdin and consumer.poll() is None, "the consumer has ended"
        producer.stdin.close()
        assert producer.wait(TIMEOUT) == 0, "the producer has failed"
        consumer.terminate()
        consumer.wait(TIMEOUT)

    @contextmanager
    def open_kafka(self, topic: str, login: Login, transactional_id: str) -> Iterator[Send]:
        def report(error: KafkaError | None, *_: object) -> None:
            # librdkafka also reports each connection that a restart closes.
            if error and error.code() not in (KafkaError._TRANSPORT, KafkaError._ALL_BROKERS_DOWN):
                errors.append(f"{topic} {error}")

        config: dict[str, Any] = {
            "bootstrap.servers": ",".join(self.nodes.addresses("kafka")), "logger": logging.getLogger("rdkafka"),
            "security.protocol": "SASL_SSL" if login.tls else "SASL_PLAINTEXT", "ssl.ca.location": str(self.nodes.ca),
            "sasl.mechanism": "PLAIN", "sasl.username": login.user, "sasl.password": login.secret,
        }
        if transactional_id:
            producer = Producer(config | {"transactional.id": transactional_id})
            producer.init_transactions(TIMEOUT)

            def commit(body: str) -> None:
                producer.begin_transaction()
                producer.produce(topic, body.encode())
                producer.commit_transaction(TIMEOUT)

            yield commit
            return

        producer = Producer(config | {"enable.idempotence": True, "error_cb": report})
        consumer = Consumer(config | {"group.id": topic, "auto.offset.reset": "earliest", "error_cb": report})
        consumer.subscribe([topic])

        def send(body: str) -> None:
            producer.produce(topic, body.encode(), on_delivery=report)
            assert producer.flush(TIMEOUT) == 0, "a record was not acknowledged"
            for message in consumer.consume(100, 0.05):
                report(message.error())
                received[topic].add((message.value() or b"").decode())

        yield send
        consumer.close()
        producer.close()


class Application:
    """Sends five messages a second until it is stopped."""

    numbers = itertools.count()

    def __init__(self, clients: Clients, protocol: str, topic: str, login: Login) -> None:
        self.topic, self.has_started, self.stopping = topic, threading.Event(), threading.Event()
        clients.nodes.clients.callback(self.stopping.set)
        self.thread = spawn(lambda: self.run(clients.open(protocol, topic, login)))

    def run(self, client: AbstractContextManager[Send]) -> None:
        try:
            with client as send:
                while not self.stopping.wait(0.2):
                    send(body := str(next(self.numbers)))
                    sent[self.topic].add(body)
                    self.has_started.set()
        except Exception as error:
            errors.append(f"{self.topic} {error!r}")
            self.has_started.set()

    def stop(self) -> None:
        self.stopping.set()
        self.thread.join()
