"""The command line, the HTTP API, the console's forms and Kafka's admin requests agree on each change.

Each row of a table is a change and its result. Every interface that can express it changes a resource of its own.
"""

import itertools
import re
import unittest
from contextlib import suppress

from console.cluster import Api, Cluster
from console.interfaces import QUOTAS, CommandLine, Forms, HttpApi, Inexpressible, Kafka

REJECTED = None
KEYED = {"queue.book": "mode=keyed attempts=3 lease=2m filter=region = 'eu'"}


class Interfaces(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = cls.enterClassContext(Cluster(console_on_nodes=True))
        cls.interfaces = [kind(cls.cluster) for kind in (CommandLine, HttpApi, Forms, Kafka)]
        cls.api = Api(cls.cluster.node_urls[0], None, cls.cluster.create_token(Cluster.ADMIN))
        cls.names = (f"n{number:04}" for number in itertools.count())
        cls.cluster.synchronize()

    def check(self, rows, change, state, prepare=lambda *_: None):
        """A row is the arguments of `change`, then the resulting `state`. A rejected change must leave it as it was."""
        cases = [(next(self.names), it, row[:-1], row[-1]) for row in rows for it in self.interfaces]
        for name, interface, arguments, _ in cases:
            prepare(interface, name, *arguments)
        self.cluster.synchronize()
        before, outcomes = {name: state(name) for name, *_ in cases}, {}
        for name, interface, arguments, _ in cases:
            with suppress(Inexpressible):
                outcomes[name] = change(interface, name, *arguments)
        self.cluster.synchronize()
        for name, interface, arguments, result in (case for case in cases if case[0] in outcomes):
            with self.subTest(type(interface).__name__, change=arguments):
                expected = (False, before[name]) if result is REJECTED else (True, result)
                self.assertEqual((outcomes[name], state(name)), expected)

    def listed(self, path, name, *fields):
        items = self.api.call("GET", path, {"search": name})["items"]
        return [tuple(item[field] for field in fields) for item in items]

    def topic(self, name):
        """Returns a topic's partitions and settings, without the ids of its queues."""
        if not self.listed("/topics", name, "name"):
            return None
        topic = self.api.call("GET", f"/topics/{name}")
        return topic["summary"]["partitions"], {
            key: re.sub(r" ?\bid=\d+", "", it) for key, it in topic["settings"].items()
        }

    def prepare_topic(self, _, name, settings, *_change):
        self.api.call("POST", "/topics", {"name": name, "settings": settings})

    def test_topic_creation(self):
        rows = [
            ("", 2, 1, {}, (2, {})),
            (
                "",
                1,
                3,
                {"retention.ms": "7d", "compression": "lz4"},
                (1, {"retention.ms": "604800000", "compression": "lz4"}),
            ),
            ("", 1, 3, {"queue.book": "attempts=3"}, (1, {"queue.book": queue("any", 3, "30s")})),
            ("", 1, 4, {}, REJECTED),
            ("", 100_000, 1, {}, REJECTED),
            ("/x", 1, 3, {}, REJECTED),
            ("x" * 250, 1, 3, {}, REJECTED),
            ("", 1, 3, {"retention.ms": "soon"}, REJECTED),
            ("", 1, 3, {"retention": "1"}, REJECTED),
            ("", 1, 3, {"min.compaction.lag.ms": "2000", "max.compaction.lag.ms": "1000"}, REJECTED),
            ("", 1, 3, {"queue.book": "dead=__highwater-letters"}, REJECTED),
        ]
        self.check(rows, lambda it, name, suffix, *more: it.create(name + suffix, *more), self.topic)

    def test_settings(self):
        accepted = [
            ("retention.ms", "60000", "60000"),
            ("retention.ms", "12h", "43200000"),
            ("retention.ms", "1.5h", "5400000"),
            ("retention.ms", "-1", "unlimited"),
            ("retention.bytes", "unlimited", "unlimited"),
            ("message.timestamp.after.max.ms", "30m", "1800000"),
            ("max.batch.bytes", "1024", "1024"),
            ("cleanup.policy", "compact,delete", "compact,delete"),
            ("copy.of.orders", "true", "true"),
        ]
        rejected = [
            *(("retention.ms", it) for it in ("-2", "7 weekdays", "9" * 20, "9" * 15 + "d")),
            *(("max.batch.bytes", it) for it in ("1023", "4000000000")),
            ("min.cleanable.dirty.ratio", "1.5"),
            ("cleanup.policy", "shred"),
            ("copy.of.orders", "false"),
            ("retension.ms", "1"),
        ]
        rows = [({}, key, value, (1, {key: stored})) for key, value, stored in accepted]
        rows += [({}, key, value, REJECTED) for key, value in rejected]
        rows += [({"retention.ms": "60000"}, "retention.ms", None, (1, {}))]
        self.check(rows, lambda it, name, _, *more: it.configure(name, *more), self.topic, self.prepare_topic)

    def test_queue_options_are_merged(self):
        results = {
            "attempts=7": queue("keyed", 7, "2m", " filter=region = 'eu'"),
            "lease=": queue("keyed", 3, "30s", " filter=region = 'eu'"),
            "mode=any filter=": queue("any", 3, "2m"),
        }
        rows = [(KEYED, value, (1, {"queue.book": result})) for value, result in results.items()]
        rows += [(KEYED, None, (1, {}))]
        rows += [(KEYED, it, REJECTED) for it in ("attempts=0", "lease=1ms", "colour=red", "filter=region =")]
        self.check(
            rows, lambda it, name, _, value: it.configure(name, "queue.book", value), self.topic, self.prepare_topic
        )

    def test_partitions(self):
        def prepare(_, name, settings, _partitions):
            self.api.call("POST", "/topics", {"name": name, "partitions": 2, "settings": settings})
            self.api.call("PUT", "/quotas", {"topic_prefix": name, "kind": "partitions", "limit": 3})

        rows = [({}, 3, (3, {})), ({}, 1, REJECTED), ({}, 4, REJECTED), (KEYED, 3, REJECTED)]
        self.check(rows, lambda it, name, _, partitions: it.grow(name, partitions), self.topic, prepare)

    def test_acls(self):
        fields = "resource_type", "pattern_type", "name", "operation", "host", "effect"
        accepted = [
            ("User:", "topic", "literal", "orders", "read", "*", "allow"),
            ("User:", "group", "prefixed", "shop.", "delete", "10.0.0.1", "deny"),
            ("User:", "transactional-id", "literal", "ledger-1", "write", "*", "allow"),
            ("User:", "cluster", "literal", "kafka-cluster", "describe-configs", "*", "allow"),
            ("Group:", "topic", "prefixed", "reports.", "read", "*", "allow"),
        ]
        rejected = [
            ("Team:", "topic", "literal", "orders", "read", "*", "allow"),
            ("System:", "topic", "literal", "orders", "read", "*", "allow"),
            ("User:", "topic", "literal", "orders", "read", "example.org", "allow"),
            ("User:", "topic", "prefixed", "", "read", "*", "allow"),
        ]

        def changer(verb):
            return lambda it, name, kind, *more: it.acl(
                verb, {"principal": kind + name, **dict(zip(fields, more, strict=True))}
            )

        def state(name):
            return [(it[0].removesuffix(name), *it[1:]) for it in self.listed("/acls", name, "principal", *fields)]

        self.check([(*it, [it]) for it in accepted] + [(*it, REJECTED) for it in rejected], changer("add"), state)
        self.check([(*it, []) for it in accepted], changer("remove"), state, changer("add"))

    def test_quotas(self):
        rows = [("user", kind, 5000, [(kind, 5000)]) for kind in QUOTAS]
        rows += [("user", kind, 0, [(kind, 0)]) for kind in ("connections", "partitions", "stored-bytes")]
        rows += [("user", kind, 0, REJECTED) for kind in ("produce-bytes", "fetch-bytes", "requests")]
        rows += [
            ("topic_prefix", kind, it, [(kind, it)]) for kind in ("partitions", "stored-bytes") for it in (0, 5000)
        ]
        rows += [("user client_id", "requests", 10, [("requests", 10)]), ("user", "requests", -1, REJECTED)]
        rows += [(it, "partitions", 10, REJECTED) for it in ("client_id", "user client_id", "user topic_prefix")]
        rows += [("topic_prefix", "requests", 10, REJECTED)]

        def change(interface, name, entity, kind, limit):
            return interface.quota(dict.fromkeys(entity.split(), name), kind, limit)

        def state(name):
            return self.listed("/quotas", name, "kind", "limit")

        self.check(rows, change, state)
        removals = [
            ("user", "requests", None, []),
            ("user", "stored-bytes", None, []),
            ("topic_prefix", "partitions", None, []),
        ]
        self.check(
            removals,
            change,
            state,
            lambda _, name, entity, kind, _limit: change(self.interfaces[1], name, entity, kind, 5000),
        )

    def test_users(self):
        def state(name):
            return self.listed("/users", name, "has_password", "disabled")

        rows = [(suffix, "correct horse", [(True, False)]) for suffix in ("", "@example.org")]
        rows += [("\tx", "correct horse", REJECTED), ("x" * 300, "correct horse", REJECTED), ("", "", REJECTED)]
        rows += [("", None, REJECTED)]
        self.check(rows, lambda it, name, suffix, password: it.user(name + suffix, password), state)
        self.check(
            [([],)], lambda it, name: it.user(name, None), state, lambda it, name: it.user(name, "correct horse")
        )


def queue(mode, attempts, lease, more=""):
    return f"mode={mode} attempts={attempts} backoff=1s lease={lease} start=earliest{more}"
