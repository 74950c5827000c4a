"""The count of entries in a made-up WAL, and the figures from made-up usage."""
import io
import sys
import tempfile
import unittest
from contextlib import redirect_stderr
from pathlib import Path

import pytest

from compare.driver.cost import figures, main, wal
from compare.driver.cost.cases import BY_NAME
from compare.driver.cost.side import parse_counters

pytestmark = pytest.mark.short

VOTE = 3


def frame(flush: int, *records: tuple[int, int, int], length: int = 3000) -> bytes:
    """Each record is a group, the end of its entries, and a kind."""
    directory = b"".join(wal.DESCRIPTOR.pack(group, 0, end, length, kind) for group, end, kind in records)
    content = wal.HEADER.pack(wal.MAGIC, flush, len(records), length * len(records)) + directory + b"x" * (length * len(records) + wal.TRAILER_BYTES)
    return content.ljust(wal.round_up(len(content)), b"\0")


class Wal(unittest.TestCase):
    def setUp(self) -> None:
        self.reader = wal.WalReader(Path(self.enterContext(tempfile.TemporaryDirectory())))

    def entries_with(self, files: dict[str, bytes]) -> int:
        for name, content in files.items():
            (self.reader.directory / name).write_bytes(content)
        self.reader.poll()
        return self.reader.entries

    def test_entries_of_all_groups_are_counted_without_other_records(self) -> None:
        content = frame(1, (7, 2, wal.ENTRIES), (8, 5, wal.ENTRIES)) + frame(2, (7, 3, wal.ENTRIES), (8, 0, VOTE))
        self.assertEqual((self.entries_with({"1.wal": content}), self.reader.written_bytes), (8, len(content)))

    def test_old_frames_of_a_reused_file_are_ignored(self) -> None:
        old, first = frame(1, (9, 100, wal.ENTRIES)), frame(5, (7, 1, wal.ENTRIES))
        self.assertEqual(self.entries_with({"1.wal": first + old}), 1)
        self.assertEqual(self.entries_with({"2.wal": old}), 1)
        self.assertEqual(self.entries_with({"1.wal": first + frame(6, (8, 1, wal.ENTRIES)), "2.wal": frame(7, (7, 2, wal.ENTRIES)) + old}), 3)

    def test_directory_beyond_one_read_is_counted(self) -> None:
        self.assertEqual(self.entries_with({"1.wal": frame(1, *((it, 1, wal.ENTRIES) for it in range(10_000)), length=1)}), 10_000)

    def test_released_frame_format_is_read(self) -> None:
        golden = Path(__file__).parents[1] / "golden/log/wal-frame-v2.hex"
        content = bytes.fromhex("".join(it.partition("#")[0] for it in golden.read_text().splitlines()))
        self.assertGreater(self.entries_with({"1.wal": content.ljust(wal.round_up(len(content)), b"\0")}), 0)


def usage(seconds: float, cpu: float, entries: int, **counters: float) -> figures.Usage:
    threads = {(1, "log-wal", 10): cpu / 2, (2, "arbiter", 11): cpu / 4}
    return figures.Usage(seconds, cpu, 0, entries, 0, {"records": 1000 * entries} | counters, threads, 50)


class Figures(unittest.TestCase):
    def test_ratio_covers_all_windows_and_each_window_has_its_own(self) -> None:
        build, baseline = [usage(0, 9, 5), usage(1, 10, 6), usage(2, 13, 7)], [usage(0, 0, 0), usage(1, 4, 1), usage(2, 8, 2)]
        cost = figures.compare(BY_NAME["1x1"][0], build, baseline).figures["cpu_us_per_entry"]
        self.assertEqual((cost.ratio, cost.window_ratios), (0.5, [0.25, 0.75]))

    def test_counter_that_a_build_lacks_has_no_ratio(self) -> None:
        comparison = figures.compare(BY_NAME["1x1"][0], [usage(0, 0, 0, syncs=0), usage(1, 1, 2, syncs=6)], [usage(0, 0, 0), usage(1, 1, 2)])
        self.assertRegex(figures.as_text(comparison), r"Syncs per entry +3.00 +– +–")

    def test_ceiling_is_the_rate_at_which_the_busiest_thread_needs_a_core(self) -> None:
        side = [usage(0, 0, 0), usage(10, 2, 100)]
        comparison = figures.compare(BY_NAME["ceiling-large"][0], side, side)
        self.assertEqual(comparison.threads["build"][0], figures.Thread(1, "log-wal", 10, 102.4))
        self.assertEqual(comparison.figures["ceiling_mb_per_s"].build, 102.4)

    def test_flushes_come_from_the_histogram_only_without_their_counter(self) -> None:
        old = 'highwater_wal_flush_seconds_count 7\nhighwater_raft_messages_total{kind="a"} 1\nhighwater_raft_messages_total{kind="b"} 2\n'
        self.assertEqual(parse_counters(old), {"flushes": 7, "messages": 3})
        self.assertEqual(parse_counters(old + "highwater_wal_flushes_total 8\n")["flushes"], 8)


class Options(unittest.TestCase):
    def test_build_is_its_own_baseline_and_each_side_has_its_variables(self) -> None:
        args = main.parse_arguments([sys.executable, "--env", "A=b=c", "--baseline-env", "A="])
        self.assertEqual((args.baseline, args.env, args.baseline_env), (args.binary, [("A", "b=c")], [("A", "")]))

    def test_variable_without_a_value_is_rejected(self) -> None:
        with redirect_stderr(io.StringIO()), self.assertRaises(SystemExit):
            main.parse_arguments([sys.executable, "--env", "A"])
