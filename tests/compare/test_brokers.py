"""How the driver configures brokers and reads their output, without a real one. `check` runs these tests."""
import sys
import tempfile
import unittest
from pathlib import Path

from brokers.base import Failure, Setup, to_sample
from brokers.highwater import Highwater, without_wal_file_size
from brokers.minimal import Minimal
from plan import LISTENER, READ, produce


class Configuration(unittest.TestCase):
    def test_only_the_size_of_wal_files_is_removed_from_a_dev_config(self):
        config = "[log]\nwal_file_bytes = 8388608\nwal_files_max = 4\n"
        self.assertEqual(without_wal_file_size(config), "[log]\nwal_files_max = 4\n")

    def test_dev_config_without_the_size_fails_the_subject(self):
        self.assertRaises(Failure, without_wal_file_size, "[log]\n")

    def test_only_minimal_tls_gets_a_certificate(self):
        with tempfile.TemporaryDirectory() as work:
            options = [Minimal(name, Setup(Path(work), 0)).tls_options for name in ("minimal", "minimal-tls")]
            self.assertEqual(options, [[], [f"-certificate={work}/minimal-tls/data/certificate.pem"]])


class FirstStartOfDev(unittest.TestCase):
    def broker_with(self, on_interrupt):
        work = Path(self.enterContext(tempfile.TemporaryDirectory()))
        broker = Highwater("highwater", Setup(work, 0), work / "mock")
        self.addCleanup(broker.stop)
        ready = f"kafka {','.join(broker.servers)}"
        handler = f"signal.signal(signal.SIGINT, {on_interrupt})"
        broker.binary.write_text(f"#!{sys.executable}\nimport signal, sys, time\n{handler}\nprint({ready!r}, flush=True)\ntime.sleep(60)\n")
        broker.binary.chmod(0o755)
        broker.data.mkdir()
        return broker

    def test_dev_that_does_not_stop_fails_only_its_subject(self):
        broker = self.broker_with("signal.SIG_IGN")
        broker.start_dev()
        self.assertRaises(Failure, broker.interrupt_dev, 0.1)

    def test_dev_without_node_configs_is_not_measured(self):
        self.assertRaises(FileNotFoundError, self.broker_with("lambda *_: sys.exit(0)").launch)


class Output(unittest.TestCase):
    def test_rate_and_client_cpu_time_are_read_in_the_unit_of_the_case(self):
        output = '{"acks_per_s": 1, "client_cpu_us_per_record": 2, "second_read_mb_per_s": 3, "client_cpu_ms_per_mb": 4}'
        samples = [to_sample(LISTENER, case, output) for case in (produce(1, 1000), READ)]
        self.assertEqual([(it.value, it.client_cpu) for it in samples], [(1, 2), (3, 4)])
