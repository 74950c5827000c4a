"""What happens if the credentials are wrong, the bucket is down, or objects are deleted."""

import select
import signal
import socket
import subprocess
import time
from contextlib import closing

import pytest
from confluent_kafka import TopicPartition

from harness import TIMEOUT, attempt, wait_until
from harness.seaweed import ACCESS_KEY, SECRET_KEY, Seaweed
from interop.archive.nodes import FAST_ARCHIVE, Nodes, kafka_consumer, records_in, tiered

HISTORY = range(records_in(12))


def write_history(nodes: Nodes, topic: str = "orders") -> None:
    nodes.run("topic", "create", topic, *tiered(1))
    nodes.produce(topic, HISTORY)
    nodes.wait_for_eviction(topic, len(HISTORY) * 2 // 3)


def run_with_config(nodes: Nodes, subcommand: str) -> subprocess.CompletedProcess[str]:
    """Runs `serve` or `doctor` with valid static keys in the environment, which the config does not select."""
    env = nodes.env | {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}
    process = attempt([nodes.binary, subcommand, "--config", nodes.config_file(1)], cwd=nodes.directory, env=env)
    process.stdout += process.stderr
    return process


def check_status(nodes: Nodes, text: str) -> None:
    wait_until(f"`cluster status` to say: {text}", lambda: text in nodes.attempt("cluster", "status").stdout, 20)


def wait_for_no_problems(nodes: Nodes) -> None:
    def is_clear() -> bool:
        nodes.run("cluster", "status")
        return not any(nodes.archive_metric("problems"))

    wait_until("the warnings to end", is_clear, retry=(AssertionError,))


def test_no_credentials() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        archive = {"url": "s3://highwater/tests", "endpoint": f"http://127.0.0.1:{listener.getsockname()[1]}"}
        with closing(Nodes(archive)) as nodes:
            for subcommand in ("serve", "doctor"):
                process = run_with_config(nodes, subcommand)
                assert process.returncode == 1 and "source of credentials" in process.stdout, process.stdout
        assert not select.select([listener], [], [], 0)[0], "the node has connected to the endpoint"


def test_wrong_key(s3: Seaweed) -> None:
    with closing(Nodes(s3.section())) as nodes:
        assert "all four in" in (output := run_with_config(nodes, "doctor").stdout), output
        assert not s3.objects(), "doctor has left its object behind"

        credentials = s3.directory / "credentials"
        credentials.write_text(credentials.read_text().replace(SECRET_KEY, "mistyped123"))
        process = run_with_config(nodes, "doctor")
        (row,) = (line for line in process.stdout.splitlines() if "write, list, read, delete" in line)
        assert process.returncode == 1 and "a request failed" in row, process.stdout
        assert "mistyped123" not in process.stdout, "doctor prints the secret key"


def test_outage(s3: Seaweed, subtests: pytest.Subtests) -> None:
    with Nodes({**s3.section(), **FAST_ARCHIVE}) as nodes:
        write_history(nodes)
        end = len(HISTORY)
        faults = {
            "killed": (s3.kill, s3.start),
            "stopped": (lambda: s3.process.send_signal(signal.SIGSTOP), lambda: s3.process.send_signal(signal.SIGCONT)),
        }
        for name, (inject, heal) in faults.items():
            with subtests.test(f"the server is {name}"):
                start, end = end, end + records_in(6)
                inject()
                try:
                    nodes.produce("orders", range(start, end))
                    started = time.monotonic()
                    wait_until("the metric to warn", lambda: any(nodes.archive_metric("problems")), 3 * TIMEOUT)
                    print(f"warned after {time.monotonic() - started:.0f} s")
                    check_status(nodes, "the bucket is unavailable")
                    wait_until("the next sample of pending bytes", lambda: any(nodes.archive_metric("pending_bytes")))
                    assert nodes.storage("orders")["partitions"][0]["local_start"] <= start
                    assert len(nodes.run("consume", "orders", "--from", str(start)).splitlines()) == end - start
                finally:
                    heal()
                nodes.wait_for_eviction("orders", start + records_in(2))
                wait_for_no_problems(nodes)
                nodes.assert_holds("orders", range(end))


def test_missing_object(s3: Seaweed) -> None:
    with Nodes({**s3.section(), **FAST_ARCHIVE}) as nodes:
        write_history(nodes)
        name = list(s3.objects("/topics/"))[2]
        file = name.rsplit("/", 1)[1]
        first = int(file.split("-")[0])
        content = s3.request("GET", name)
        s3.request("DELETE", name)

        process = nodes.attempt("consume", "orders", "--from", "earliest")
        assert process.returncode == 1 and file in process.stderr, process.stderr
        check_status(nodes, f"{file} is missing")

        with kafka_consumer(nodes.kafka(), auto_offset_reset="latest") as consumer:
            offsets: list[int | None] = []

            def has_read(count: int) -> bool:
                offsets.extend(it.offset() for it in consumer.consume(1_000, 0.5) if not it.error())
                return len(offsets) >= count

            consumer.assign([TopicPartition("orders", 0, 0)])
            wait_until("the records before the object", lambda: has_read(first))
            # A consumer that was reset would receive these.
            end = len(HISTORY) + 5
            for number in range(len(HISTORY), end):
                nodes.produce("orders", range(number, number + 1))
                assert not has_read(first + 1), f"the consumer has continued at offset {offsets[first]}"

            s3.request("PUT", name, body=content)
            wait_until("the consumer to continue", lambda: has_read(end))
            assert offsets == list(range(end))
        wait_for_no_problems(nodes)


def test_deleted_topic(s3: Seaweed) -> None:
    with Nodes({**s3.section(), **FAST_ARCHIVE}) as nodes:
        write_history(nodes, "kept")
        write_history(nodes)
        folder = f"/topics/{nodes.json('topic', 'describe', 'orders')['id']}/"
        assert s3.objects(folder), list(s3.objects())
        nodes.run("topic", "delete", "orders", "--purge")
        wait_until("an empty folder", lambda: not s3.objects(folder))
        nodes.assert_holds("kept", HISTORY)
