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
import protocol
from clients import LACKS, NAMES, Client, NotRun
from cluster import Cluster, until

GROUPS_AND_ADMIN = [features.reads, features.rebalance, features.resume, features.admin]
COLUMNS = [*features.CODECS, *(feature.__name__ for feature in GROUPS_AND_ADMIN), "killed"]
# Clients at a time: most of a step is waiting, but a JVM that starts takes a core.
AT_ONCE = 3
BEGUN = time.monotonic()
# Mark and explanation, by row and column.
cells = {}


def attempt(cell, step, *arguments):
    if cell in LACKS:
        cells[cell] = "n/a", LACKS[cell]
        return None
    try:
        found = step(*arguments)
        cells[cell] = "ok", found if isinstance(found, str) else ""
        return found
    except NotRun as why:
        cells[cell] = "not run", str(why)
    except Exception as error:
        cells[cell] = "FAILED", str(error) or traceback.format_exc(-1)
        stage(f"FAILED: {', '.join(cell)}")


def stage(name):
    print(f"{time.monotonic() - BEGUN:4.0f} s  {name}", flush=True)


def side_by_side(steps):
    list(ThreadPoolExecutor(AT_ONCE).map(lambda step: attempt(*step), steps))


def kills(cluster, clients):
    def carry(load, cell, step, *arguments):
        attempt(cell, step, load, *arguments)
        load.is_over.set()

    steps = {features.Load(cluster, one.name): ((one.name, "killed"), features.killed, one) for one in clients}
    steps[features.Load(cluster, "history")] = ("broker", "checked_history"), history.judged
    with ThreadPoolExecutor(len(steps)) as pool:
        try:
            for load, step in steps.items():
                pool.submit(carry, load, *step)
                # One at a time: sixteen programs that start together starve the nodes.
                until(f"records to flow in {load.name}", lambda: load.is_over.is_set() or load.received)
            attempt(("broker", "kills"), lambda: f"{features.kill_under(cluster, steps)} nodes killed under load")
        finally:
            for load in steps:
                load.is_over.set()


def run(work, cluster, names):
    stage("installing clients")
    clients = [client for name in names if (client := attempt((name, "install"), Client, name, work, cluster))]
    stage("codecs")
    cluster.start()
    for codec in features.CODECS:
        cluster.create(codec)
    side_by_side(((one.name, codec), features.writes, cluster, one, codec) for codec in features.CODECS for one in clients)
    stage("groups and admin")
    side_by_side(((one.name, step.__name__), step, cluster, one) for step in GROUPS_AND_ADMIN for one in clients)
    side_by_side((("broker", step.__name__), step, cluster) for step in protocol.WITHOUT_FAULTS)
    stage("kills")
    kills(cluster, clients)
    for step in protocol.WITH_RESTARTS:
        attempt(("broker", step.__name__), step, cluster)
    stage("done")


def show(names):
    unreached = "not run", "the run ended early"
    print(f"\n{'client':17}" + "".join(f"{column:11}" for column in COLUMNS))
    for name in names:
        mark, why = cells.get((name, "install"), unreached)
        marks = "".join(f"{cells.get((name, column), unreached)[0]:11}" for column in COLUMNS)
        print(f"{name:17}" + (marks if mark == "ok" else f"{mark}: {why}"))
    print()
    for (row, column), (mark, why) in sorted(cells.items()):
        if row == "broker" or (why and column != "install"):
            print(f"{row}, {column.replace('_', ' ')}: {mark}" + (why and f": {why}"), flush=True)


def main(work, binary, *names):
    if unknown := set(names) - set(NAMES):
        sys.exit(f"no client {', '.join(unknown)}: choose from {', '.join(NAMES)}")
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
    show(names or NAMES)
    cluster.stop()
    # Threads of an interrupted run would wait out their patience.
    os._exit(any(mark == "FAILED" for mark, _ in cells.values()))


main(*sys.argv[1:])
