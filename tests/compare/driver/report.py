"""Presents results as text, Markdown and JSON, and puts them into the docs.

The docs describe the product, so they get no targets, no baseline and no hashes of binaries.
"""
import json
import math
import re
import textwrap
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path
from statistics import median

from compare.driver import chart, network
from compare.driver.plan import (
    BASELINE,
    BASELINE_LISTENER,
    CASES,
    DURABLE_PEERS,
    GRID,
    HIGHWATER,
    IDLE,
    KAFKA,
    LISTENER,
    MINIMAL,
    OWN_SUBJECTS,
    PRODUCE,
    READ,
    SATURATED,
    STEADY,
    SUBJECTS,
    Case,
    Kind,
    Link,
)
from compare.driver.results import Results, Summary
from compare.driver.targets import TARGETS, Verdict, evaluate

# The first row is the header.
Table = list[list[str]]
BEGIN, END = "<!-- begin: tests/compare/run --update-docs -->\n", "<!-- end: tests/compare/run --update-docs -->\n"
PAGE, CHART = Path("docs/internals/benchmarks.md"), Path("docs/internals/comparison.svg")
ABSENT = "–"
THROUGHPUT = "Acknowledgements per second, by partitions × records in flight"
DELIVERY = "Delivery to a consumer group in ms, p50 / p99"
# Follows Highwater's version in the results, to tell builds apart.
BINARY_HASH = re.compile(r", binary [0-9a-f]+$")


def format_ratio(ratio: float | None, is_less_better: bool = False) -> str:
    """Rounds towards the worse side, so that a missed target never looks reached."""
    if ratio is None:
        return ABSENT
    return f"{(math.ceil if is_less_better else math.floor)(round(ratio * 100, 6)) / 100:.2f}×"


def format_latency(summary: Summary) -> str:
    return ABSENT if summary.p50_ms is None else f"{summary.p50_ms:.1f} / {summary.p99_ms:.1f}"


def format_range(summary: Summary) -> str:
    return f"{summary.lowest:,.0f} to {summary.highest:,.0f}"


def column_title(case: Case) -> str:
    if case.kind is Kind.PRODUCE:
        return f"{case.partitions:,} × {case.inflight:,}" + f", syncs +{case.sync_delay_ms} ms" * (case.sync_delay_ms > 0)
    return case.title if case.kind is Kind.STEADY else f"{case.title}, {case.kind.value}"


def link_options(link: Link) -> str:
    options = {"delay": link.delay_ms, "loss": link.loss_percent, "bandwidth": link.megabits}
    return " ".join(f"--{name} {value:g}" for name, value in options.items() if value) or "Default"


def figures(results: Results, cases: tuple[Case, ...], cell: Callable[[Summary], str]) -> Table:
    """Builds a table of the subjects and cases that have samples."""
    measured = [case for case in cases if results.medians(SUBJECTS, case)]
    table = [["Subject", *map(column_title, measured)]]
    for subject in SUBJECTS:
        summaries = [results.summary(subject, case) for case in measured]
        if any(summaries):
            table.append([subject.title, *(cell(it) if it else ABSENT for it in summaries)])
    return table


def client_cpu(results: Results) -> Table:
    """The Kafka client competes with the nodes for CPU time."""
    cases = (*SATURATED, READ)
    table = [["Subject", *(f"{column_title(case)}, µs per record" for case in SATURATED), f"{READ.title}, ms per MB"]]
    for subject in (LISTENER, KAFKA):
        summaries = [results.summary(subject, case) for case in cases]
        cells = [f"{it.client_cpu:.2f}" if it and it.client_cpu is not None else ABSENT for it in summaries]
        if set(cells) != {ABSENT}:
            table.append([subject.title, *cells])
    return table


def verdict_row(verdict: Verdict) -> list[str]:
    target, kind = verdict.target, verdict.target.case.kind
    bound = f"At {'most' if kind.is_less_better else 'least'} {target.bound:g}{'×' if target.against else f' {kind.value}'}"
    if verdict.result is None:
        outcome = [ABSENT, bound, "not measured"]
    else:
        result = format_ratio(verdict.result, kind.is_less_better) if target.against else f"{verdict.result:.1f} {kind.value}"
        outcome = [result, bound, "met" if verdict.is_met else "MISSED"]
    return [target.subject.title, target.case.title, link_options(target.link), target.against.title if target.against else ABSENT, *outcome]


