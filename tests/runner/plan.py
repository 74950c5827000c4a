"""Parts, and the selection of those that a command line asks for."""

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import Enum, IntEnum, auto

from runner.tools import Tool


class Level(IntEnum):
    """Each level includes the parts of the lower ones."""

    QUICK = auto()
    CI = auto()
    FULL = auto()


class Framework(Enum):
    """How a command takes filters, and how it reports its tests."""

    NONE = auto()
    LIBTEST = auto()
    PYTEST = auto()


@dataclass(frozen=True)
class Command:
    """A line of bash, which runs in the repository's root."""

    line: str
    framework: Framework = Framework.NONE
    # Parts of the names of the tests to run; empty for all.
    names: tuple[str, ...] = ()
    # The caller's filters, which need not match in every command.
    filters: tuple[str, ...] = ()

    def __str__(self) -> str:
        if not self.names:
            return self.line
        names = ("-k", " or ".join(self.names)) if self.framework is Framework.PYTEST else self.names
        return f"{self.line} {shlex.join(names)}"


@dataclass(frozen=True)
class Part:
    """A row of the table, and the unit at which an interrupted run continues."""

    name: str
    about: str
    commands: Sequence[Command]
    tools: Sequence[Tool] = ()
    # Parts without a level, which run only for the parts that name them here.
    builds: Sequence[Part] = ()
    level: Level | None = None
    # Runs at low priority beside the parts of `ci`, on the cores that they leave idle. It can have no builds.
    is_background: bool = False

    def is_named(self, word: str) -> bool:
        return f"{self.name}-".startswith(f"{word}-")


class UsageError(Exception):
    """The command line selects nothing that can run."""


def select(parts: Sequence[Part], level: Level | None, words: Sequence[str]) -> list[Part]:
    """Returns the parts that `words` name, or all of the level. The other words filter tests by name."""
    names = [word for word in words if any(part.is_named(word) for part in parts)]
    filters = tuple(word for word in words if word not in names)
    level = level or (Level.FULL if names else Level.QUICK)

    selected = [part for part in parts if part.level and part.level <= level]
    for name in names:
        if not any(part.is_named(name) for part in selected):
            raise UsageError(f'"{name}" is not a part of {level.name.lower()}; use `tests/run full {name}`')
    if names:
        selected = [part for part in selected if any(map(part.is_named, names))]

    if filters:
        selected = [filtered for part in selected if (filtered := _filter(part, filters)).commands]
        for name in names or [""]:
            if not any(part.is_named(name) or not name for part in selected):
                raise UsageError(
                    f'"{filters[0]}" is not a part, and {name or "this level"} takes no filter; see --list'
                )
    return selected


def _filter(part: Part, filters: tuple[str, ...]) -> Part:
    # libtest cannot narrow one filter by another.
    filtered = []
    for command in part.commands:
        names = tuple(name for name in command.names if any(word in name for word in filters))
        if command.framework is not Framework.NONE and (names or not command.names):
            filtered.append(replace(command, names=names or filters, filters=filters))
    return replace(part, commands=filtered)


def with_builds(parts: Sequence[Part]) -> list[Part]:
    """Inserts each build before the first part that needs it."""
    return list({step.name: step for part in parts for step in (*part.builds, part)}.values())
