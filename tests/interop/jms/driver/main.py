"""Runs the selected cases with their clients, and prints the outcomes. `../run` starts it."""
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import steps
import suite
from bench import bench, bench_queue_creation
from cluster import NODES
from outcomes import attempt, stage
from programs import Broker, Client, install

PORTS = 9020, 9062
# Number of concurrent clients: most of a case is spent waiting, but a starting JVM uses a whole core.
CONCURRENCY = 2
GUIDE = "guide"
# Steps of the driver that need Highwater. They run one at a time, in this order, after all other cases.
STEPS = {"matrix": steps.matrix, "kills": steps.kills, "chaos": steps.chaos, "login": steps.login}
QPID = """message_types properties competing browser listener temporary subscribers durable shared no_local client_id recover
    dups_ok selector priority expiry delay groups dead_letter prefetch transaction guide login""".split()
AMQP = ["round_trip", "outcomes", "selector"]
ALL = {
    "qpid": [*QPID, "kills"],
    "spring": ["transacted_listener", "request_reply", "chaos"],
    "rhea": [*AMQP, "drain"],
    # Its drain grants no credit, and Artemis does not respond to that.
    "go-amqp": AMQP,
    "protocols": ["matrix"],
}
SHORT = {"qpid": QPID, "protocols": ["matrix"]}


def run_client(broker: Broker, name: str, selected: list[str], work: Path, logs: Path) -> Client | None:
    """Installs a client, and runs its cases that any broker can pass. Returns it if it was installed."""
    client: Client | None = attempt((name, "install"), install, name, work, logs)
    if not client:
        return None

    if cases := [case for case in selected if case not in (GUIDE, *STEPS)]:
        stage(name)
        # Artemis keeps the destinations of earlier runs.
        suite.record_outcomes(name, cases, client.start(broker, f"{name}-{int(time.time()):x}", *cases))
    if GUIDE in selected:
        attempt((name, GUIDE), steps.guide, broker, client)
    return client


def run(broker: Broker, selection: suite.Selection, work: Path, logs: Path) -> None:
    installed = ThreadPoolExecutor(CONCURRENCY).map(lambda name: run_client(broker, name, selection[name], work, logs), selection)
    clients = [client for client in installed if client]
    for name, step in STEPS.items():
        for client in clients:
            if name in selection[client.name]:
                stage(name)
                attempt((client.name, name), step, broker, broker.cluster, client)


def main() -> None:
    parser = suite.new_parser("jms", ALL)
    parser.add_argument("--artemis", metavar="HOST:PORT", help="the AMQP address of a running Artemis")
    parser.add_argument("--seconds", type=float, default=1.5, help="the length of each measurement of the benchmark")
    parser.add_argument("--idle", type=int, default=10_000, metavar="N", help="the benchmark's idle consumers and temporary queues")
    parser.add_argument("--queues", action="store_true", help="with --bench, measure the time to create queues instead")
    arguments = parser.parse_args()
    if not arguments.bench and bool(arguments.binary) == bool(arguments.artemis):
        parser.error("give either a binary or --artemis")
    selection = suite.select(parser, ALL, SHORT, list(STEPS))
    artemis = Broker([arguments.artemis]) if arguments.artemis else None

    def run_selected(new_cluster: suite.NewCluster, logs: Path) -> None:
        if arguments.bench and arguments.queues:
            bench_queue_creation(install("bench", arguments.work, logs), new_cluster, artemis)
        elif arguments.bench:
            bench(install("bench", arguments.work, logs), new_cluster, artemis, arguments.seconds, arguments.idle)
        else:
            # On a starved machine, nodes suspect each other and leaders change, which JMS clients see as redeliveries and
            # closed connections. A single node keeps CI deterministic.
            nodes = (1,) if arguments.short else NODES
            run(artemis or Broker.start(new_cluster(nodes)), selection, arguments.work, logs)

    suite.run_and_exit("jms", arguments, selection, PORTS, run_selected)


main()
