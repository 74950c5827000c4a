"""The cases of each client. A case is the function of that name in `frameworks`, `groups` or `transactions`."""

import time

import pytest

from interop.applications import frameworks, groups, transactions
from interop.applications.programs import install
from interop.cases import each_case, selected, thread_pool

# Number of concurrent cases: a starting JVM uses a whole core.
CONCURRENCY = 3
LIBRARY_CASES = """commit_and_abort fencing timeout copy copy_consumer_protocol rebalance protocol_change static_member
    pattern share_verdicts share_one_partition share_takeover""".split()
CASES = {
    "streams": ["restore", "exactly_once"],
    "connect": ["distributed"],
    "spring": ["transactional_listener"],
    "java": [*LIBRARY_CASES, "transaction_admin", "share_admin"],
    "confluent-kafka": LIBRARY_CASES,
    "franz-go": LIBRARY_CASES,
}
# Cases that run alone, after the others.
KILLING_NODES = {"streams": ["exactly_once_kills"], "java": ["kills"], "confluent-kafka": ["kills"], "franz-go": ["kills"]}


def run_case(broker, logs, name, case):
    function = (vars(frameworks) | vars(groups) | vars(transactions))[case]
    # A Kafka cluster outlives the run, and keeps its topics.
    function(broker, install(name, logs), f"{int(time.time()):x}-{name}-{case}")


@pytest.fixture(scope="module")
def outcomes(request, broker, logs):
    cases = selected(request, test_case)
    with thread_pool(CONCURRENCY) as pool:
        yield {(name, case): pool.submit(run_case, broker, logs, name, case) for name in cases for case in cases[name]}


@each_case(CASES)
def test_case(outcomes, name, case):
    outcomes[name, case].result()


@each_case(KILLING_NODES)
def test_killing_nodes(broker, logs, name, case):
    run_case(broker, logs, name, case)
