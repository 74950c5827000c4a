"""Renders the chart with `helm template`, which contacts no cluster."""

import os
import re
from pathlib import Path
from typing import Any

import yaml

from harness import ROOT, attempt
from harness.tools import install_conda

VERSION = os.environ.get("HELM_VERSION", "4.2")
EVERYTHING = f"--values={ROOT}/tests/helm/everything.yaml"
ZONE = "topology.kubernetes.io/zone"

Object = dict[str, Any]


class InvalidValues(Exception):
    pass


def install_helm() -> Path:
    return install_conda(f"kubernetes-helm={VERSION}") / "bin/helm"


def helm(*arguments: str) -> str:
    # Helm only lints and renders, and must not find the developer's cluster.
    command = [install_helm(), *arguments, ROOT / "config/helm", "--kube-version=1.31.0"]
    result = attempt(command, env={"KUBECONFIG": "/dev/null"})
    if result.returncode != 0:
        raise InvalidValues(result.stdout + result.stderr)
    return result.stdout


def render(*options: str, release: str = "highwater") -> list[Object]:
    return [item for item in yaml.safe_load_all(helm("template", release, *options)) if item]


def find(objects: list[Object], kind: str) -> Object:
    [found] = [item for item in objects if item["kind"] == kind]
    return found


def manual_commands(heading: str) -> list[str]:
    """Returns the lines of the first shell block below a heading of the deployment page."""
    section = (ROOT / "docs/operations/deployment.md").read_text().split(f"# {heading}\n")[1]
    return str(re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[0]).replace(" \\\n ", "").splitlines()
