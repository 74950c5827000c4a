"""Compares the snapshot with the output of `cargo doc`, whose directory is `HIGHWATER_RUSTDOC`."""

import os
from pathlib import Path

import pytest

from api import snapshot
from api.rustdoc import Documentation

pytestmark = pytest.mark.short


def test_documented_api_matches_the_snapshot():
    directory = os.environ.get("HIGHWATER_RUSTDOC")
    assert directory, "HIGHWATER_RUSTDOC is not set; `tests/run api` builds the documentation and sets it"

    documentation = Documentation(Path(directory) / "highwater")
    snapshot.check(Path(__file__).with_name("snapshot.txt"), documentation, update=os.environ.get("UPDATE_API") == "1")
