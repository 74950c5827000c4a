"""Two teams move from an open cluster to enforced ACLs, with the commands of the manual.

Meanwhile their applications of every protocol send and receive. Then each team tries its own topics, and the other's.
"""
import json
import re
import textwrap
from collections.abc import Callable
from contextlib import closing

from confluent_kafka import KafkaException

from harness import ROOT, TIMEOUT, wait_until
from interop.migration.applications import (
    LISTENERS,
    PROTOCOLS,
    Application,
    Clients,
    Login,
    errors,
    received,
    sent,
    topic_of,
)
from interop.migration.nodes import Nodes, Rejected

GUIDE = ROOT / "docs/operations/security.md"
TEAMS = {"shop": "bank", "bank": "shop"}
APPLICATIONS = [(team, protocol) for team in TEAMS for protocol in PROTOCOLS]
TRANSACTIONAL = [(team, protocol) for team, protocol in APPLICATIONS if protocol != "native"]
REJECTIONS = ("would_deny", "denied", "login_failed")


def guide_step(number: int) -> str:
    commands = re.search(rf"^{number}\. \*\*.*?```sh\n(.*?) *```", GUIDE.read_text(), re.M | re.S)
    assert commands, f"{GUIDE} has no commands for step {number}"
    return textwrap.dedent(commands[1])


def stored_name(team: str, protocol: str) -> str:
    return topic_of(team, protocol).replace("%", "..")


def assert_denied(action: Callable[..., object], *arguments: object) -> None:
    try:
        action(*arguments)
    except (Rejected, KafkaException) as error:
        # A topic that a client may not describe looks like one that does not exist.
        denial = r"denied|not allowed|authoriz|forbidden|not.?found|not exist|no route|failed delivery"
        assert re.search(denial, str(error), re.I), f"{arguments} failed for another reason: {error}"
    else:
        raise AssertionError(f"{arguments} was allowed")


