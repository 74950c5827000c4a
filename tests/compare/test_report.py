"""Medians, ratios and the report, from made-up samples. `check` runs these tests."""
import json
import shutil
import tempfile
import unittest
from contextlib import contextmanager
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

    def test_best_durable_peer_has_the_best_median_and_is_replicated_and_synced(self):
        (verdict,) = verdicts(run_with("1x64", highwater=[400], nats=[50, 60, 999], rabbitmq=[100], kafka=[500], artemis=[600]))
        self.assertEqual((verdict.compared_with.name, verdict.result, verdict.is_met), ("rabbitmq", 4, True))
        self.assertIn("Best durable peer: RabbitMQ (2 not measured)", report.verdict_row(verdict))

    def test_ratio_just_below_its_target_is_missed_and_not_rounded_up(self):
        (verdict,) = verdicts(run_with("1000x1000", highwater=[3999], baseline=[1000]))
        self.assertEqual(report.verdict_row(verdict)[3:6], ["3.99×", "At least 4×", "MISSED"])

    def test_reading_is_compared_with_kafka_and_the_baseline(self):
        found = verdicts(run_with("read", highwater=[900], listener=[600], kafka=[500], baseline=[500]))
        outcomes = [(it.target.subject.name, it.compared_with.name, it.is_met) for it in found]
        self.assertEqual(outcomes, [("highwater", "kafka", True), ("listener", "kafka", False), ("highwater", "baseline", False)])

    def test_idle_memory_has_an_upper_bound(self):
        self.assertEqual([verdicts(run_with("idle", highwater=[it]))[0].is_met for it in (32, 33)], [True, False])

    def test_target_without_a_usable_peer_has_no_verdict(self):
        self.assertEqual(verdicts(run_with("1x1", highwater=[400], baseline=[0])), [])


class MinimalReplication(unittest.TestCase):
    def setUp(self):
        self.results = run_with("1x1000", highwater=[300], baseline=[50], nats=[100], rabbitmq=[80], minimal=[900], **{"minimal-tls": [600]})

    def column(self):
        header, *rows = report.tables(self.results)["Targets"]
        self.assertEqual(header[-1], "Minimal replication with TLS ÷ peer")
        return [(row[1], row[2], row[-1]) for row in rows if row[-1] != report.ABSENT]

    def test_column_has_the_ratio_with_tls_to_the_best_durable_peer_only(self):
        self.assertEqual(self.column(), [("1 partition, 1,000 in flight", "Best durable peer: NATS (2 not measured)", "6.00×")])

    def test_twelve_partitions_use_the_figure_for_one_against_their_own_peer(self):
        self.results.samples += run_with("12x1000", nats=[40], rabbitmq=[50]).samples + run_with("12x64", nats=[10]).samples
        self.assertEqual(self.column()[1:], [("12 partitions, 1,000 in flight", "Best durable peer: RabbitMQ (2 not measured)", "12.00×")])

    def test_references_are_labelled_in_the_charts_and_absent_from_the_readme(self):
        self.assertEqual(chart.terminal(self.results).count("(reference, not a broker)"), 2)
        # The legend and two bars.
        self.assertEqual(chart.svg(self.results).count(chart.REFERENCE), 3)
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

    def test_results_saved_without_cpu_time_or_references_are_reported(self):
        document = json.loads(report.as_json(run_with("1x1000", highwater=[300], listener=[200], nats=[100])))
        for sample in document["samples"]:
            del sample["client_cpu"]
        document["versions"] = {"highwater": "1.0", "nats": "1.0"}

        page = report.as_markdown(Results.from_json(document))
        self.assertIn("| 3.00× | At least 5× | **missed** | – |", page)
        self.assertNotIn("CPU time of the Kafka client", page)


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
        results = run_with("1x1", highwater=[400], baseline=[300], nats=[200])
        results.versions["highwater"] = "0.1.3, binary 54e723b2"
        with copy_of_pages() as copy:
            report.update_docs(results, copy)
            written = "".join((copy / page).read_text() for page in (report.PAGE, report.CHART, "README.md"))

        self.assertIn("| Highwater | 0.1.3 |", written)
        for text in ("Targets", "At least", "Highwater, baseline", "54e723b2"):
            self.assertIn(text, report.as_text(results))
            self.assertNotIn(text, written)

    def test_update_replaces_only_the_earlier_results_in_the_real_pages(self):
        with copy_of_pages() as copy:
            report.update_docs(run_with("1x64", highwater=[7_654_321]), copy)
            report.update_docs(self.results, copy)

            for page, row in ((report.PAGE, "| NATS | 1,000 |"), ("README.md", "| ÷ NATS (1.0) | – | 4.00× | – |")):
                old, new = (REPOSITORY / page).read_text(), (copy / page).read_text()
                self.assertIn(row, new)
                self.assertNotIn("7,654,321", new)
                self.assertEqual(report.replace_marked(new, ""), report.replace_marked(old, ""))
            self.assertEqual((copy / report.CHART).read_text(), chart.svg(self.results))
