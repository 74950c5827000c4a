"""The choice of the network, and the options that describe it. These tests create no namespace."""
import io
import os
import sys
import tempfile
import unittest
from contextlib import ExitStack, redirect_stderr
from pathlib import Path
from unittest import mock

import pytest

from compare.driver import main, network
from compare.driver.brokers.base import Setup
from compare.driver.plan import CASES, SLOW_SYNCS, SUBJECTS, Link
from compare.driver.results import Results

pytestmark = pytest.mark.short

HOSTS = network.Network(Link(), tuple(network.Host(it, ("enter", it)) for it in network.ADDRESSES), network.Host(network.CLIENT_ADDRESS))


class Options(unittest.TestCase):
    def test_default_link_adds_nothing(self) -> None:
        self.assertEqual(main.parse_arguments([sys.executable]).link, Link())

    def test_impossible_links_are_rejected(self) -> None:
        for options in ("--loss 100", "--loss nan", "--delay -1", "--bandwidth inf", "--loopback --delay 20", "--beside-tcp"):
            with self.subTest(options), redirect_stderr(io.StringIO()), self.assertRaises(SystemExit):
                main.parse_arguments([sys.executable, *options.split()])

    def test_description_names_only_what_the_link_adds(self) -> None:
        self.assertTrue(network.describe(Link()).endswith("at MTU 1500."))
        self.assertTrue(network.describe(Link(20, 0.5)).endswith("at MTU 1500 with a round trip of 20 ms and 0.5% loss."))


class Choice(unittest.TestCase):
    def setUp(self) -> None:
        self.work = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def test_refused_namespaces_are_reported_and_loopback_is_used(self) -> None:
        (self.work / "unshare").write_text("#!/bin/sh\necho 'unshare: Operation not permitted' >&2\nexit 1\n")
        (self.work / "unshare").chmod(0o755)
        results = Results("2030-01-02", "2 cores", 1, 1, 0)
        with mock.patch.dict(os.environ, PATH=str(self.work)), redirect_stderr(io.StringIO()), ExitStack() as stack:
            self.assertEqual(main.connect(Link(20), self.work / "load", stack, results), network.LOOPBACK)

        self.assertIsNone(results.link)
        self.assertRegex(results.skipped[0], "uses loopback.*Operation not permitted")

    def test_loopback_subject_runs_only_beside_hosts(self) -> None:
        args = main.parse_arguments([sys.executable, "--subjects", "highwater", "loopback", "baseline-listener"])
        for hosts, expected in ((HOSTS, {"highwater": "10.77.0.2", "loopback": "127.0.0.1"}), (network.LOOPBACK, {"highwater": "127.0.0.1"})):
            brokers = main.select_jobs(args, Setup(self.work, 0, hosts))
            self.assertEqual({it.name: it.hosts[1].address for it in brokers}, expected)

    def test_slow_syncs_run_on_separate_clusters_of_every_broker(self) -> None:
        args = main.parse_arguments([sys.executable])
        plain, slow = (main.select_jobs(args, Setup(self.work, 0, HOSTS, delay)) for delay in (0, 1))
        self.assertNotIn(SLOW_SYNCS, [case for jobs in plain.values() for _, case in jobs])
        self.assertEqual({case for jobs in slow.values() for _, case in jobs}, {SLOW_SYNCS})
        self.assertEqual({it.name for it in slow}, {"highwater", "nats", "kafka", "rabbitmq", "rocketmq", "artemis"})

    def test_every_case_has_kafka_beside_it(self) -> None:
        self.assertEqual({case for it in SUBJECTS if it.broker == "kafka" for case in it.cases}, set(CASES))

    def test_interruption_ends_a_running_program(self) -> None:
        with self.assertRaises(KeyboardInterrupt), network.running(["sh", "-c", "echo ready; exec sleep 60"]) as pid:
            raise KeyboardInterrupt
        self.assertFalse(Path(f"/proc/{pid}").exists())