class Story:
    def __init__(self, nodes: Nodes, clients: Clients) -> None:
        self.nodes, self.clients = nodes, clients
        self.running: dict[tuple[str, str], Application] = {}
        # The audit events up to the move of the last application.
        self.earlier: list[dict[str, str]] = []

    def old_login(self, team: str, protocol: str) -> Login:
        # One team has used TLS before, and a user name that the new cluster will have too.
        return Login("" if protocol == "native" else team.replace("shop", "legacy"), "old-secret", tls=team == "bank")

    def new_login(self, team: str, protocol: str) -> Login:
        if protocol in ("remoting", "grpc"):
            key = dict(line.split("=", 1) for line in (self.nodes.directory / f"{team}.key").read_text().split())
            return Login(key["accessKey"], key["secretKey"])
        return Login(team, (self.nodes.directory / f"{team}.password").read_text().strip())

    def restart_applications(self, login_of: Callable[[str, str], Login]) -> None:
        for team, protocol in APPLICATIONS:
            if previous := self.running.get((team, protocol)):
                previous.stop()
            application = Application(self.clients, protocol, topic_of(team, protocol), login_of(team, protocol))
            self.running[team, protocol] = application
            # Clients that all start at once miss their own timeouts.
            application.has_started.wait(TIMEOUT)

    def check_traffic(self, description: str) -> None:
        """Waits until each application has sent more, and has received all that was sent to its topic."""
        counts = {it.topic: len(sent[it.topic]) for it in self.running.values()}
        wait_until("sends", lambda: errors or all(len(sent[it]) > count + 2 for it, count in counts.items()))
        expected = {topic: set(sent[topic]) for topic in counts}
        try:
            wait_until("deliveries", lambda: errors or all(expected[it] <= received[it] for it in expected))
        except AssertionError:
            errors.extend(f"{it} lacks {lost}" for it in expected if (lost := expected[it] - received[it]))
        assert not errors, f"{description}: {errors}"
        print(description)

    def commit(self, protocol: str, topic: str, login: Login, transactional_id: str) -> None:
        with self.clients.open(protocol, topic, login, transactional_id) as send:
            for _ in range(3):
                send(body := f"{login.user}-{next(Application.numbers)}")
                sent[topic].add(body)

    def run_open_cluster(self) -> None:
        self.nodes.shell("highwater topic create shop.orders")
        for team, protocol in APPLICATIONS:
            self.nodes.shell(f"highwater topic create {stored_name(team, protocol)} --partitions 3")
        for team in TEAMS:
            self.nodes.shell(f"""highwater topic create {team}.jobs --queue {team}.billing --attempts 1
                echo poison | highwater produce {team}.jobs
                highwater work {team}.jobs --group {team}.billing --drain -- false || true
                echo tomorrow | highwater produce {team}.jobs --delay 1d""")
        self.restart_applications(self.old_login)
        self.check_traffic("open cluster")
        for team, protocol in TRANSACTIONAL:
            self.commit(protocol, topic_of(team, protocol), self.old_login(team, protocol), f"{team}.old")

    def create_users_and_audit(self) -> None:
        self.nodes.shell(guide_step(1).replace("admin shop", "admin shop bank"))
        self.check_traffic("step 1: an administrator")
        for team in TEAMS:
            self.nodes.shell(guide_step(2).replace("shop", team))
        # Applications also reconnect while the cluster has users that are not theirs.
        self.restart_applications(self.old_login)
        self.check_traffic("step 2: users")

        self.nodes.shell(guide_step(3))
        self.check_traffic("step 3: audit")
        for team, protocol in APPLICATIONS:
            self.wait_for_would_deny(stored_name(team, protocol))
        for protocol in PROTOCOLS[1:]:
            self.wait_for_would_deny('"login"', *self.nodes.addresses(LISTENERS[protocol]))

    def wait_for_would_deny(self, text: str, *listeners: str) -> None:
        def is_match(event: dict[str, str]) -> bool:
            return text in json.dumps(event) and (not listeners or event["listener"] in listeners)

        wait_until(f"would_deny for {text} {listeners}", lambda: any(map(is_match, self.nodes.events("would_deny"))))

    def move_and_enforce(self) -> None:
        self.nodes.shell(guide_step(4))
        self.restart_applications(self.new_login)
        self.check_traffic("step 4: logins")
        self.earlier = self.nodes.events(*REJECTIONS, "change", "change_failed")
        self.check_traffic("step 4: all have moved")

        *enforce, remove_anonymous = guide_step(5).splitlines()
        self.nodes.shell("\n".join(enforce))
        self.nodes.shell("echo anonymous | highwater produce shop.orders")
        anonymous = json.loads(self.nodes.shell("highwater client list ANONYMOUS -o json", "admin"))
        assert not [it for it in anonymous if it["connections"] and it["protocol"] != "native"], anonymous
        self.nodes.shell(remove_anonymous, "admin")
        self.check_traffic("step 5: enforce")

        gateways = 'kind = "(kafka|rocketmq.*|amqp)"'
        closed = {"anonymous = true": "require_login = true", gateways: r'\g<0>\ntls = "required"'}
        for node in self.nodes.nodes:
            self.nodes.wait_for(f"highwater cluster safe-to-stop {node}", "admin")
            self.nodes.serve(node, closed)
            self.nodes.wait_for("highwater cluster status", "admin")
        self.check_traffic("step 6: closed listeners")
        assert not (rejections := self.new_events(*REJECTIONS)), rejections

    def new_events(self, *kinds: str) -> list[dict[str, str]]:
        """Lists events since the applications have moved."""
        return [event for event in self.nodes.events(*kinds) if event not in self.earlier]

    def run_transactions(self) -> None:
        changes = self.new_events("change", "change_failed")
        for team, protocol in TRANSACTIONAL:
            self.commit(protocol, topic_of(team, protocol), self.new_login(team, protocol), f"{team}.new")
        jwt = self.nodes.provider.write_token(self.nodes.directory / "shop.jwt", "shop").read_text()
        self.commit("jms", "shop.jms", Login("shop", jwt, options="&amqp.saslMechanisms=XOAUTH2"), "shop.new")
        self.check_traffic("own transactions, also with a JWT")
        assert self.new_events("change", "change_failed") == changes, self.new_events("change", "change_failed")

        for team, protocol in TRANSACTIONAL:
            login = self.new_login(team, protocol)
            assert_denied(self.commit, protocol, topic_of(TEAMS[team], protocol), login, f"{team}.new")
            if protocol == "kafka":
                assert_denied(self.commit, protocol, topic_of(team, protocol), login, f"{TEAMS[team]}.new")
        self.check_traffic("no foreign transactions")

    def back_up_and_restore(self, team: str) -> None:
        shell, other = self.nodes.shell, TEAMS[team]
        for topic in [f"{team}.jobs", *(stored_name(team, protocol) for protocol in PROTOCOLS)]:
            records = shell(f"highwater consume {topic} --from earliest", team).split()
            shell(f"highwater topic backup {topic} backups/{topic}", team)
            shell(f"highwater topic restore backups/{topic} --as {topic}-copy", team)
            restored = shell(f"highwater consume {topic}-copy --from earliest", team).split()
            assert records and set(records) <= set(restored), f"the copy of {topic} lacks records"

            assert_denied(shell, f"highwater topic backup {topic} backups/stolen", other)
            assert_denied(shell, f"highwater topic restore backups/{topic} --as {topic}-planted", other)
        for copy, record in (f"{team}.billing.dead", "poison"), ("later", "tomorrow"):
            read = f"highwater consume {team}.jobs-copy.{copy} --from earliest"
            assert shell(read, team).split() == [record], read
            assert_denied(shell, read, other)
        self.check_traffic(f"backups of {team}")

    def finish(self) -> None:
        for application in self.running.values():
            application.stop()
        assert not errors, errors
        assert not (unexpected := {it: extra for it in received if (extra := received[it] - sent[it])}), unexpected
        principals = {event["principal"] for event in self.new_events("change", "change_failed")}
        assert principals == {"User:admin", "User:shop", "User:bank"}, principals
        print(f"passed: {sum(map(len, sent.values()))} messages, no errors")


def test_security_is_turned_on_without_downtime() -> None:
    with closing(Nodes(listeners=list(LISTENERS.values()))) as nodes:
        story = Story(nodes, Clients(nodes))
        nodes.start_open()
        story.run_open_cluster()
        story.create_users_and_audit()
        story.move_and_enforce()
        story.run_transactions()
        for team in TEAMS:
            story.back_up_and_restore(team)
        story.finish()
