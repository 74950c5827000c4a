"""Highwater's speed targets, and whether a run meets them."""
from dataclasses import dataclass

from plan import BASELINE, GRID, HIGHWATER, IDLE, KAFKA, LISTENER, MANY_PARTITIONS, MINIMAL_TLS, READ, SATURATED, SUBJECTS, Case, Subject, produce
from results import Results

DURABLE_PEERS = tuple(it for it in SUBJECTS if it.is_durable_peer)


@dataclass(frozen=True)
class Target:
    subject: Subject
    case: Case
    # `bound` is the lowest ratio to the best of these. Without any, `bound` is the highest value.
    against: tuple[Subject, ...]
    bound: float


TARGETS = (
    *(Target(HIGHWATER, case, DURABLE_PEERS, {1: 2.5, 64: 4, 1000: 5}[case.inflight]) for case in GRID),
    Target(HIGHWATER, produce(1, 1), (BASELINE,), 1.7),
    Target(HIGHWATER, produce(1, 1000), (BASELINE,), 1.7),
    Target(HIGHWATER, MANY_PARTITIONS, (BASELINE,), 4),
    *(Target(LISTENER, case, (KAFKA,), 1.5) for case in SATURATED),
    Target(HIGHWATER, READ, (KAFKA,), 1.5),
    Target(LISTENER, READ, (KAFKA,), 1.5),
    Target(HIGHWATER, READ, (BASELINE,), 2),
    Target(HIGHWATER, IDLE, (), 32),
)


@dataclass(frozen=True)
class Verdict:
    target: Target
    # The value or the ratio. It and `is_met` are absent if a side was not measured.
    result: float | None = None
    is_met: bool | None = None
    compared_with: Subject | None = None
    # Subjects of `against` without a figure. One of them might have been the best.
    missing: tuple[Subject, ...] = ()
    # The ratio of minimal replication with TLS to `compared_with`, if that is the best durable peer.
    minimal_ratio: float | None = None


def evaluate(target: Target, results: Results) -> Verdict:
    own = results.summary(target.subject, target.case)
    if not target.against:
        return Verdict(target, own.value, own.value <= target.bound) if own else Verdict(target)

    candidates = {subject: value for subject, value in results.medians(target.against, target.case).items() if value > 0}
    if not candidates:
        return Verdict(target)
    best = max(candidates, key=candidates.__getitem__)
    missing = tuple(it for it in target.against if it not in candidates)

    # Minimal replication has no partitions, so its one figure stands for any number of them.
    minimal = results.summary(MINIMAL_TLS, produce(1, target.case.inflight))
    minimal_ratio = minimal.value / candidates[best] if minimal and target.against == DURABLE_PEERS else None
    if not own:
        return Verdict(target, None, None, best, missing, minimal_ratio)
    ratio = own.value / candidates[best]
    return Verdict(target, ratio, ratio >= target.bound, best, missing, minimal_ratio)
