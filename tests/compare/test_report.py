"""Medians, ratios and the report, from made-up samples."""
import json
import shutil
import tempfile
import unittest
from contextlib import contextmanager
from pathlib import Path
from xml.etree import ElementTree

import pytest

from compare.driver import chart, report
from compare.driver.plan import HIGHWATER, SUBJECTS, Link, produce
from compare.driver.results import Results, Sample, Summary
from compare.driver.targets import TARGETS, evaluate

pytestmark = pytest.mark.short

REPOSITORY = Path(__file__).parents[2]
ETHERNET = Link()


def run_with(case, link=ETHERNET, **values_by_subject):
    results = Results("2030-01-02", "2 cores", 3, 2, 40, link=link, versions={it.broker: "1.0" for it in SUBJECTS})
    results.samples = [Sample(subject.replace("_", "-"), case, value, 1, 2) for subject, values in values_by_subject.items() for value in values]
    return results


@contextmanager
def copy_of_pages():
    with tempfile.TemporaryDirectory() as directory:
        copy = Path(directory)
        (copy / report.PAGE).parent.mkdir(parents=True)
        for page in (report.PAGE, "README.md"):
            shutil.copy(REPOSITORY / page, copy / page)
        yield copy


def verdicts(results):
    return [verdict for target in TARGETS if (verdict := evaluate(target, results)).is_met is not None]


class Targets(unittest.TestCase):
    def test_summary_has_the_median_and_the_range_of_the_rounds(self):
        results = run_with("1x64", highwater=[900, 10, 150, 130], nats=[5])
        self.assertEqual(results.summary(HIGHWATER, produce(1, 64)), Summary(140, 10, 900, 1, 2))
        self.assertIsNone(results.summary(HIGHWATER, produce(12, 64)))

    def test_target_has_a_verdict_only_on_its_own_link(self):
        links = (None, Link(), Link(20), Link(20, 0.5), Link(20, 0.5, 400))
        results = [[it.result for it in verdicts(run_with("1x1000", link, highwater=[90], nats=[45], loopback=[100]))] for link in links]
        self.assertEqual(results, [[], [0.9], [], [2], []])

    def test_ratio_just_below_its_target_is_missed_and_not_rounded_up(self):
        (verdict,) = verdicts(run_with("1000x1000", highwater=[1499], baseline=[1000]))
        self.assertEqual(report.verdict_row(verdict)[4:], ["1.49×", "At least 1.5×", "MISSED"])

    def test_delivery_has_an_upper_bound_and_is_not_rounded_down(self):
        rows = [report.verdict_row(*verdicts(run_with("steady", listener=[it], baseline_listener=[1000])))[4:] for it in (500, 501)]
        self.assertEqual(rows, [["0.50×", "At most 0.5×", "met"], ["0.51×", "At most 0.5×", "MISSED"]])

    def test_reading_over_each_transport_is_compared_with_kafka(self):
        found = verdicts(run_with("read", highwater=[1000], tcp=[800], kafka=[1000]))
        self.assertEqual([(it.target.subject.name, it.is_met) for it in found], [("highwater", True), ("tcp", False)])

    def test_every_case_with_a_baseline_has_a_ratio(self):
        _, row = report.tables(run_with("12x64", highwater=[90], baseline=[100]))["Against the baseline"]
        self.assertEqual(row, ["Highwater", "12 partitions, 64 in flight", "0.90×", "more"])

    def test_idle_memory_has_an_upper_bound(self):
        self.assertEqual([verdicts(run_with("idle", highwater=[it]))[0].is_met for it in (40, 41)], [True, False])

    def test_target_without_a_usable_peer_has_no_verdict(self):
        self.assertEqual(verdicts(run_with("100x1000", highwater=[400], baseline=[0])), [])


class MinimalReplication(unittest.TestCase):
    def setUp(self):
        self.results = run_with("1x1000", highwater=[300], baseline=[50], nats=[100], rabbitmq=[80], minimal=[900], **{"minimal-tls": [600]})

    def test_references_are_labelled_in_the_charts_and_absent_from_the_readme(self):
        self.assertEqual(chart.terminal(self.results).count("(reference, not a broker)"), 2)
        # The legend and two bars.
        self.assertEqual(chart.svg(self.results).count(chart.REFERENCE), 3)
        self.results.samples += run_with("12x1000", highwater=[300], minimal=[900]).samples
        self.assertNotIn("Minimal", report.readme_summary(self.results))


