"""Runs every feature with every client, and prints the outcomes. `../run` starts it."""
import logging
import os
import shutil
import signal
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import features
import history
import outages
import protocol
from clients import NAMES, UNSUPPORTED, Client, NotRun
from cluster import Cluster, wait_until

GROUPS_AND_ADMIN = [features.reads, features.rebalance, features.resume, features.admin]
COLUMNS = [*features.CODECS, *(feature.__name__ for feature in GROUPS_AND_ADMIN), "killed"]
# Number of concurrent clients: most of a step is spent waiting, but a starting JVM uses a whole core.
CONCURRENCY = 3
STARTED = time.monotonic()
# Status and explanation of each cell, by row and column.
cells = {}


def attempt(cell, step, *arguments):
    if cell in UNSUPPORTED:
        cells[cell] = "n/a", UNSUPPORTED[cell]
        return None
    try:
        found = step(*arguments)
        cells[cell] = "ok", found if isinstance(found, str) else ""
        return found
    except NotRun as reason:
        cells[cell] = "not run", str(reason)
    except Exception as error:
        cells[cell] = "FAILED", str(error) or traceback.format_exc(-1)
        stage(f"FAILED: {', '.join(cell)}")


def stage(name):
    print(f"{time.monotonic() - STARTED:4.0f} s  {name}", flush=True)


def run_concurrently(steps):
    list(ThreadPoolExecutor(CONCURRENCY).map(lambda step: attempt(*step), steps))


def kills(cluster, clients):
    def run_load(load, cell, step, *arguments):
        attempt(cell, step, load, *arguments)
        load.finished.set()

    steps = {features.Load(cluster, client.name): ((client.name, "killed"), features.killed, client) for client in clients}
    steps[features.Load(cluster, "history")] = ("broker", "checked_history"), history.record_and_check
    with ThreadPoolExecutor(len(steps)) as pool:
        try:
            for load, step in steps.items():
                pool.submit(run_load, load, *step)
                # One at a time: sixteen programs that start together starve the nodes.
                wait_until(f"records to flow in {load.name}", lambda: load.finished.is_set() or load.received)
            attempt(("broker", "kills"), lambda: f"{features.kill_under_load(cluster, steps)} nodes killed under load")
        finally:
            for load in steps:
                load.finished.set()


def run(work, cluster, names):
    stage("installing clients")
    clients = [client for name in names if (client := attempt((name, "install"), Client, name, work, cluster))]
    stage("codecs")
    cluster.start()
    for codec in features.CODECS:
        cluster.create(codec)
    run_concurrently(((client.name, codec), features.writes, cluster, client, codec) for codec in features.CODECS for client in clients)
    stage("groups and admin")
    run_concurrently(((client.name, step.__name__), step, cluster, client) for step in GROUPS_AND_ADMIN for client in clients)
    with_tools = [(("broker", "reassignment"), features.reassignment, cluster, it) for it in clients if it.name == "kafka-tools"]
    run_concurrently(with_tools + [(("broker", step.__name__), step, cluster) for step in protocol.WITHOUT_FAULTS])
    stage("kills")
    kills(cluster, clients)
    for step in protocol.WITH_RESTARTS:
        attempt(("broker", step.__name__), step, cluster)
    stage("outages")
    attempt(("broker", "outages"), outages.outages, cluster, clients)
    stage("done")


def print_matrix(names):
    unreached = "not run", "the run ended early"
    print(f"\n{'client':17}" + "".join(f"{column:11}" for column in COLUMNS))
    for name in names:
        status, reason = cells.get((name, "install"), unreached)
        statuses = "".join(f"{cells.get((name, column), unreached)[0]:11}" for column in COLUMNS)
        print(f"{name:17}" + (statuses if status == "ok" else f"{status}: {reason}"))
    print()
    for (row, column), (status, reason) in sorted(cells.items()):
        if row == "broker" or (reason and column != "install"):
            print(f"{row}, {column.replace('_', ' ')}: {status}" + (reason and f": {reason}"), flush=True)


def main(work, binary, *names):
    if unknown := set(names) - set(NAMES):
        sys.exit(f"unknown client {', '.join(unknown)}; choose from {', '.join(NAMES)}")
    logs = Path(work) / "logs"
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir()
    logging.basicConfig(filename=logs / "driver.log")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    cluster = Cluster(Path(binary), logs / "nodes")
    try:
        run(Path(work), cluster, names or NAMES)
    except BaseException:
        cells["broker", "the run ended early"] = "FAILED", traceback.format_exc()
    print_matrix(names or NAMES)
    cluster.stop()
    # Exit immediately: the threads of an interrupted run would otherwise wait for their timeouts.
    os._exit(any(status == "FAILED" for status, _ in cells.values()))


main(*sys.argv[1:])
