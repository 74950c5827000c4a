"""The snapshot of an API: its text, and its comparison with the documentation."""

import re
from pathlib import Path

from api.rustdoc import Api, Documentation, group_aliases

UPDATE = "UPDATE_API=1 tests/run api"
HEADING = f"# The documented Rust API. Record additions with `{UPDATE}`."
INDENT = "\n    "
PARAMETER = re.compile(r"(?:(?<=\()|(?<=, ))(?!self:)[a-z_]\w*: ")
# The order of an item's lines, after its declaration.
MEMBERS = ("variant", "field", "type", "const", "fn", "dyn", "impl")


def check(file: Path, documentation: Documentation, update: bool) -> None:
    """Fails unless the file describes the documentation. `update` records additions, if nothing is broken."""
    recorded = parse(file.read_text())
    current = documentation.api(known=recorded)
    broken = difference(recorded, current)
    added = difference(current, recorded)

    if broken:
        changes = []
        for path in broken:
            changes.append(INDENT.join([path, *signed("-", broken[path]), *signed("+", added.get(path, frozenset()))]))
        raise AssertionError("programs rely on these removed or changed items; restore them:\n" + "\n".join(changes))
    if update:
        file.write_text(f"{HEADING}\n\n{render(documentation.api())}")
    elif added:
        raise AssertionError(f"these items are new; hide them, or record them with `{UPDATE}`:\n{render(added)}")


def difference(api: Api, other: Api) -> Api:
    """Returns the lines of `api` that `other` lacks."""
    missing = {}
    for path, lines in api.items():
        present = other.get(path, frozenset())
        if absent := frozenset(line for line in lines - present if not any(is_renamed(line, it) for it in present)):
            missing[path] = absent
    return missing


def is_renamed(line: str, other: str) -> bool:
    """Tells whether two lines differ only in the names of parameters, none of which has moved."""
    if PARAMETER.sub("", line) != PARAMETER.sub("", other):
        return False
    names, other_names = PARAMETER.findall(line), PARAMETER.findall(other)
    return all(old == new or new not in names for old, new in zip(names, other_names, strict=False))


def signed(sign: str, lines: frozenset[str]) -> list[str]:
    return [f"{sign} {line}" for line in sorted(lines)]


def render(api: Api) -> str:
    blocks = []
    for paths in sorted(group_aliases(api)):
        lines = sorted(api[paths[0]], key=position)
        # Impls that are only the name of a trait share a line.
        plain = [line for line in lines if re.fullmatch(r"impl [\w:]+", line)]
        lines = [line for line in lines if line not in plain]
        if plain:
            lines.append("implements " + ", ".join(line.removeprefix("impl ") for line in plain))
        blocks.append(INDENT.join([", ".join(paths), *lines]) + "\n")
    return "\n".join(blocks)


def position(line: str) -> tuple[int, str]:
    line = re.sub(r"^(#\[.*?\] |async |unsafe |const (?=fn))+", "", line)
    return next((rank for rank, word in enumerate(MEMBERS) if line.startswith(word)), -1), line


def parse(text: str) -> Api:
    api = {}
    for block in text.strip().split("\n\n")[1:]:
        paths, *lines = block.split(INDENT)
        if lines and lines[-1].startswith("implements "):
            traits = lines.pop().removeprefix("implements ")
            lines += [f"impl {name}" for name in traits.split(", ")]
        api.update(dict.fromkeys(paths.split(", "), frozenset(lines)))
    return api
