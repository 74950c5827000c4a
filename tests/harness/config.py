"""Edits the config files of nodes."""

import json
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

# TOML text, or the sections that it parses to.
Config = str | Mapping[str, Any]


def update(file: Path, *changes: Config) -> None:
    """Sets the keys of each section, or removes those that are None. Listeners are added to the existing ones."""
    sections = tomllib.loads(file.read_text()) if file.exists() else {}
    for change in changes:
        for name, new in (tomllib.loads(change) if isinstance(change, str) else change).items():
            old = sections.get(name)
            sections[name] = [*(old or []), *new] if isinstance(new, list) else {**(old or {}), **new}

    lines = []
    for name, section in sections.items():
        header, tables = (f"[[{name}]]", section) if isinstance(section, list) else (f"[{name}]", [section])
        for table in tables:
            lines += [header, *assignments(table), ""]
    file.write_text("\n".join(lines))


def assignments(table: Mapping[str, Any]) -> list[str]:
    return [f"{key} = {inline(value)}" for key, value in table.items() if value is not None]


def inline(value: object) -> str:
    if isinstance(value, Mapping):
        return f"{{ {', '.join(assignments({json.dumps(key): value[key] for key in value}))} }}"
    if isinstance(value, list):
        return f"[{', '.join(map(inline, value))}]"
    return json.dumps(value, default=str)
