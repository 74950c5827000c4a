"""Runs the scenarios of each chosen broker, and reports the differences."""
import argparse
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
import tomllib
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import originals
from clients import NotRun
from cluster import Cluster
from differences import Difference, check_manual, compare, error_of, is_silent_loss, messages_of
from jms_scenarios import Jms
from kafka_scenarios import Kafka
from rocketmq_scenarios import RocketMq
from scenario import PREFIX, Step

PORT, KAFKA_PORT = 9120, 9132


@dataclass(frozen=True)
class Protocol:
    generator: type[Kafka | RocketMq | Jms]
    java_class: str
    # The keys of Highwater's addresses in `dev.toml`.
    listeners: list[str]


PROTOCOLS = {
    "kafka": Protocol(Kafka, "KafkaSteps", ["kafka"]),
    "rocketmq": Protocol(RocketMq, "RocketMqSteps", ["rocketmq", "rocketmq_grpc"]),
    "artemis": Protocol(Jms, "JmsSteps", ["amqp"]),
}


@dataclass
class Summary:
    broker: str
    seeds: int = 0
    steps: int = 0
    # What the original delivered and rejected, which shows that the scenarios are not vacuous.
    messages: int = 0
    errors: int = 0
    seconds: int = 0
    # The number of seeds by id.
    allowed: Counter[str] = field(default_factory=Counter)
    differences: list[dict[str, Any]] = field(default_factory=list)


def log(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def parse_seeds(text: str) -> range:
    first, _, last = text.partition("..")
    if seeds := range(int(first), int(last or first) + 1):
        return seeds
    raise argparse.ArgumentTypeError(f"{text} is empty")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/interop/differential/run")
    parser.add_argument("binary", type=lambda it: Path(it).resolve(), help="the program `highwater`")
    for broker in PROTOCOLS:
        address = "NAME_SERVER,PROXY" if broker == "rocketmq" else "HOST:PORT"
        parser.add_argument(f"--{broker}", nargs="?", const="", metavar=address, help="without an address, starts one")
    parser.add_argument("--seeds", type=parse_seeds, default="1..30", metavar="A..B", help="inclusive; default 1..30")
    parser.add_argument("--jobs", type=int, default=30, help="concurrent scenarios; default 30")
    parser.add_argument("-o", "--output", choices=["table", "json"], default="table")
    return parser.parse_args(sys.argv[2:])


def generate(protocol: Protocol, seed: int, run: str) -> list[Step]:
    scenario = protocol.generator(seed)
    scenario.generate()
    steps: list[Step] = json.loads(json.dumps(scenario.steps).replace(PREFIX, f"{run}s{seed}"))
    return steps


@contextmanager
def start_highwater(binary: Path, directory: Path, protocol: Protocol) -> Iterator[str]:
    os.environ["HIGHWATER__RETENTION__CHECK_MS"] = "1000"
    cluster = Cluster(binary, directory, PORT, KAFKA_PORT, nodes=(1,))
    try:
        cluster.start()
        (node,) = tomllib.loads((directory / "dev.toml").read_text())["node"]
        yield ",".join(node[it] for it in protocol.listeners)
    finally:
        cluster.stop()


def observe(broker: str, arguments: argparse.Namespace, work: Path, logs: Path) -> Iterator[dict[str, Any]]:
    """Starts both brokers, runs the scenarios in `logs`, and yields the result of each."""
    protocol = PROTOCOLS[broker]
    sources = [originals.SOURCES / f"{it}.java" for it in ("Lockstep", protocol.java_class)]
    class_path = originals.install(work / f"{broker}-client", originals.SOURCES / "pom.xml", broker, *sources)
    with ExitStack() as stack:
        original = getattr(arguments, broker)
        original = original or stack.enter_context(originals.start(broker, work / f"{broker}-server", logs / broker))
        highwater = stack.enter_context(start_highwater(arguments.binary, logs / "highwater", protocol))

        command = [*originals.java(logs, class_path), "-Drocketmq.client.rebalance.waitInterval=2000", "Lockstep"]
        command += [protocol.java_class, str(logs / "scenarios.jsonl"), str(arguments.jobs), original, highwater]
        errors = stack.enter_context((logs / "client.log").open("w"))
        results = stack.enter_context((logs / "observations.jsonl").open("w"))
        client = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=errors, encoding="utf-8"))
        stack.callback(client.kill)
        for line in client.stdout or []:
            if line.startswith("result "):
                print(line.removeprefix("result "), end="", file=results, flush=True)
                yield json.loads(line.removeprefix("result "))
        assert client.wait() == 0, f"the client failed: {(logs / 'client.log').read_text()[-3000:]}"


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


