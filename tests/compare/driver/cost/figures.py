"""What a cluster has used and done in an interval, the figures that follow from it, and their tables."""
from collections import Counter
from dataclasses import dataclass
from math import sqrt
from statistics import stdev

from compare.driver.cost.cases import Load
from compare.driver.plan import RECORD_BYTES
from compare.driver.report import ABSENT, text_table

THREADS_SHOWN = 10


@dataclass(frozen=True)
class Usage:
    """Totals of three nodes and their clients, since their start or in an interval."""

    seconds: float
    node_cpu_seconds: float
    client_cpu_seconds: float
    # Of one node, so that an entry counts once and not once per replica.
    entries: int
    wal_bytes: int
    # Without those that the build does not export.
    counters: dict[str, float]
    # CPU seconds, by node, name and thread id.
    threads: dict[tuple[int, str, int], float]
    # Of the largest node, at the end.
    resident_megabytes: float

    def since(self, start: Usage) -> Usage:
        return Usage(
            self.seconds - start.seconds,
            self.node_cpu_seconds - start.node_cpu_seconds,
            self.client_cpu_seconds - start.client_cpu_seconds,
            self.entries - start.entries,
            self.wal_bytes - start.wal_bytes,
            {name: value - start.counters.get(name, 0) for name, value in self.counters.items()},
            {thread: seconds - start.threads.get(thread, 0) for thread, seconds in self.threads.items()},
            self.resident_megabytes,
        )

    @property
    def records(self) -> float:
        return self.counters["records"]

    @property
    def cpu_seconds(self) -> float:
        return self.node_cpu_seconds + self.client_cpu_seconds


@dataclass(frozen=True)
class Figure:
    """`build` and `baseline` cover all windows, because a single one may miss a burst of recycling."""

    build: float | None
    baseline: float | None
    ratio: float | None
    window_ratios: list[float]
    # Two standard errors of the windows' ratios.
    error: float | None


@dataclass(frozen=True)
class Thread:
    node: int
    name: str
    us_per_kib: float
    # The cluster's intake at which this thread would need a whole core.
    ceiling_mb_per_s: float


@dataclass(frozen=True)
class Comparison:
    case: str
    title: str
    figures: dict[str, Figure]
    # By side, the busiest first.
    threads: dict[str, list[Thread]]


TITLES = {
    "cpu_us_per_entry": "CPU per entry, µs",
    "node_cpu_us_per_entry": "  nodes",
    "recycler_cpu_us_per_entry": "    their recyclers",
    "client_cpu_us_per_entry": "  clients",
    "cpu_us_per_record": "CPU per record, µs",
    "node_cpu_us_per_record": "  nodes",
    "client_cpu_us_per_record": "  clients",
    "records_per_entry": "Records per entry",
    "appends_per_entry": "Appends to a log per entry",
    "messages_per_entry": "Raft messages per entry",
    "flushes_per_entry": "Flushes per entry",
    "syncs_per_entry": "Syncs per entry",
    "records_per_s": "Records/s",
    "entries_per_s": "Entries/s",
    "cores": "Cores in use",
    "wal_mb": "WAL written by a node, MB",
    "resident_mb": "Memory of the largest node, MB",
    "ceiling_mb_per_s": "Ceiling of the busiest thread, MB/s",
}


def divide(dividend: float | None, divisor: float | None) -> float | None:
    return dividend / divisor if dividend is not None and divisor else None


def busiest_threads(usage: Usage) -> list[Thread]:
    if not usage.records:
        return []
    megabytes = usage.records * RECORD_BYTES / 1e6
    busy = [(node, name, seconds) for (node, name, _), seconds in Counter(usage.threads).most_common() if seconds > 0]
    return [Thread(node, name, seconds * 1e6 / usage.records, megabytes / seconds) for node, name, seconds in busy]


def derive(usage: Usage, load: Load) -> dict[str, float | None]:
    cpu = {"cpu": usage.cpu_seconds, "node_cpu": usage.node_cpu_seconds, "client_cpu": usage.client_cpu_seconds}
    recycler = sum(seconds for (_, name, _), seconds in usage.threads.items() if name.startswith("log-recycl"))
    values = {
        **{f"{name}_us_per_entry": divide(seconds * 1e6, usage.entries) for name, seconds in (cpu | {"recycler_cpu": recycler}).items()},
        **{f"{name}_us_per_record": divide(seconds * 1e6, usage.records) for name, seconds in cpu.items()},
        **{f"{name}_per_entry": divide(usage.counters.get(name), usage.entries) for name in ("records", "appends", "messages", "flushes", "syncs")},
        "records_per_s": usage.records / usage.seconds,
        "entries_per_s": usage.entries / usage.seconds,
        "cores": usage.cpu_seconds / usage.seconds,
        "wal_mb": usage.wal_bytes / 1e6,
        "resident_mb": usage.resident_megabytes,
    }
    if load.is_ceiling:
        values["ceiling_mb_per_s"] = next((it.ceiling_mb_per_s for it in busiest_threads(usage)), None)
    return values


def compare(load: Load, build: list[Usage], baseline: list[Usage]) -> Comparison:
    """Takes each side's totals at the boundaries of the windows."""
    def between(start: int, end: int) -> list[dict[str, float | None]]:
        return [derive(side[end].since(side[start]), load) for side in (build, baseline)]

    ours, theirs = between(0, -1)
    windows = [between(end - 1, end) for end in range(1, len(build))]
    figures = {}
    for name in (it for it in TITLES if it in ours):
        ratios = [ratio for own, other in windows if (ratio := divide(own[name], other[name])) is not None]
        error = 2 * stdev(ratios) / sqrt(len(ratios)) if len(ratios) > 1 else None
        figures[name] = Figure(ours[name], theirs[name], divide(ours[name], theirs[name]), ratios, error)

    threads = {name: busiest_threads(side[-1].since(side[0])) for name, side in (("build", build), ("baseline", baseline))}
    return Comparison(load.name, load.title, figures, threads if load.is_ceiling else {})


def number(value: float | None, decimals: int = 2) -> str:
    return ABSENT if value is None else f"{value:,.{0 if value >= 100 else decimals}f}"


def as_text(comparison: Comparison) -> str:
    table = [["", "Build", "Baseline", "Ratio", "±", "Windows"]]
    for name, it in comparison.figures.items():
        spread = f"{min(it.window_ratios):.3f} to {max(it.window_ratios):.3f}" if it.window_ratios else ABSENT
        table.append([TITLES[name], number(it.build), number(it.baseline), number(it.ratio, 3), number(it.error, 3), spread])
    blocks = [f"{comparison.title}\n{text_table(table)}"]

    for side, threads in comparison.threads.items():
        rows = [[it.name, str(it.node), number(it.us_per_kib), number(it.ceiling_mb_per_s)] for it in threads[:THREADS_SHOWN]]
        blocks.append(text_table([[f"Busiest threads of the {side}", "Node", "µs per KiB", "Ceiling, MB/s"], *rows]))
    return "\n\n".join(blocks)
