"""The promises of the harness that no suite would miss if they broke."""

import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness import ROOT, Program, attempt, free_ports, groups, tools, wait_until
from harness.cluster import FAULT_METRICS, Cluster, NodeExited
from harness.dev import DevCluster
from harness.kafka import KafkaCluster

pytestmark = pytest.mark.short
TESTS = ROOT / "tests"


def has_ended(pid):
    try:
        return "(zombie)" in Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError:
        return True


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_programs_and_their_children_end_with_the_run(number):
    script = "from harness.programs import Process; Process(['sh', '-c', 'sleep 600 & echo $$ $!; wait']).wait()"
    with Program([sys.executable, "-c", script], cwd=TESTS) as run:
        pids = wait_until("the programs", run.lines)[0].split()
        assert not any(map(has_ended, pids))
        run.process.send_signal(number)
        wait_until("the programs to end", lambda: all(map(has_ended, pids)))


@pytest.mark.parametrize("kind", [Cluster, DevCluster])
def test_crash_that_nobody_notices_fails_the_test(kind):
    with pytest.raises(NodeExited), kind(1) as cluster:
        pid = cluster.pid(1)
        cluster.send_signal(signal.SIGABRT)
        wait_until("the crash", lambda: cluster.pid(1) != pid)


def test_crash_of_the_supervisor_fails_the_test():
    with pytest.raises(NodeExited), DevCluster(1) as cluster:
        cluster.supervisor.kill()


def test_crash_during_the_shutdown_fails_the_test():
    with pytest.raises(NodeExited), DevCluster(1) as cluster:
        pid = cluster.pid(1)
        cluster.pause()
        cluster.supervisor.terminate()
        wait_until("the shutdown", lambda: "stopping" in cluster.banner)
        os.kill(pid, signal.SIGABRT)
        os.kill(pid, signal.SIGCONT)


def test_health_is_judged_by_metrics_that_exist():
    with Cluster(1) as cluster:
        wait_until("the metrics", lambda: all(f"_{name} " in cluster.http(1, "/metrics")[1] for name in FAULT_METRICS))


def test_reserved_port_is_not_given_to_another_process():
    port = free_ports()
    script = f"from harness import ports; ports.FIRST, ports.END = {port}, {port + 2}; ports.free_ports()"
    assert "ports are free" in attempt([sys.executable, "-c", script], cwd=TESTS).stderr


def test_installation_runs_once_for_each_input_and_again_after_a_failure(monkeypatch, tmp_path):
    monkeypatch.setattr(tools, "TOOLS", tmp_path)
    install = lambda text: tools.install("tool", {"input": text}, "test -e ../runs; cat input >> ../runs")
    with pytest.raises(AssertionError):
        install("a")

    (tmp_path / "runs").touch()
    with ThreadPoolExecutor(6) as pool:
        assert len(set(pool.map(install, "aaabbb"))) == 2
    assert sorted((tmp_path / "runs").read_text()) == ["a", "b"]


def test_known_fault_excuses_only_the_final_assertion(tmp_path):
    bodies = {"final": "expect(False, '')", "setup": "assert False", "fixed": "expect(True, '')"}
    cases = "".join(f"@known_fault('fault')\ndef test_{name}(): {body}\n" for name, body in bodies.items())
    (tmp_path / "test_cases.py").write_text(f"from harness.scenario import expect, known_fault\n{cases}")
    assert attempt([sys.executable, "-m", "pytest", "-q", tmp_path], cwd=TESTS).stdout.startswith("xFF")


def test_crash_of_the_admin_client_does_not_end_the_run():
    with KafkaCluster(1) as cluster:
        groups.commit(cluster.config, "billing", cluster.create("orders", 1), 0, 7)
        groups.CHILD.process.send_signal(signal.SIGSEGV)
        assert cluster.committed("billing") == 7