def baseline_ratios(results: Results) -> Table:
    table = [["Subject", "Case", "Ratio", "Better is"]]
    for subject, baseline in ((HIGHWATER, BASELINE), (LISTENER, BASELINE_LISTENER)):
        for case in subject.cases:
            if (ratio := results.ratio(subject, baseline, case)) is not None:
                table.append([subject.title, case.title, format_ratio(ratio, case.kind.is_less_better), "less" if case.kind.is_less_better else "more"])
    return table


def peer_ratios(results: Results) -> list[str]:
    """Builds the row of the throughput table that divides Highwater's rate by that of the best durable peer."""
    row = ["Highwater ÷ best durable peer"]
    for case in (it for it in PRODUCE if results.medians(SUBJECTS, it)):
        own = results.summary(HIGHWATER, case)
        best = max(results.medians(DURABLE_PEERS, case).values(), default=0)
        row.append(format_ratio(own.value / best) if own and best else ABSENT)
    return row


def with_rows(captioned: dict[str, Table]) -> dict[str, Table]:
    return {caption: table for caption, table in captioned.items() if len(table) > 1}


def main_tables(results: Results) -> dict[str, Table]:
    """Returns the tables that the docs show too, by caption."""
    measured = [it for it in SUBJECTS if any(sample.subject == it.name for sample in results.samples)]
    throughput = figures(results, PRODUCE, lambda it: f"{it.value:,.0f}")
    ratios = peer_ratios(results)
    if any(cell != ABSENT for cell in ratios[1:]):
        throughput.append(ratios)

    return with_rows({
        "Subjects": [
            ["Subject", "Version", "TLS", "An acknowledged record is"],
            *([it.title, results.versions[it.broker], it.tls, it.durability] for it in measured),
        ],
        THROUGHPUT: throughput,
        "Latency in ms, p50 / p99": figures(results, PRODUCE, format_latency),
        DELIVERY: figures(results, (STEADY,), format_latency),
        "Reading and memory": figures(results, (READ, IDLE), lambda it: f"{it.value:,.0f}"),
    })


def tables(results: Results) -> dict[str, Table]:
    """Returns all tables that have rows, by caption."""
    return main_tables(results) | with_rows({
        "CPU time of the Kafka client": client_cpu(results),
        "Slowest and fastest round": figures(results, (*PRODUCE, READ, STEADY), format_range),
        "Against the baseline": baseline_ratios(results),
        "Targets": [
            ["Subject", "Case", "Link", "Against", "Result", "Target", "Verdict"],
            *(verdict_row(evaluate(it, results)) for it in TARGETS),
        ],
    })


def conditions(results: Results) -> str:
    rounds = "one round" if results.rounds == 1 else f"medians of {results.rounds} alternating rounds"
    sentences = [
        f"One run of {results.minutes:.1f} minutes on {results.date}: {rounds} of at least {results.seconds} s,",
        f"after {results.warm_up_seconds} s of warm-up for a cluster of JVMs. The machine: {results.machine}.",
    ]
    if results.busy_shares:
        sentences.append(f"Before a turn, {median(results.busy_shares):.0%} of its CPU time was in use (median).")
    return textwrap.fill(" ".join([*sentences, network.describe(results.link), results.capacity]), 120)


def spread(results: Results) -> str:
    """Summarizes the table of slowest and fastest rounds, which the docs leave out."""
    summaries = [it for subject in SUBJECTS for case in (*PRODUCE, READ) if (it := results.summary(subject, case)) and it.value]
    if results.rounds == 1 or not summaries:
        return ""
    lowest = min(it.lowest / it.value for it in summaries)
    highest = max(it.highest / it.value for it in summaries)
    return f"Single rounds ranged from {lowest:.0%} to {highest:.0%} of their median."


def problems(results: Results) -> str:
    return "\n".join([*(f"- Skipped {it}" for it in results.skipped), *(f"- Failed: {it}" for it in results.failures)])


def text_table(table: Table) -> str:
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    is_numeric = [all(cell[0].isdigit() or cell == ABSENT for cell in column[1:]) for column in zip(*table, strict=True)]
    lines = ([cell.rjust(width) if right else cell.ljust(width) for cell, width, right in zip(row, widths, is_numeric, strict=True)] for row in table)
    return "\n".join("  " + "  ".join(cells).rstrip() for cells in lines)


