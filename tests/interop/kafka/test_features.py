"""Runs every feature with every client that supports it. The cases run concurrently, and each test waits for one."""

from concurrent.futures import ThreadPoolExecutor, wait
from itertools import product

import pytest

from interop.kafka import features, protocol
from interop.kafka.clients import NAMES, UNSUPPORTED, Client
from interop.kafka.features import CODECS

SHORT = ["confluent-kafka", "kafka-python", "broker"]
CASES = [
    *((name, feature) for feature in [*CODECS, "rebalance", "resume", "reads", "admin"] for name in NAMES),
    ("kafka-tools", "reassignment"),
    *(("broker", step.__name__) for step in protocol.WITHOUT_FAULTS),
]
# Number of concurrent cases: most of a case is spent waiting, but a starting JVM uses a whole core.
CONCURRENCY, SHORT_CONCURRENCY = 3, 8


def run(cluster, name, feature):
    if name == "broker":
        getattr(protocol, feature)(cluster)
    elif feature in CODECS:
        features.writes(cluster, Client(name, cluster), feature)
    else:
        getattr(features, feature)(cluster, Client(name, cluster))


@pytest.fixture(scope="module")
def outcomes(cluster, selected):
    for codec in CODECS:
        cluster.create(codec)

    pool = ThreadPoolExecutor(SHORT_CONCURRENCY if all(name in SHORT for name, _ in selected) else CONCURRENCY)
    try:
        # `reads` consumes what all clients have written.
        writes = [case for case in product(NAMES, CODECS) if case in selected or (case[0], "reads") in selected]
        written = {case: pool.submit(run, cluster, *case) for case in writes if case not in UNSUPPORTED}
        wait(written.values())
        yield written | {case: pool.submit(run, cluster, *case) for case in selected if case not in written}
    finally:
        pool.shutdown(cancel_futures=True)


@pytest.mark.parametrize(
    "case",
    [pytest.param(case, marks=[pytest.mark.short] * (case[0] in SHORT)) for case in CASES if case not in UNSUPPORTED],
    ids="-".join,
)
def test_feature(outcomes, case):
    outcomes[case].result()
