"""Runs generated scenarios with the same client against Highwater and the original broker, and compares the results.

docs/reference/differences.md lists the allowed differences. Each original is installed and started, unless
`--original NAME=ADDRESS` names a running one, which needs the settings in `originals.py`.
"""
import json
import os
import time
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import pytest

from harness import Cluster, Program, options
from harness.tools import RUNNER, compile_java
from interop.cases import selected
from interop.differential import originals
from interop.differential.differences import Difference, compare, error_of, is_silent_loss, messages_of
from interop.differential.jms_scenarios import Jms
from interop.differential.kafka_scenarios import Kafka
from interop.differential.rocketmq_scenarios import RocketMq
from interop.differential.scenario import PREFIX, Step

USUAL_SEEDS, FULL_SEEDS = 5, 60
# The number of concurrent scenarios, and the timeout for that many, in seconds.
JOBS, JOBS_TIMEOUT = 30, 1200
# A running broker still has the topics of earlier runs.
RUN = f"r{int(time.time()) % 0x100000:05x}"
# By seed: for each step, what the client observed on the original and on Highwater.
Observations = dict[int, list[list[Any]]]


@dataclass(frozen=True)
class Protocol:
    generator: type[Kafka | RocketMq | Jms]
    java_class: str
    listeners: list[str]


PROTOCOLS = {
    "kafka": Protocol(Kafka, "KafkaSteps", ["kafka"]),
    "rocketmq": Protocol(RocketMq, "RocketMqSteps", ["rocketmq", "rocketmq_grpc"]),
    "artemis": Protocol(Jms, "JmsSteps", ["amqp"]),
}


def seeds() -> range:
    if chosen := os.environ.get("HIGHWATER_SEEDS"):
        first, end = map(int, chosen.split(".."))
        return range(first, end)
    return range(1, 1 + (int(os.environ.get("HIGHWATER_EFFORT") or 0) * FULL_SEEDS or USUAL_SEEDS))


def generate(protocol: Protocol, seed: int) -> list[Step]:
    scenario = protocol.generator(seed)
    scenario.generate()
    steps: list[Step] = json.loads(json.dumps(scenario.steps).replace(PREFIX, f"{RUN}s{seed}"))
    return steps


@pytest.fixture(scope="module", params=PROTOCOLS)
def name(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def observed(request: pytest.FixtureRequest, name: str) -> Observations:
    """Starts both brokers, and runs all selected scenarios."""
    protocol, logs = PROTOCOLS[name], options.new_directory(name)
    chosen = [int(case) for case in selected(request, test_seed)[name]]
    scenarios = logs / "scenarios.jsonl"
    scenarios.write_text("".join(json.dumps({"seed": it, "steps": generate(protocol, it)}) + "\n" for it in chosen))

    sources = [originals.SOURCES / f"{it}.java" for it in ("Lockstep", protocol.java_class)]
    class_path = compile_java(originals.SOURCES / "pom.xml", name, RUNNER, *sources)
    with ExitStack() as stack:
        original = options.originals.get(name) or stack.enter_context(originals.start(name, logs / "original"))
        cluster = stack.enter_context(Cluster(1, {"retention": {"check_ms": 1000}}, directory=logs / "highwater"))
        highwater = ",".join(cluster.address(1, kind) for kind in protocol.listeners)

        command = [*originals.java(logs, class_path), "-Drocketmq.client.rebalance.waitInterval=2000", "Lockstep"]
        command += [protocol.java_class, str(scenarios), str(JOBS), original, highwater]
        client = stack.enter_context(Program(command, logs / "client"))
        client.finish(JOBS_TIMEOUT * max(1, len(chosen) / JOBS))

    results = (json.loads(line.removeprefix("result ")) for line in client.printed() if line.startswith("result "))
    return {result["seed"]: result["observations"] for result in results}


def without_common(one: Any, other: Any) -> Any:
    """Returns the parts of an observation that the other does not have, and the ids of their messages."""
    if isinstance(one, dict) and isinstance(other, dict):
        kept = [key for key in one if key == "id" or key not in other or one[key] != other[key]]
        return {key: without_common(one[key], other.get(key)) for key in kept}
    if isinstance(one, list) and isinstance(other, list) and one and isinstance(one[0], dict):
        if [it["id"] for it in one] != [it["id"] for it in other]:
            return [it["id"] for it in one]
        return [without_common(it, match) for it, match in zip(one, other, strict=True) if it != match]
    return one


def report(broker: str, seed: int, difference: Difference) -> str:
    loss = ": Highwater misses messages" if is_silent_loss(difference) else ""
    lines = [f"{broker}, seed {seed}, step {difference.index}{loss}"]
    for name, value in [
        ("step", difference.step),
        (broker, without_common(difference.original, difference.highwater)),
        ("highwater", without_common(difference.highwater, difference.original)),
    ]:
        lines.append(f"  {name:10} {json.dumps(value, ensure_ascii=False)[:600]}")
    replay = f"HIGHWATER_SEEDS={seed}..{seed + 1} tests/run full differential --binary {options.binary}"
    return "\n".join([*lines, f"  {'replay':10} {replay} -- -k {broker}"])


@pytest.mark.parametrize("case", seeds())
def test_seed(observed: Observations, name: str, case: int) -> None:
    verdict = compare(name, generate(PROTOCOLS[name], case), observed[case])
    # What the original delivered and rejected, which shows that the scenario is not vacuous.
    messages = sum(len(messages_of(original)) for original, _ in observed[case])
    errors = sum(error_of(original) is not None for original, _ in observed[case])
    print(f"{len(observed[case])} steps, {messages} messages, {errors} errors; allowed: {sorted(verdict.allowed)}")
    if verdict.difference:
        pytest.fail(report(name, case, verdict.difference), pytrace=False)
