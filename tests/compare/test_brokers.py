"""How the driver configures brokers and reads their output, without a real one."""
import tempfile
import tomllib
import unittest
from pathlib import Path

import pytest

from compare.driver.brokers.base import Setup, Timing, to_sample
from compare.driver.brokers.highwater import Highwater
from compare.driver.brokers.minimal import Minimal
from compare.driver.commands import Failure
from compare.driver.network import ADDRESSES, Host, Network
from compare.driver.plan import HIGHWATER, LISTENER, OVER_TCP, READ, SLOW_SYNCS, STEADY, Link, produce
from compare.driver.rounds import check_delayed_syncs
from harness import NotRun

pytestmark = pytest.mark.short


class Configuration(unittest.TestCase):
    def test_highwater_node_binds_only_the_address_of_its_host(self):
        with tempfile.TemporaryDirectory() as work:
            setup = Setup(Path(work), 0, Network(Link(), tuple(map(Host, ADDRESSES))))
            config = tomllib.loads(Highwater("highwater", setup, Path("unused")).config(1))

        binds = [config["node"]["peer_bind"], config["node"]["control_bind"], *(it["bind"] for it in config["listener"])]
        self.assertEqual({it.split(":")[0] for it in binds}, {ADDRESSES[1]})
        self.assertEqual(config["cluster"]["seeds"][1], {"id": 2, "peer": binds[0], "control": binds[1]})

    def test_only_minimal_tls_gets_a_certificate(self):
        with tempfile.TemporaryDirectory() as work:
            options = [Minimal(name, Setup(Path(work), 0)).tls_options for name in ("minimal", "minimal-tls")]
            self.assertEqual(options, [[], [f"-certificate={work}/minimal-tls/data/certificate.pem"]])


class Transport(unittest.TestCase):
    def broker_with(self, on_tcp):
        work = Path(self.enterContext(tempfile.TemporaryDirectory()))
        broker = Highwater("highwater", Setup(work, 0), work / "mock")
        script = f"""case $2 in *'&transport=tcp') {on_tcp} ;; *) rate=1 ;; esac; printf '{{"second_read_mb_per_s": %s}}' $rate"""
        broker.binary.write_text(f"#!/bin/sh\n{script}\n")
        broker.binary.chmod(0o755)
        broker.data.mkdir()
        return broker

    def test_only_the_tcp_subject_selects_tcp(self):
        broker = self.broker_with("rate=2")
        self.assertEqual([broker.measure(it, READ, Timing(0, 1), "").value for it in (HIGHWATER, OVER_TCP)], [1, 2])

    def test_binary_that_rejects_tcp_is_skipped(self):
        self.assertRaises(NotRun, self.broker_with("exit 1").measure, OVER_TCP, READ, Timing(0, 1), "")


class Producing(unittest.TestCase):
    def setUp(self):
        self.work = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.old, self.new = self.client("old", "", 1024), self.client("new", "--spread", 2048)

    def client(self, name, help_text, rate):
        script = f"""case $* in *--help) echo "{help_text}" ;; *) echo "$*" >{self.work}/arguments; echo '{{"acks_per_s": {rate}}}' ;; esac"""
        (self.work / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.work / name).chmod(0o755)
        return self.work / name

    def broker(self, *binaries):
        broker = Highwater("highwater", Setup(self.work, 0), *binaries)
        broker.data.mkdir(exist_ok=True)
        return broker

    def test_old_baseline_borrows_the_client_only_for_several_partitions(self):
        broker = self.broker(self.old, self.new)
        self.assertEqual([broker.measure(HIGHWATER, produce(it, 1), Timing(0, 1), "").value for it in (1, 12)], [1024, 2048])
        self.assertIn("--spread", (self.work / "arguments").read_text())

    def test_binary_that_cannot_spread_is_skipped(self):
        self.assertRaises(NotRun, self.broker(self.old).measure, HIGHWATER, produce(12, 1), Timing(0, 1), "")

    def test_warm_up_fills_two_wal_files_and_the_measurement_one_within_a_limit(self):
        timings = [self.broker(self.new).timing(HIGHWATER, produce(1, it), 3, "") for it in (1, 64)]
        self.assertEqual(timings, [Timing(16, 8), Timing(60, 30)])

    def test_broker_whose_syncs_escape_the_delay_fails(self):
        check_delayed_syncs(SLOW_SYNCS, 6400, 100)
        self.assertRaises(Failure, check_delayed_syncs, SLOW_SYNCS, 6400, 99)


class Output(unittest.TestCase):
    def test_rate_and_client_cpu_time_are_read_in_the_unit_of_the_case(self):
        output = '{"acks_per_s": 1, "client_cpu_us_per_record": 2, "second_read_mb_per_s": 3, "client_cpu_ms_per_mb": 4}'
        samples = [to_sample(LISTENER, case, output) for case in (produce(1, 1000), READ)]
        self.assertEqual([(it.value, it.client_cpu) for it in samples], [(1, 2), (3, 4)])

    def test_value_of_the_open_loop_is_its_p99(self):
        self.assertEqual(to_sample(LISTENER, STEADY, '{"p50_ms": 5, "p99_ms": 9}').value, 9)