def markdown_table(table: Table) -> str:
    header, *rows = (f"| {' | '.join(row)} |".replace("MISSED", "**missed**") for row in table)
    return "\n".join([header, "|" + "---|" * len(table[0]), *rows])


def paragraphs(*blocks: str) -> str:
    return "\n\n".join(filter(None, blocks)) + "\n"


def as_text(results: Results) -> str:
    captioned = (f"{caption}\n{text_table(table)}" for caption, table in tables(results).items())
    return paragraphs(conditions(results), chart.terminal(results), *captioned, problems(results))


def markdown_sections(captioned: dict[str, Table]) -> list[str]:
    return [f"### {caption}\n\n{markdown_table(table)}" for caption, table in captioned.items()]


def as_markdown(results: Results) -> str:
    return paragraphs("## Results of the comparison", conditions(results), problems(results), *markdown_sections(tables(results)))


def as_json(results: Results) -> str:
    summaries = ((subject, case, results.summary(subject, case)) for subject in SUBJECTS for case in CASES)
    medians = [{"subject": subject.name, "case": case.name, "unit": case.kind.value} | asdict(it) for subject, case, it in summaries if it]
    targets = [
        {
            "subject": it.target.subject.name,
            "case": it.target.case.name,
            "link": asdict(it.target.link),
            "against": it.target.against and it.target.against.name,
            "at_most" if it.target.case.kind.is_less_better else "at_least": it.target.bound,
            "result": it.result,
            "is_met": it.is_met,
        }
        for it in (evaluate(target, results) for target in TARGETS)
    ]
    return json.dumps(asdict(results) | {"medians": medians, "targets": targets}, indent=2) + "\n"


def for_docs(results: Results) -> Results:
    samples = [it for it in results.samples if it.subject not in (BASELINE.name, BASELINE_LISTENER.name)]
    versions = {broker: BINARY_HASH.sub("", version) for broker, version in results.versions.items()}
    return replace(results, samples=samples, versions=versions)


def benchmark_section(results: Results) -> str:
    image = f"![Bar charts of the medians in the tables below]({CHART.name})"
    sections = markdown_sections(main_tables(results))
    return paragraphs("## Results of the comparison", conditions(results), spread(results), problems(results), image, *sections)


def readme_summary(results: Results) -> str:
    cases = GRID[3:]
    own = [results.summary(HIGHWATER, case) for case in cases]
    table = [
        [f"{cases[0].partitions} partitions", "TLS", *(f"{case.inflight:,} in flight" for case in cases)],
        ["Highwater, records/s", HIGHWATER.tls, *(f"{it.value:,.0f}" if it else ABSENT for it in own)],
    ]
    for subject in (it for it in SUBJECTS if it not in (*OWN_SUBJECTS, *MINIMAL)):
        cells = [format_ratio(results.ratio(HIGHWATER, subject, case)) for case in cases]
        if set(cells) != {ABSENT}:
            table.append([f"÷ {subject.title} ({results.versions[subject.broker]})", subject.tls, *cells])

    return paragraphs(
        "Acknowledged records of 1 KiB per second, and that rate divided by each other broker's. Unless noted, each broker has "
        f"three nodes and syncs to disk before it acknowledges. The client and all nodes share one machine: {results.machine}. "
        + network.describe(results.link),
        markdown_table(table),
        f"Absolute figures vary widely between machines, and the ratios with the load. [Benchmarks]({PAGE}) has the method and "
        "all figures, and `tests/compare/run` repeats the run.",
    )


def replace_marked(page: str, content: str) -> str:
    before, begin, rest = page.partition(BEGIN)
    _, end, after = rest.partition(END)
    if not (begin and end):
        raise ValueError(f"a page lacks the lines {BEGIN.strip()} and {END.strip()}; restore them around its results")
    return f"{before}{BEGIN}\n{content}\n{END}{after}"


def update_docs(results: Results, repository: Path) -> None:
    results = for_docs(results)
    contents = {repository / PAGE: benchmark_section(results), repository / "README.md": readme_summary(results)}
    pages = {path: replace_marked(path.read_text(), content) for path, content in contents.items()}
    for path, content in (pages | {repository / CHART: chart.svg(results)}).items():
        path.write_text(content)
