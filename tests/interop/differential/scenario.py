"""What the generators of scenarios share. A scenario is a list of JSON steps, and depends only on its seed."""
import random
from typing import Any

Step = dict[str, Any]

# Stands for a prefix that is unique to the run and the seed.
PREFIX = "@@"
# Names that mean something to Highwater's native clients or its gateways, with values that would take effect there.
INTERNAL_HEADERS = {
    "target-queue": "billing",
    "expires-at-ms": "1700000000000",
    "priority": "9",
    "deliver-at-ms": "4000000000000",
    "reply-to": "nobody",
    "reply-id": "7",
    "reply-error": "failed",
    "schedule-copy": "1",
    "schedule-check-at-ms": "1",
    "schedule-check-sender": "nobody",
    "dead-letter-topic": "elsewhere",
    "dead-letter-group": "others",
    "dead-letter-attempts": "99",
    "amqp-envelope": "invalid",
    "amqp-types": "invalid",
    "amqp-origin": "invalid",
    "amqp-priority-property": "3",
    "rocketmq-flag": "5",
    "rocketmq-reconsume-times": "20",
    "rocketmq-born-ms": "1",
    "content-type": "text/plain",
    "traceparent": "invalid",
}
ODD_HEADERS = {"größe": "groß", "a b": " padded ", "a.b": "x=y", "long": "v" * 300}


class Scenario(random.Random):
    """Each scenario uses only some features, so that a difference in one does not hide those in the others."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.steps: list[Step] = []
        self.sent = 0
        pool = sorted((INTERNAL_HEADERS | ODD_HEADERS).items())
        self.unusual_headers = self.sample(pool, self.choice([0, 2, 4]))

    def add(self, op: str, **fields: object) -> None:
        self.steps.append({"op": op} | {name: it for name, it in fields.items() if it is not None})

    def chance(self, probability: float) -> bool:
        return self.random() < probability

    def next_id(self) -> str:
        self.sent += 1
        return f"m{self.sent}"

    def headers(self) -> dict[str, str]:
        return {name: value for name, value in self.unusual_headers if self.chance(0.3)}
