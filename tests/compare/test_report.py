"""Medians, ratios and the report, from made-up samples. `check` runs these tests."""
import json
import shutil
import tempfile
import unittest
from pathlib import Path
from xml.etree import ElementTree

import chart
import report
from plan import HIGHWATER, SUBJECTS, produce
from results import Results, Sample, Summary
from targets import TARGETS, evaluate

REPOSITORY = Path(__file__).parents[2]


def run_with(case, **values_by_subject):
    results = Results("2030-01-02", "2 cores", 3, 2, 40, versions={it.broker: "1.0" for it in SUBJECTS})
    results.samples = [Sample(subject, case, value, 1, 2) for subject, values in values_by_subject.items() for value in values]
    return results


def verdicts(results):
    return [verdict for target in TARGETS if (verdict := evaluate(target, results)).is_met is not None]


class Targets(unittest.TestCase):
    def test_summary_has_the_median_and_the_range_of_the_rounds(self):
        results = run_with("1x64", highwater=[900, 10, 150, 130], nats=[5])
        self.assertEqual(results.summary(HIGHWATER, produce(1, 64)), Summary(140, 10, 900, 1, 2))
        self.assertIsNone(results.summary(HIGHWATER, produce(12, 64)))

    def test_best_durable_peer_has_the_best_median_and_is_replicated_and_synced(self):
        (verdict,) = verdicts(run_with("1x64", highwater=[400], nats=[50, 60, 999], rabbitmq=[100], kafka=[500], artemis=[600]))
        self.assertEqual((verdict.reference.name, verdict.result, verdict.is_met), ("rabbitmq", 4, True))
        self.assertIn("Best durable peer: RabbitMQ (2 not measured)", report.verdict_row(verdict))

    def test_ratio_just_below_its_target_is_missed_and_not_rounded_up(self):
        (verdict,) = verdicts(run_with("1000x1000", highwater=[3999], baseline=[1000]))
        self.assertEqual(report.verdict_row(verdict)[-3:], ["3.99×", "At least 4×", "MISSED"])

    def test_reading_is_compared_with_kafka_and_the_baseline(self):
        found = verdicts(run_with("read", highwater=[900], listener=[600], kafka=[500], baseline=[500]))
        outcomes = [(it.target.subject.name, it.reference.name, it.is_met) for it in found]
        self.assertEqual(outcomes, [("highwater", "kafka", True), ("listener", "kafka", False), ("highwater", "baseline", False)])

    def test_idle_memory_has_an_upper_bound(self):
        self.assertEqual([verdicts(run_with("idle", highwater=[it]))[0].is_met for it in (32, 33)], [True, False])

    def test_target_without_a_usable_reference_has_no_verdict(self):
        self.assertEqual(verdicts(run_with("1x1", highwater=[400], baseline=[0])), [])


class Report(unittest.TestCase):
    def setUp(self):
        self.results = run_with("1x64", highwater=[4000], nats=[1000])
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

    def test_run_without_samples_reports_every_target_as_not_measured(self):
        self.assertEqual(report.as_text(run_with("1x1")).count("not measured"), len(TARGETS))

    def test_update_replaces_only_the_earlier_results_in_the_real_pages(self):
        with tempfile.TemporaryDirectory() as directory:
            copy = Path(directory)
            (copy / report.PAGE).parent.mkdir(parents=True)
            for page in (report.PAGE, "README.md"):
                shutil.copy(REPOSITORY / page, copy / page)
            report.update_docs(run_with("1x64", highwater=[7_654_321]), copy)
            report.update_docs(self.results, copy)

            for page, row in ((report.PAGE, "| NATS | 1,000 |"), ("README.md", "| NATS (1.0) | – | 1,000 (4.00×) | – |")):
                old, new = (REPOSITORY / page).read_text(), (copy / page).read_text()
                self.assertIn(row, new)
                self.assertNotIn("7,654,321", new)
                self.assertEqual(report.replace_marked(new, ""), report.replace_marked(old, ""))
            self.assertEqual((copy / report.CHART).read_text(), chart.svg(self.results))
