"""Gives `highwater-chaos rehearse` its Java clients and an S3 bucket, and runs several seeds at once."""

import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE, STDOUT

import pytest

from harness import ROOT, options
from harness.config import assignments
from harness.programs import Process
from harness.seaweed import Seaweed
from harness.tools import compile_java


def test_dress_rehearsal_accounts_for_every_record(request: pytest.FixtureRequest, old_binary: Path) -> None:
    given = request.config.option
    chaos = given.chaos_binary or request.getfixturevalue("chaos_binary")
    pom = ROOT / "tests/interop/differential/java/pom.xml"
    class_path = compile_java(pom, "kafka,rocketmq,artemis", *Path(__file__).parent.glob("*.java"))
    results = Path(tempfile.mkdtemp(prefix="rehearsal-", dir=ROOT / "target"))

    with ThreadPoolExecutor() as threads, ExitStack() as stack:
        bucket = stack.enter_context(Seaweed(options.new_directory("seaweed")))
        archive = results / "archive.toml"
        archive.write_text("\n".join(assignments(bucket.section())))

        def start(seed: str) -> Process:
            command = [chaos, "rehearse", "--old-binary", old_binary, "--binary", options.binary, "--seed", seed]
            command += ["--minutes", given.minutes, "--class-path", class_path, "--archive", archive]
            command += ["--dir", results / f"seed-{seed}"]
            # Linux shares the CPU by session.
            return stack.enter_context(Process(command, stdout=PIPE, stderr=STDOUT, text=True, start_new_session=True))

        def follow(seed: str) -> int:
            for line in runs[seed].stdout or []:
                print(f"seed {seed}: {line.rstrip()}", flush=True)
            return runs[seed].wait()

        runs = {seed: start(seed) for seed in given.seeds.split(",")}
        failed = [seed for seed, code in zip(runs, threads.map(follow, runs), strict=True) if code]
        assert not failed, f"the seeds {failed} failed; see {results}"
