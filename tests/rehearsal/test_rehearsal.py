"""Gives `highwater-chaos rehearse` its Java clients and an S3 bucket. One seed keeps about one core busy."""

import tempfile
from pathlib import Path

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

    with Seaweed(options.new_directory("seaweed")) as bucket:
        archive = results / "archive.toml"
        archive.write_text("\n".join(assignments(bucket.section())))
        seed = given.rehearsal_seed
        command = [chaos, "rehearse", "--old-binary", old_binary, "--binary", options.binary, "--seed", seed]
        command += ["--minutes", given.minutes, "--class-path", class_path, "--archive", archive]
        with Process([*command, "--dir", results / f"seed-{seed}"]) as rehearsal:
            assert rehearsal.wait() == 0, f"seed {seed} has failed; see {results}"