def report(broker: str, seed: int, difference: Difference, replay: str) -> None:
    loss = ": Highwater misses messages" if is_silent_loss(difference) else ""
    log(f"{broker}, seed {seed}, step {difference.index}{loss}")
    for name, value in [
        ("step", difference.step),
        (broker, without_common(difference.original, difference.highwater)),
        ("highwater", without_common(difference.highwater, difference.original)),
    ]:
        log(f"  {name:10} {json.dumps(value, ensure_ascii=False)[:600]}")
    log(f"  {'replay':10} {replay}")


def run_broker(broker: str, arguments: argparse.Namespace, work: Path) -> Summary:
    started = time.monotonic()
    logs = work / f"{broker}-logs"
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    # A running broker still has the topics of earlier runs.
    run = f"r{int(time.time()) % 0x100000:05x}"
    scenarios = {seed: generate(PROTOCOLS[broker], seed, run) for seed in arguments.seeds}
    lines = (json.dumps({"seed": seed, "steps": steps}) + "\n" for seed, steps in scenarios.items())
    (logs / "scenarios.jsonl").write_text("".join(lines))

    log(f"{broker}: starting {len(scenarios)} scenarios; logs in {logs}")
    summary = Summary(broker)
    for result in observe(broker, arguments, work, logs):
        seed, observations = result["seed"], result["observations"]
        verdict = compare(broker, scenarios[seed], observations)
        summary.seeds += 1
        summary.steps += len(observations)
        summary.messages += sum(len(messages_of(original)) for original, _ in observations)
        summary.errors += sum(error_of(original) is not None for original, _ in observations)
        summary.seconds = round(time.monotonic() - started)
        summary.allowed.update(verdict.allowed)
        if verdict.difference:
            options = [str(arguments.binary), f"--{broker}", getattr(arguments, broker), "--seeds", str(seed)]
            replay = shlex.join(["tests/interop/differential/run", *filter(None, options)])
            summary.differences.append({"seed": seed, "replay": replay} | asdict(verdict.difference))
            report(broker, seed, verdict.difference, replay)
        if summary.seeds % 10 == 0:
            progress = f"{summary.seeds} of {len(scenarios)} seeds, {len(summary.differences)} differ"
            log(f"{summary.seconds:4} s  {broker}: {progress}")
    assert summary.seeds == len(scenarios), f"only {summary.seeds} of {len(scenarios)} scenarios have a result"
    return summary


def print_table(summaries: list[Summary]) -> None:
    row = "{:10}{:>6}{:>7}{:>10}{:>8}{:>9}{:>11}  {}".format
    print(row("BROKER", "SEEDS", "STEPS", "MESSAGES", "ERRORS", "SECONDS", "DIFFERENT", "ALLOWED"))
    for it in summaries:
        allowed = ", ".join(f"{name} ({count})" for name, count in sorted(it.allowed.items())) or "-"
        print(row(it.broker, it.seeds, it.steps, it.messages, it.errors, it.seconds, len(it.differences), allowed))


def main() -> int:
    arguments = parse_arguments()
    check_manual()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(130))
    summaries = []
    for broker in [it for it in PROTOCOLS if getattr(arguments, it) is not None] or PROTOCOLS:
        try:
            summaries.append(run_broker(broker, arguments, Path(sys.argv[1]) / "differential"))
        except NotRun as reason:
            log(f"{broker}: not run: {reason}")

    if arguments.output == "json":
        print(json.dumps([vars(it) for it in summaries], indent=2))
    else:
        print_table(summaries)
    return int(any(it.differences for it in summaries))


if __name__ == "__main__":
    sys.exit(main())
