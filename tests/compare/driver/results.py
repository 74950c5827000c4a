"""The samples of a run, their medians, and their form in JSON."""
from dataclasses import dataclass, field
from statistics import median
from typing import Any

from compare.driver.plan import Case, Link, Subject


@dataclass(frozen=True)
class Sample:
    """One measurement. The value has the unit of the case's kind."""

    subject: str
    case: str
    value: float
    p50_ms: float | None = None
    p99_ms: float | None = None
    # The client's options, where several were tried.
    options: str = ""
    # The CPU time of the Go load, in µs per record, or in ms per MB for reading.
    client_cpu: float | None = None


@dataclass(frozen=True)
class Summary:
    value: float
    lowest: float
    highest: float
    p50_ms: float | None
    p99_ms: float | None
    client_cpu: float | None = None


@dataclass
class Results:
    date: str
    machine: str
    rounds: int
    seconds: int
    warm_up_seconds: int
    minutes: float = 0
    # Absent on loopback.
    link: Link | None = None
    # A sentence that says what the link carried.
    capacity: str = ""
    # By broker.
    versions: dict[str, str] = field(default_factory=dict)
    samples: list[Sample] = field(default_factory=list)
    # The share of the machine's CPU time that was in use before each turn.
    busy_shares: list[float] = field(default_factory=list)
    # Brokers that are not available, and brokers or measurements that failed, each with its reason.
    skipped: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    @classmethod
    def from_json(cls, document: dict[str, Any]) -> Results:
        fields = {name: document[name] for name in cls.__dataclass_fields__ if name in document}
        fields["link"] = fields.get("link") and Link(**fields["link"])
        fields["samples"] = [Sample(**sample) for sample in fields["samples"]]
        return cls(**fields)

    def summary(self, subject: Subject, case: Case) -> Summary | None:
        samples = [it for it in self.samples if (it.subject, it.case) == (subject.name, case.name)]
        if not samples:
            return None
        values = [it.value for it in samples]
        p50_ms = median_of_known([it.p50_ms for it in samples])
        p99_ms = median_of_known([it.p99_ms for it in samples])
        client_cpu = median_of_known([it.client_cpu for it in samples])
        return Summary(median(values), min(values), max(values), p50_ms, p99_ms, client_cpu)

    def ratio(self, subject: Subject, other: Subject, case: Case) -> float | None:
        ours, theirs = self.summary(subject, case), self.summary(other, case)
        return ours.value / theirs.value if ours and theirs and theirs.value else None

    def medians(self, subjects: tuple[Subject, ...], case: Case) -> dict[Subject, float]:
        """Leaves out the subjects without a sample."""
        return {subject: summary.value for subject in subjects if (summary := self.summary(subject, case))}


def median_of_known(values: list[float | None]) -> float | None:
    known = [it for it in values if it is not None]
    return median(known) if known else None
