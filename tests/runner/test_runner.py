"""Runs the runner as a process, with small parts of its own in a temporary repository."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from runner import ROOT
from runner.execute import Executor
from runner.parts import Options, all_parts, shell
from runner.plan import Level, Part

pytestmark = pytest.mark.short

PROGRAM = """
import pathlib, sys
from runner.command_line import main
from runner.parts import all_parts
from runner.plan import Command, Framework, Level, Part
from runner.tools import Tool

def part(name, *lines, level=Level.QUICK, framework=Framework.NONE, **more):
    return Part(name, "", [Command(line, framework) for line in lines], level=level, **more)

sys.exit(main(pathlib.Path.cwd(), lambda options: [{parts}]))
"""
PYTEST = f"part('suite', '{sys.executable} -m pytest -v -p no:cacheprovider', framework=Framework.PYTEST)"
INTERRUPTED_ONCE = """
    part('first', 'echo >>target/first; false'),
    part('second', '[ -e target/second ] || { touch target/second; kill $PPID; exec sleep 600; }'),
"""


def commit():
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
    subprocess.run(["git", *identity, "commit", "-q", "--allow-empty", "-m", "test"], check=True)


@pytest.fixture(autouse=True)
def repository(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests"))
    subprocess.run(["git", "init", "-q"], check=True)
    Path(".git/info/exclude").write_text("target\n")
    commit()


def start(parts, *arguments):
    command = [sys.executable, "-B", "-c", PROGRAM.format(parts=parts), *arguments]
    return subprocess.run(command, capture_output=True, text=True)


def rows(parts, *arguments):
    process = start(parts, "-o", "json", *arguments)
    assert process.stdout, process.stderr
    return process.returncode, {row["part"]: row for row in json.loads(process.stdout)["parts"]}


def run(parts, *arguments):
    code, found = rows(parts, *arguments)
    return code, {name: row["status"] for name, row in found.items()}


def test_failure_stops_neither_its_part_nor_the_run():
    process = start("part('bad', 'echo the-cause; false | cat', 'true'), part('good', 'true')")

    table = [line.split()[:5] for line in process.stdout.splitlines()]
    assert process.returncode == 1 and "the-cause" in process.stderr
    assert ["bad", "FAILED", "1", "1", "0"] in table and ["good", "passed", "1", "0", "0"] in table


def test_failure_in_the_background_fails_the_run():
    parts = "part('lint', 'false', is_background=True), part('good', 'true')"
    assert run(parts) == (1, {"lint": "failed", "good": "passed"})


def test_part_without_its_tool_fails_the_run_unless_it_is_excluded():
    parts = "part('good', 'true'), part('jms', 'true', tools=[Tool('java', 'false', 'true', '')])"
    assert run(parts) == (1, {"good": "passed", "jms": "not_run"})
    assert run(parts, "--exclude", "jms") == (0, {"good": "passed", "jms": "excluded"})


def test_missing_tool_is_installed():
    assert run("part('jms', 'ls java', tools=[Tool('java', 'ls java', 'touch java', '')])") == (0, {"jms": "passed"})


def test_jms_and_rocketmq_are_not_run_without_java(tmp_path, monkeypatch):
    (tmp_path / "bash").symlink_to(shutil.which("bash"))
    monkeypatch.setenv("PATH", str(tmp_path))

    code, found = rows("*all_parts(options)", "ci", "jms", "rocketmq", "--binary=bash")

    assert code == 1 and list(found) == ["rocketmq-short", "jms-short"]
    assert all(row["status"] == "not_run" and "java is not available" in str(row) for row in found.values())


def test_failed_build_leaves_only_its_dependents_out():
    parts = "part('tests', 'true', builds=[part('build', 'false', level=None)]), part('other', 'true')"
    assert run(parts) == (1, {"build": "failed", "tests": "not_run", "other": "passed"})


def test_interrupted_run_continues_and_keeps_its_failures():
    assert run(INTERRUPTED_ONCE) == (1, {"first": "failed", "second": "not_run"})
    assert run(INTERRUPTED_ONCE) == (1, {"first": "failed", "second": "passed"})
    assert Path("target/first").read_text() == "\n"

    run(INTERRUPTED_ONCE)
    assert Path("target/first").read_text() == "\n\n", "a run that has ended is not continued"


@pytest.mark.parametrize("change", [commit, Path("new.rs").touch])
def test_interrupted_run_starts_over_after_a_change(change):
    run(INTERRUPTED_ONCE)
    change()
    run(INTERRUPTED_ONCE)
    assert Path("target/first").read_text() == "\n\n"


def test_report_has_the_latest_result_and_commit_of_each_part():
    parts = "part('a', 'true'), part('b', 'true'), part('c', 'true')"
    run(parts, "a")
    commit()
    run(parts, "b")

    code, found = rows(parts, "--report")
    assert code == 1 and [row["status"] for row in found.values()] == ["passed", "passed", "not_run"]
    assert found["a"]["commit"] != found["b"]["commit"]


def test_edit_during_a_run_marks_all_later_results():
    _, found = rows("part('before', 'true'), part('edit', 'touch file'), part('revert', 'rm file')")
    assert [row["commit"].endswith("+") for row in found.values()] == [False, True, True]


def test_filter_selects_among_the_tests_that_a_command_names():
    listed = start("*all_parts(options)", "full", "model-seeds", "saved", "--list", "-v").stdout
    assert "saved" in listed and "generated" not in listed


def test_name_selects_the_parts_of_its_level():
    parts = "part('jms-short', 'true', level=Level.CI), part('jms', 'true', level=Level.FULL), part('jmsx', 'true')"
    assert list(run(parts, "ci", "jms")[1]) == ["jms-short"]
    assert list(run(parts, "jms")[1]) == ["jms-short", "jms"]
    assert "tests/run full jms" in start(parts, "quick", "jms").stderr


def test_pytest_skip_is_not_run_and_an_expected_failure_is_named():
    Path("test_cases.py").write_text(
        "import pytest\n"
        "def test_good(): pass\n"
        "def test_skipped(): pytest.skip('no client')\n"
        "@pytest.mark.xfail(reason='a known fault')\n"
        "def test_known(): assert False\n"
    )
    assert run(PYTEST) == (1, {"suite": "not_run"})

    filtered = start(PYTEST, "good", "known")
    assert filtered.returncode == 0 and "test_known: a known fault" in filtered.stdout
    assert run(PYTEST, "good", "misspelled")[1]["filter"] == "not_run"


def test_named_part_that_takes_no_filter_is_an_error():
    assert "plain takes no filter" in start(f"{PYTEST}, part('plain', 'true')", "suite", "plain", "good").stderr


def test_narrowed_run_is_not_recorded(monkeypatch):
    monkeypatch.setenv("PYTEST_ADDOPTS", "-k good")
    assert "PYTEST_ADDOPTS" in start("part('a', 'true')").stderr
    assert run("part('a', 'true')", "--report") == (1, {"a": "not_run"})


def test_second_run_in_a_checkout_is_refused():
    Path("second.py").write_text(PROGRAM.format(parts="part('b', 'true')"))
    assert "another run" in start(f"part('a', '{sys.executable} -B second.py')").stderr


def test_suite_without_tests_is_not_run():
    assert run(PYTEST) == (1, {"suite": "not_run"})


def test_rust_tests_are_counted_and_named():
    Path("cases.rs").write_text(
        '#[test] fn good() {} #[test] fn bad() { panic!() } #[test] fn skipped() { eprintln!("not run: no kcat") }'
    )
    subprocess.run(["rustc", "--test", "cases.rs"], check=True)
    parts = "part('rust', './cases --show-output', framework=Framework.LIBTEST)"

    assert rows(parts)[1]["rust"]["failed"] == ["bad"]
    assert run(parts, "skipped") == (1, {"rust": "not_run"})
    assert run(parts, "good") == (0, {"rust": "passed"})


def test_hanging_command_fails_and_its_processes_are_ended(tmp_path):
    result = Executor(tmp_path, tmp_path, ("-", b""), timeout=5).run(
        Part("hangs", "", shell("sleep 600 & echo $! >pid; wait"))
    )

    assert "timed out" in result.failed[0]
    assert not os.path.exists(f"/proc/{int(Path('pid').read_text())}/cwd")


def test_failure_on_a_full_disk_names_the_directory(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("runner.execute.FREE_BYTES_MIN", shutil.disk_usage(tmp_path).total)
    Executor(tmp_path, tmp_path, ("-", b""), timeout=60).run(Part("fails", "", shell("false")))

    assert f"{tmp_path} has only" in capsys.readouterr().err


def test_every_python_test_belongs_to_a_part():
    words = {word for part in all_parts(Options()) for command in part.commands for word in command.line.split()}
    paths = [ROOT / word for word in words if word.startswith("tests/")]
    assert [file for file in ROOT.glob("tests/**/test_*.py") if not any(map(file.is_relative_to, paths))] == []


def test_effort_raises_the_searches_of_full_and_nothing_of_ci():
    usual = all_parts(Options())
    raised = [part for part in all_parts(Options(effort=2)) if part not in usual]

    assert {part.level for part in raised} == {Level.FULL}
    assert {"model-seeds", "simulation-coverage", "ageing-long", "fuzz"} <= {part.name for part in raised}
