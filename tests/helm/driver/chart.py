"""Renders the chart with `helm template`, which contacts no cluster."""

import subprocess
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).resolve().parents[3]
EVERYTHING = f"--values={ROOT}/tests/helm/everything.yaml"

Object = dict[str, Any]


class InvalidValues(Exception):
    pass


def render(*options: str, release: str = "highwater") -> list[Object]:
    command = ["helm", "template", release, str(ROOT / "config/helm"), "--kube-version=1.31.0", *options]
    result = subprocess.run(command, capture_output=True, text=True)
    if result.returncode != 0:
        raise InvalidValues(result.stderr)
    return [item for item in yaml.safe_load_all(result.stdout) if item]


def find(objects: list[Object], kind: str) -> Object:
    [found] = [item for item in objects if item["kind"] == kind]
    return found
