"""Renders the chart with `helm template`, which contacts no cluster."""

import os
from typing import Any

import yaml

from harness import ROOT, attempt
from harness.tools import install_conda

VERSION = os.environ.get("HELM_VERSION", "4.2")
EVERYTHING = f"--values={ROOT}/tests/helm/everything.yaml"

Object = dict[str, Any]


class InvalidValues(Exception):
    pass


def helm(*arguments: str) -> str:
    program = install_conda(f"kubernetes-helm={VERSION}") / "bin/helm"
    # Helm only lints and renders, and must not find the developer's cluster.
    command = [program, *arguments, ROOT / "config/helm", "--kube-version=1.31.0"]
    result = attempt(command, env={"KUBECONFIG": "/dev/null"})
    if result.returncode != 0:
        raise InvalidValues(result.stdout + result.stderr)
    return result.stdout


def render(*options: str, release: str = "highwater") -> list[Object]:
    return [item for item in yaml.safe_load_all(helm("template", release, *options)) if item]


def find(objects: list[Object], kind: str) -> Object:
    [found] = [item for item in objects if item["kind"] == kind]
    return found
