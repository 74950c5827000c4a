"""Runs every feature with every client, and prints the outcomes. `../run` starts it."""
import copy
import logging
import os
import shutil
import signal
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path

import features
import history
import outages
import protocol
import security
from clients import NAMES, Client
from cluster import Cluster, wait_until
from outcomes import attempt, cells, print_details, stage

GROUPS_AND_ADMIN = [features.reads, features.rebalance, features.resume, features.admin]
COLUMNS = [*features.CODECS, *(feature.__name__ for feature in GROUPS_AND_ADMIN), "killed"]
LOGIN_COLUMNS = [*security.MECHANISMS, "renewal"]
# The clients whose logins a run tests unless it is limited to security.
DEFAULT_LOGIN_CLIENTS = ["java", "confluent-kafka", "kcat"]
SHORT_CLIENTS = ["confluent-kafka", "kafka-python"]
# Number of concurrent clients: most of a step is spent waiting, but a starting JVM uses a whole core.
CONCURRENCY = 3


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


def run(cluster, clients, is_short):
    stage("codecs")
    cluster.start()
    for codec in features.CODECS:
        cluster.create(codec)
    run_concurrently(((client.name, codec), features.writes, cluster, client, codec) for codec in features.CODECS for client in clients)
    stage("groups and admin")
    run_concurrently(((client.name, step.__name__), step, cluster, client) for step in GROUPS_AND_ADMIN for client in clients)
    with_tools = [(("broker", "reassignment"), features.reassignment, cluster, it) for it in clients if it.name == "kafka-tools"]
    run_concurrently(with_tools + [(("broker", step.__name__), step, cluster) for step in protocol.WITHOUT_FAULTS])
    if is_short:
        return
    stage("kills")
    kills(cluster, clients)
    for step in protocol.WITH_RESTARTS:
        attempt(("broker", step.__name__), step, cluster)
    stage("outages")
    attempt(("broker", "outages"), outages.outages, cluster, clients)
    cluster.stop()


def run_security(cluster, clients, is_complete):
    stage("security")
    clients = {client.name: copy.copy(client) for client in clients}
    for client in clients.values():
        client.cluster = cluster
    if not attempt(("broker", "security_switched_on"), security.switch_on, cluster):
        return

    with security.Java(clients["java"]) if "java" in clients else nullcontext() as java:
        def log_in(client):
            for mechanism in security.MECHANISMS:
                attempt((client.name, mechanism), security.logs_in, client, java, mechanism)
            attempt((client.name, "renewal"), security.reauthenticates, client, java)

        list(ThreadPoolExecutor(CONCURRENCY).map(log_in, (clients[name] for name in login_clients(clients, is_complete))))
        stage("isolation and revocation")
        for step in security.isolation, security.revocation:
            attempt(("broker", step.__name__), step, cluster, clients, java)
    if is_complete:
        stage("Kafka's security tools")
        attempt(("broker", "security_tools"), security.tools, cluster, clients)


def login_clients(names, is_complete):
    return [name for name in names if name in DEFAULT_LOGIN_CLIENTS or (is_complete and name != "kafka-tools")]


def print_matrix(names, columns):
    unreached = "not run", "the run ended early"
    print(f"\n{'client':17}" + "".join(f"{column:12}" for column in columns))
    for name in names:
        status, reason = cells.get((name, "install"), unreached)
        statuses = "".join(f"{cells.get((name, column), unreached)[0]:12}" for column in columns)
        print(f"{name:17}" + (statuses if status == "ok" else f"{status}: {reason}"))


def main(work, binary, *names):
    only_security, is_short = "security" in names, "--short" in names
    names = [name for name in names if name not in ("security", "--short")] or (SHORT_CLIENTS if is_short else NAMES)
    if unknown := set(names) - set(NAMES):
        sys.exit(f"unknown client {', '.join(unknown)}; choose from {', '.join(NAMES)}")
    logs = Path(work) / "logs"
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir()
    logging.basicConfig(filename=logs / "driver.log")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    cluster = Cluster(Path(binary), logs / "nodes")
    secured = security.SecuredCluster(Path(binary), logs / "secured")
    try:
        stage("installing clients")
        clients = [client for name in names if (client := attempt((name, "install"), Client, name, Path(work), cluster))]
        if not only_security:
            run(cluster, clients, is_short)
        if not is_short:
            run_security(secured, clients, only_security)
        stage("done")
    except BaseException:
        cells["broker", "the run ended early"] = "FAILED", traceback.format_exc()
    if not only_security:
        print_matrix(names, [column for column in COLUMNS if not (is_short and column == "killed")])
    if not is_short:
        print_matrix(login_clients(names, only_security), LOGIN_COLUMNS)
    print_details()
    cluster.stop()
    secured.stop()
    # Exit immediately: the threads of an interrupted run would otherwise wait for their timeouts.
    os._exit(any(status == "FAILED" for status, _ in cells.values()))


main(*sys.argv[1:])
