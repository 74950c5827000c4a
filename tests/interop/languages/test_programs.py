"""Lints and runs the programs of docs/guides/other-languages.md, with the page's own commands and expected output.

A Rust test checks that the page shows the programs of examples/clients unchanged.
"""

import os
import re
import shlex
import sys

import pytest

from harness import ROOT, DevCluster, require_programs, run
from harness.tools import INSTALL_TIMEOUT, QUICK_START

PAGE = (ROOT / "docs/guides/other-languages.md").read_text()
PYTHON = shlex.quote(sys.executable)
TOOLCHAINS = {"python": [], "go": ["go", "gofmt"], "java": ["java", "javac", "mvn"], "node": ["node", "npm", "npx"]}
LINTS = {
    "python": f"""{PYTHON} -m ruff check --line-length 120 --select E,F,W,I,B,UP orders.py
        {PYTHON} -m mypy --strict --python-executable venv/bin/python orders.py""",
    "go": "diff main.go <(gofmt main.go); go vet",
    "java": "javac -Xlint:all -Werror -cp 'target/dependency/*' -d target/lint Orders.java",
    "node": "npx --yes oxlint@1.100.0 --deny-warnings orders.js",
}
ENV = {
    "JAVA_TOOL_OPTIONS": " ".join([*QUICK_START, "-Xmx256m"]),
    "PIP_DISABLE_PIP_VERSION_CHECK": "1",
    "NPM_CONFIG_UPDATE_NOTIFIER": "false",
    "NPM_CONFIG_AUDIT": "false",
}


def block(language):
    """Returns the lines of the page's only code block in a language."""
    (text,) = re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.M | re.S)
    return text.splitlines()


@pytest.fixture(scope="module")
def cluster():
    with DevCluster() as cluster:
        for command in block("sh"):
            cluster.run(*shlex.split(command.removeprefix("highwater ")))
        yield cluster


@pytest.mark.parametrize("language", TOOLCHAINS)
def test_program_prints_the_documented_output(cluster, language, tmp_path):
    def shell(script, timeout):
        env = ENV | {"PATH": f"{tmp_path}/venv/bin:{os.environ['PATH']}"}
        return run(["bash", "-ec", script], cwd=tmp_path, env=env, timeout=timeout)

    require_programs(*TOOLCHAINS[language])
    for file in (ROOT / "examples/clients" / language).glob("[!.]*.*"):
        text = file.read_text().replace(":9092", f":{cluster.port(1, 'kafka')}")
        (tmp_path / file.name).write_text(text.replace("port: 5672", f"port: {cluster.port(1, 'amqp')}"))
    if language == "python":
        run([sys.executable, "-m", "venv", tmp_path / "venv"])
    ((install, start),) = re.findall(rf"^\| `examples/clients/{language}` \|.*\| `(.*)` \| `(.*)` \|$", PAGE, re.M)
    shell(install, INSTALL_TIMEOUT)
    shell(LINTS[language], INSTALL_TIMEOUT)

    topic, expected = f"{language}-orders", block("text")
    (queue,) = re.findall(rf" {topic} --queue (\S+)", PAGE)
    # The second run gets only its own records, so the first has committed and acknowledged all of its.
    for records in 3, 6:
        printed = shell(start, 120).splitlines()
        assert printed[:-2] == expected[:-2]
        assert sorted(printed) == sorted(expected)

        assert re.search(rf"^{topic} +0 +{records} +{records} +0 ", cluster.run("group", "describe", "billing"), re.M)
        worker = cluster.attempt("work", topic, "-g", queue, "--drain", "--", "cat")
        assert worker.returncode == 0, worker.stderr
        assert "0 done, 0 failed and retried, 0 dead-lettered" in (worker.stdout + worker.stderr).splitlines()
