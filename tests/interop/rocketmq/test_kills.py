"""Kills leaders and coordinators under the load of `Load.java`, and gives its history to `highwater-chaos check`."""
import json
import time
from typing import Any, NamedTuple

import pytest

from harness import Program, wait_until
from harness.kafka import PARTITIONS, KafkaCluster
from interop.rocketmq.programs import install
from interop.steps import check_history

TOPIC = "kills"
# The kinds of delivery events, and their consumer groups' ids in the history.
GROUPS = {"orderly": 1, "concurrent": 2}
# Process ids in the history; those of the producers are the upper halves of their values.
READER, FINAL = 100, 101
RESUME_TARGET_SECONDS = 2


class Event(NamedTuple):
    kind: str
    # Microseconds of the monotonic clock, which the JVM shares with the driver.
    at: int
    node: int
    partition: int
    value: int
    offset: int


def now() -> int:
    return time.monotonic_ns() // 1000


def read_events(load: Program) -> list[Event]:
    load.check(None)
    rows = (line.split() for line in load.out.read_text().split("\n")[:-1] if line.startswith("event "))
    return [Event(kind, *map(int, numbers)) for _, kind, *numbers in rows]


def first_acknowledgements(events: list[Event], since: int) -> dict[tuple[int, int], int]:
    """Returns, by node and partition, when the first send that started after `since` was acknowledged."""
    started = {event.value for event in events if event.kind == "send" and event.at > since}
    return {(event.node, event.partition): event.at for event in reversed(events) if event.kind == "send_ok" and event.value in started}


def wait_for_flow(cluster: KafkaCluster, load: Program, since: int) -> None:
    """Waits until every node accepts sends to every queue, and both groups receive new messages from every queue."""

    def is_flowing() -> bool:
        time.sleep(0.5)
        events = read_events(load)
        started = {event.value for event in events if event.kind == "send" and event.at > since}
        receiving = {(event.kind, event.partition) for event in events if event.kind in GROUPS and event.value in started}
        return len(first_acknowledgements(events, since)) == len(cluster.nodes) * PARTITIONS and len(receiving) == len(GROUPS) * PARTITIONS

    wait_until("messages to flow", is_flowing)


def kill(cluster: KafkaCluster, load: Program, victim: int) -> float:
    """Returns the seconds until the other nodes accept sends to every queue again."""
    killed_at = now()
    cluster.kill(victim)
    wait_for_flow(cluster, load, now())
    # A send may still succeed between `killed_at` and the signal's arrival.
    resumed = first_acknowledgements(read_events(load), killed_at + 50_000)
    return (max(at for (node, _), at in resumed.items() if node != victim) - killed_at) / 1e6


def to_history(events: list[Event], stored: list[dict[str, Any]]) -> list[dict[str, Any]]:
    history: list[dict[str, Any]] = [{"at": 0, "process": 0, "e": "real_time"}]
    history += [{"at": 0, "process": READER, "e": "joined", "group": group} for group in GROUPS.values()]
    delivered = set()
    for kind, at, _, partition, value, offset in events:
        common = {"at": at - events[0].at, "partition": partition}
        if kind not in GROUPS:
            # RocketMQ's acknowledgement has no epoch; the maximum is consistent with any record's epoch.
            position = {"offset": offset, "epoch": 2**31} if kind == "send_ok" else {}
            history.append(common | {"process": value >> 32, "e": kind, "value": value} | position)
            continue

        is_repeat = (kind, value) in delivered
        delivered.add((kind, value))
        delivery = {"group": GROUPS[kind], "offset": offset, "value": value, "epoch": 0, "redelivered": is_repeat}
        history.append(common | {"process": READER, "e": "given"} | delivery)
        if kind == "orderly" and not is_repeat:
            # Apart from redeliveries, the orderly group as a whole must read like one assigned reader.
            history.append(common | {"process": READER, "e": "poll", "records": [[offset, value]], "assigned": True})

    for partition in range(PARTITIONS):
        records = [[it["offset"], int(it["value"])] for it in stored if it["partition"] == partition]
        history.append({"at": history[-1]["at"], "process": FINAL, "e": "final", "partition": partition, "start": 0, "records": records})
    return history


@pytest.mark.highwater_only
def test_kills(broker, cluster, chaos_binary):
    client = install("java-5")
    broker.create_topic(TOPIC, PARTITIONS)

    with client.start(broker, TOPIC, main="Load") as load:
        wait_for_flow(cluster, load, 0)
        pauses = [kill(cluster, load, cluster.leader(TOPIC))]
        pauses += [kill(cluster, load, cluster.coordinator(f"{TOPIC}-{group}")) for group in GROUPS]
        pauses.append(kill(cluster, load, cluster.leader(TOPIC)))

        load.feed(["stop"])
        wait_until("the producers to stop", lambda: "stopped\n" in load.out.read_text())
        stored = [json.loads(line) for line in cluster.highwater("consume", TOPIC, "--from", "earliest", "-o", "json")]
        expected = {(group, int(it["value"])) for group in GROUPS for it in stored}
        wait_until("both groups to receive all messages", lambda: expected <= {(it.kind, it.value) for it in read_events(load)})
        history = to_history(read_events(load), stored)

    verdict = check_history(chaos_binary, client.logs / "history.jsonl", history)
    assert verdict.returncode == 0, verdict.stdout + verdict.stderr
    del history[-1]["records"][1]
    with_loss = check_history(chaos_binary, client.logs / "injected-loss.jsonl", history)
    assert "lost write" in with_loss.stdout, "the checker did not detect the injected loss"

    seconds = ", ".join(f"{pause:.2f}" for pause in pauses)
    print(f"{verdict.stdout.strip()}; sends through the other nodes resumed after {seconds} s (target: {RESUME_TARGET_SECONDS} s)")
