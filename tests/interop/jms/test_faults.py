"""Kills nodes under the load of JMS applications."""
import re
from collections.abc import Iterator
from typing import Any

import pytest

from harness import Program, wait_until
from harness.kafka import KafkaCluster
from interop.jms.programs import install
from interop.steps import check_history, run_chaos

pytestmark = pytest.mark.highwater_only


def events(program: Program, kind: str) -> list[int]:
    program.check(None)
    return [int(it) for it in re.findall(rf"^{kind} (\d+)\n", program.out.read_text(), re.M)]


def wait_for_more(program: Program, *kinds: str) -> None:
    before = {kind: len(events(program, kind)) for kind in kinds}
    wait_until(f"more of {kinds}", lambda: all(len(events(program, kind)) > before[kind] + 10 for kind in kinds))


def stop(program: Program) -> None:
    program.feed(["stop"])
    wait_until("the producers to stop", lambda: events(program, "stopped"))


def stored(cluster: KafkaCluster, topic: str) -> list[int]:
    return [int(it) for it in cluster.highwater("consume", topic, "--from", "earliest")]


def send_events(confirmed: list[int], stored: list[int]) -> Iterator[dict[str, Any]]:
    """AMQP reports no offsets, and a failover repeats sends. So offsets count first copies, in the order of sending."""
    for offset, number in enumerate(sorted({*confirmed, *stored})):
        record = {"partition": 0, "value": number}
        yield record | {"e": "send"}
        yield record | ({"e": "send_ok", "offset": offset, "epoch": 2**31} if number in confirmed else {"e": "send_info"})
    yield {"e": "final", "partition": 0, "start": 0, "records": list(enumerate(dict.fromkeys(stored)))}


def transaction_events(began: list[int], committed: list[int], records: list[tuple[str, int]]) -> list[dict[str, Any]]:
    """Qpid JMS reports an interrupted commit as rolled back, so a failed commit counts as unknown."""
    steps: list[dict[str, Any]] = [{"step": "began", "first": it, "records": 2} for it in began]
    steps += [{"step": "ended", "first": it, "is_committed": True} for it in committed]
    for index, (topic, number) in enumerate(records):
        ids = {"id": number, "source": None} if topic == "jobs" else {"id": 2**40 + index, "source": number}
        steps.append({"step": "stored", "topic": topic} | ids)
    return [{"e": "transaction"} | it for it in [*steps, {"step": "audited"}]]


def test_kills(broker, cluster, chaos_binary):
    """Kills each node twice under the load of `Load.java`, and gives its history to `highwater-chaos check`."""
    client = install("qpid")
    with client.start(broker, "kills", main="Load") as load:
        wait_for_more(load, "confirmed", "committed", "copied")
        for node in cluster.nodes * 2:
            cluster.kill(node)
            wait_for_more(load, "confirmed", "committed", "copied")
        stop(load)
        confirmed, began, committed = (events(load, kind) for kind in ("confirmed", "began", "committed"))

        # An interrupted transaction may still complete, and hides later records until it ends.
        def read_when_copied() -> list[tuple[str, int]]:
            jobs = stored(cluster, "kills-even") + stored(cluster, "kills-odd")
            results = stored(cluster, "kills-results")
            is_copied = set(results) == set(jobs) and {committed[-1], committed[-1] + 1} <= set(jobs)
            return [("jobs", it) for it in jobs] + [("results", it) for it in results] if is_copied else []

        records = wait_until("a result for each job, and no other", read_when_copied)
    plain = stored(cluster, "kills-plain")
    history = [{"e": "real_time"}, *send_events(confirmed, plain), *transaction_events(began, committed, records)]
    history = [{"at": 0, "process": 0} | it for it in history]
    verdict = check_history(chaos_binary, client.logs / "history.jsonl", history)
    assert verdict.returncode == 0, verdict.stdout + verdict.stderr
    torn = check_history(chaos_binary, client.logs / "injected-loss.jsonl", [it for it in history if it.get("id") != committed[0]])
    assert "torn transaction" in torn.stdout, "the checker did not detect the injected loss"

    repeated = len(plain) - len(set(plain))
    print(f"{len(confirmed):,} sends confirmed, {repeated} stored twice; {len(committed):,} of {len(began):,} commits confirmed")


@pytest.mark.usefixtures("chaos_binary")
def test_chaos(broker, cluster):
    """Runs the Spring Boot application while `highwater chaos` kills nodes."""
    client = install("spring")
    with client.start(broker, "application") as application:
        wait_for_more(application, "confirmed")
        run_chaos(cluster, client.logs)
        wait_for_more(application, "confirmed")
        stop(application)

        inputs = sorted(stored(cluster, "application-input"))
        assert set(inputs) >= set(events(application, "confirmed")), "a confirmed message is not stored"
        wait_until("exactly one output for each input", lambda: sorted(stored(cluster, "application-output")) == inputs)
    print(f"{len(inputs):,} messages copied")
