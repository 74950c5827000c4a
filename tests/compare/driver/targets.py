"""Highwater's speed targets, and whether a run meets them."""
from dataclasses import dataclass

from compare.driver.plan import (
    BASELINE,
    BASELINE_LISTENER,
    DISTANT,
    HIGHWATER,
    IDLE,
    KAFKA,
    LISTENER,
    MANY_PARTITIONS,
    NATS,
    ON_LOOPBACK,
    OVER_TCP,
    READ,
    STEADY,
    Case,
    Link,
    Subject,
    produce,
)
from compare.driver.results import Results


@dataclass(frozen=True)
class Target:
    subject: Subject
    case: Case
    # `bound` limits the ratio to this subject. Without one, it limits the value.
    against: Subject | None
    # An upper bound where less is better, and otherwise a lower one.
    bound: float
    link: Link = Link()


TARGETS = (
    Target(HIGHWATER, produce(1, 1000), NATS, 1.2, Link(delay_ms=20, loss_percent=0.5)),
    Target(LISTENER, DISTANT, KAFKA, 1, Link(delay_ms=20)),
    Target(HIGHWATER, produce(1, 1000), ON_LOOPBACK, 0.85),
    Target(HIGHWATER, READ, KAFKA, 1),
    Target(OVER_TCP, READ, KAFKA, 0.9),
    *(Target(HIGHWATER, case, BASELINE, 1.5) for case in MANY_PARTITIONS),
    Target(LISTENER, STEADY, BASELINE_LISTENER, 0.5),
    Target(HIGHWATER, IDLE, None, 40),
)


@dataclass(frozen=True)
class Verdict:
    target: Target
    # The value or the ratio. It and `is_met` are absent if a side was not measured, or not on the target's link.
    result: float | None = None
    is_met: bool | None = None


def evaluate(target: Target, results: Results) -> Verdict:
    own = results.summary(target.subject, target.case)
    if not own or results.link != target.link:
        return Verdict(target)

    result = results.ratio(target.subject, target.against, target.case) if target.against else own.value
    if result is None:
        return Verdict(target)
    return Verdict(target, result, result <= target.bound if target.case.kind.is_less_better else result >= target.bound)