class ClientCpu(unittest.TestCase):
    def test_table_has_the_medians_of_the_kafka_clients(self):
        results = run_with("1x1")
        results.samples = [
            *(Sample("listener", "1x1000", 1, client_cpu=it) for it in (4, 5, 9)),
            Sample("kafka", "read", 1, client_cpu=0.75),
            Sample("nats", "1x1000", 1, client_cpu=3),
        ]
        self.assertEqual(report.tables(results)["CPU time of the Kafka client"], [
            ["Subject", "1 × 1,000, µs per record", "12 × 1,000, µs per record", "Reading from memory, ms per MB"],
            ["Highwater, Kafka listener", "5.00", "–", "–"],
            ["Kafka, no fsync", "–", "–", "0.75"],
        ])

    def test_results_saved_without_cpu_time_or_link_are_reported(self):
        document = json.loads(report.as_json(run_with("1x1000", highwater=[300], listener=[200], nats=[100])))
        for sample in document["samples"]:
            del sample["client_cpu"]
        del document["link"], document["capacity"]
        document["versions"] = {"highwater": "1.0", "nats": "1.0"}

        page = report.as_markdown(Results.from_json(document))
        self.assertIn("| Highwater ÷ best durable peer | 3.00× |", page)
        self.assertIn("loopback.", page)
        self.assertNotIn("CPU time of the Kafka client", page)


class Report(unittest.TestCase):
    def setUp(self):
        self.results = run_with("12x64", highwater=[4000], nats=[1000])
        self.results.skipped.append("kafka: mvn is not installed")

    def test_saved_json_gives_the_same_results(self):
        self.assertEqual(Results.from_json(json.loads(report.as_json(self.results))), self.results)

    def test_text_and_markdown_name_skipped_brokers(self):
        for render in (report.as_text, report.as_markdown):
            self.assertIn("- Skipped kafka: mvn is not installed", render(self.results))

    def test_bars_are_proportional_to_the_medians(self):
        _, own, peer = chart.terminal(self.results).splitlines()
        self.assertEqual((own.count("█"), peer.count("▒")), (40, 10))
        *_, own, peer = ElementTree.fromstring(chart.svg(self.results)).findall("{*}rect")
        self.assertAlmostEqual(int(own.get("width")) / int(peer.get("width")), 4, delta=0.1)

    def test_legend_names_only_the_kinds_of_subjects_that_have_bars(self):
        named = [it for it in chart.LEGEND.values() if f">{it}<" in chart.svg(self.results)]
        self.assertEqual(named, ["Highwater", "Replicated and synced"])

    def test_run_without_samples_reports_every_target_as_not_measured(self):
        self.assertEqual(report.as_text(run_with("1x1")).count("not measured"), len(TARGETS))

    def test_throughput_table_ends_with_the_ratio_to_the_best_durable_peer(self):
        results = run_with("1x64", highwater=[90], nats=[50], rabbitmq=[100], kafka=[500])
        results.samples += run_with("1000x1000", highwater=[10]).samples
        self.assertEqual(report.tables(results)[report.THROUGHPUT][-1], ["Highwater ÷ best durable peer", "0.90×", "–"])

    def test_spread_has_the_extreme_rounds_of_all_subjects(self):
        results = run_with("1x64", highwater=[50, 100, 110], nats=[9, 10, 15], rabbitmq=[0])
        self.assertEqual(report.spread(results), "Single rounds ranged from 50% to 150% of their median.")

    def test_update_writes_no_targets_baseline_or_hashes(self):
        results = run_with("1x1", highwater=[400], baseline=[300], baseline_listener=[300], nats=[200])
        results.versions["highwater"] = "0.1.3, binary 54e723b2"
        with copy_of_pages() as copy:
            report.update_docs(results, copy)
            written = "".join((copy / page).read_text() for page in (report.PAGE, report.CHART, "README.md"))

        self.assertIn("| Highwater | 0.1.3 |", written)
        for text in ("Targets", "At least", "Highwater, baseline", "Baseline, Kafka", "54e723b2"):
            self.assertIn(text, report.as_text(results))
            self.assertNotIn(text, written)

    def test_update_replaces_only_the_earlier_results_in_the_real_pages(self):
        with copy_of_pages() as copy:
            report.update_docs(run_with("12x64", highwater=[7_654_321]), copy)
            report.update_docs(self.results, copy)

            for page, row in ((report.PAGE, "| NATS | 1,000 |"), ("README.md", "| ÷ NATS (1.0) | None | – | 4.00× | – |")):
                old, new = (REPOSITORY / page).read_text(), (copy / page).read_text()
                self.assertIn(row, new)
                self.assertNotIn("7,654,321", new)
                self.assertEqual(report.replace_marked(new, ""), report.replace_marked(old, ""))
            self.assertEqual((copy / report.CHART).read_text(), chart.svg(self.results))
