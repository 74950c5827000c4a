"""The clients of RocketMQ and AMQP, and the scenarios that each runs. The manual's table of clients is made from it.

A *case* passes on the original broker too. Every client also runs `failover`; see `failover.py`.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from interop.cases import Cases

HIGHWATER_ONLY = ["shared_log", "alternatives", "foreign_lookup", "activemq_names"]


@dataclass(frozen=True)
class Row:
    package: str
    version: str
    language: str
    # How the manual tells this client the addresses of several nodes.
    addresses: str
    cases: Sequence[str]
    # What `failover` does besides sending and handling messages, of which some fail at first.
    failover: Sequence[str] = ()
    retries_in_failover: bool = True


def words(text: str) -> list[str]:
    return text.split()


LIST, BALANCER = "List", "Load balancer"
EVERYTHING = ["transaction", "request_reply"]
JAVA_REMOTING = words("""
    sync async one_way batch compressed auto_create namespace delay transaction check_back request_reply long_poll
    assign_seek lite_subscribe broadcast rebalance orderly resume retry orderly_dead_letter tag_filter sql_filter
    admin_topics admin_groups admin_progress shared_log""")
GO_REMOTING = words("""
    sync async one_way batch compressed auto_create delay transaction broadcast orderly retry tag_filter sql_filter""")
# It can drop a one-way send while it connects, and RocketMQ 5.5 does not unpack its batches.
CPP_REMOTING = words("sync async compressed delay orderly pull retry tag_filter")
SPRING_REMOTING = words("transaction request_reply orderly retry tag_filter")
GRPC = words("simple push fifo delay transaction invisible_duration retry tag_filter")
JAVA_GRPC = [*GRPC, "large_body", "sql_filter", "shared_log"]
RUST_GRPC = words("simple fifo delay transaction retry tag_filter sql_filter")

REMOTING_CLIENTS = {
    "java-5": Row("rocketmq-client", "5.5.1", "Java", LIST, JAVA_REMOTING, EVERYTHING),
    "java-4": Row("rocketmq-client", "4.9.8", "Java", LIST, JAVA_REMOTING, EVERYTHING),
    "spring": Row("rocketmq-spring-boot-starter", "2.3.6", "Java", LIST, SPRING_REMOTING, EVERYTHING),
    "go": Row("rocketmq-client-go", "2.1.3", "Go", LIST, GO_REMOTING, ["transaction"]),
    # It commits past a message whose send-back has failed.
    "python-remoting": Row("rocketmq", "0.4.4", "Python, on the C++ client", LIST, CPP_REMOTING, [], False),
    "rust": Row("rocketmq-client-rust", "1.0.0", "Rust", LIST, [*GO_REMOTING, "request_reply"], EVERYTHING),
}
GRPC_CLIENTS = {
    "java-grpc": Row("rocketmq-client-java", "5.2.2", "Java", LIST, JAVA_GRPC, ["transaction"]),
    "go-grpc": Row("rocketmq-clients/golang", "5.1.4", "Go", BALANCER, [*GRPC, "priority"], ["transaction"]),
    "python-grpc": Row("rocketmq-python-client", "5.1.2", "Python", LIST, [*GRPC, "priority"], ["transaction"]),
    "node": Row("rocketmq-client-nodejs", "1.0.8", "Node.js", BALANCER, GRPC, ["transaction"]),
    "rust-grpc": Row("rocketmq", "5.0.0", "Rust", LIST, RUST_GRPC, ["transaction"]),
}
ROCKETMQ_CLIENTS = REMOTING_CLIENTS | GRPC_CLIENTS

FAILOVER_URL, OWN_LOOP = "`failover:` URL", "A loop in the application"
QPID = words("""
    message_types properties competing browser listener temporary subscribers durable shared no_local client_id recover
    dups_ok selector priority expiry delay groups dead_letter prefetch transaction duplicate_id wildcards named_queue
    activemq_names""")
AMQP = words("round_trip outcomes selector")
AMQP_CLIENTS = {
    "qpid": Row("qpid-jms-client", "2.11.0", "Java", FAILOVER_URL, QPID, EVERYTHING),
    "spring": Row(
        "spring-boot-starter-jms", "4.2.1", "Java", FAILOVER_URL, ["transacted_listener", "request_reply"], EVERYTHING
    ),
    "camel": Row("camel-jms", "4.22.3", "Java", FAILOVER_URL, ["transacted_route", "request_reply"], EVERYTHING),
    "proton": Row("python-qpid-proton", "0.40.0", "Python", "`urls`", [*AMQP, "plain_subscribers"]),
    "rhea": Row("rhea", "3.0.5", "Node.js", "`connection_details`", [*AMQP, "drain"]),
    # Its drain grants no credit, and Artemis does not respond to that.
    "go-amqp": Row("go-amqp", "1.7.0", "Go", OWN_LOOP, AMQP),
}


def cases_of(clients: dict[str, Row]) -> Cases:
    return {name: row.cases for name, row in clients.items()}


def table(clients: dict[str, Row]) -> str:
    def listed(names: Sequence[str]) -> str:
        return ", ".join(name.replace("_", " ") for name in names if name not in HIGHWATER_ONLY)

    lines = ["| Client | Language | Several nodes | Scenarios | Also while nodes die |", "|---|---|---|---|---|"]
    for row in clients.values():
        failover = listed(["send", *["retry"] * row.retries_in_failover, *row.failover])
        cells = [f"`{row.package}` {row.version}", row.language, row.addresses, listed(row.cases), failover]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"
