"""Reads a crate's documented items from rustdoc's HTML.

Unlike the JSON, the HTML is available on the stable toolchain, and includes the items that other crates define.

An item is a set of lines, chosen so that a compatible extension only adds lines. A declaration therefore names all the
members that a program must list: the fields or variants of an exhaustive type, and the required items of a trait.

Not covered: the values of constants, Cargo features, whether the future of an `async fn` is `Send`, and the members and
impls of undocumented types, even if they appear in signatures. Rustdoc also omits conversions into foreign types;
`tests/contracts/conversions.rs` checks those.
"""

import html
import re
from collections import defaultdict
from collections.abc import Container, Iterator
from pathlib import Path

# The lines of each item, by its path from the crate's root.
Api = dict[str, frozenset[str]]

# Re-exports of libraries, whose members change with the lock file.
FOREIGN = {"Bytes"}
STABLE_AUTO_TRAITS = {"Send", "Sync", "Unpin", "UnwindSafe", "RefUnwindSafe"}
# Undocumented traits of the workspace, and `Drop`, which programs cannot call.
INTERNAL_TRAITS = {"Classify", "Disk", "Drop"}
STANDARD = ("core", "alloc", "std")
# Names of the standard library that other crates use too.
AMBIGUOUS = {"Error", "Instant", "Mutex", "Receiver", "Sender"}
AUTO_BOUNDS = re.compile(r"\b({0})( \+ ({0}))+\b".format("|".join(STABLE_AUTO_TRAITS)))
HEADER = re.compile(r'<h([34]) class="code-header">(.*?)</h\1>', re.S)
LINK = re.compile(r'(?:\b\w+::)*<a [^>]*title="(?:struct|enum|union|trait|type) ([\w:]+)"[^>]*>(\w+)</a>')


class Documentation:
    """The pages of one crate, such as those in `target/doc/highwater`."""

    def __init__(self, directory: Path) -> None:
        self.crate = directory.name
        # The path by which signatures refer to each type. Of several re-exports, rustdoc picks any.
        self.linked_as: dict[str, str] = {}
        self.items = {path: frozenset(self.describe(path, page)) for path, page in pages(directory / "index.html")}

    def api(self, known: Container[str] | None = None) -> Api:
        """Names each type by its shortest path among `known`, so that a new re-export changes no known signature."""
        names: dict[str, str] = {}
        for paths in group_aliases(self.items):
            if candidates := [path for path in paths if known is None or path in known]:
                for path in paths:
                    names.setdefault(self.linked_as.get(path, path), candidates[0])

        def resolve(line: str) -> str:
            return re.sub(r"\$((?:\w+::)*(\w+))\$", lambda link: names.get(link[1], link[2]), line)

        return {path: frozenset(map(resolve, lines)) for path, lines in self.items.items()}

    def describe(self, path: str, page: Path) -> Iterator[str]:
        if page.name == "index.html":
            yield "mod"
            return

        kind, name, _ = page.name.split(".")
        if path in FOREIGN:
            yield f"{kind} {name}"
            return

        top, *parts = re.split(r'<h2 id="([^"]+)" class="[^"]*section-header"', page.read_text())
        sections = defaultdict(str, zip(parts[::2], parts[1::2], strict=True))
        declaration = self.text(find(r'<pre class="rust item-decl">(.*?)</pre>', top)[1])
        if kind in ("struct", "union"):
            yield from describe_struct(declaration)
        elif kind == "enum":
            yield from describe_enum(declaration)
        elif kind == "trait":
            yield from self.describe_trait(declaration, sections)
        else:
            yield without_value(declaration)

        if kind != "type":
            yield from self.describe_impls(path, sections)

    def describe_trait(self, declaration: str, sections: dict[str, str]) -> Iterator[str]:
        required = []
        for title, section in sections.items():
            if title.startswith(("required-", "provided-")):
                for _, header in HEADER.findall(section):
                    member = without_value(self.text(header))
                    yield member
                    if title.startswith("required-"):
                        required.append(find(r"(?:fn|type|const) (\w+)", member)[1])

        yield with_members(declaration.partition("{")[0], required)
        if "<b>not</b>" not in sections["dyn-compatibility"]:
            yield "dyn compatible"

    def describe_impls(self, path: str, sections: dict[str, str]) -> Iterator[str]:
        if automatic := self.impls(sections["synthetic-implementations"]):
            self.linked_as[path] = find(r" for \$(.*?)\$", automatic[0][0])[1]
        this = f"${self.linked_as.get(path, path)}$"

        for impl, members in self.impls(sections["implementations"]):
            for member in members:
                yield member if impl == f"impl {this}" else f"{impl} {{ {member} }}"

        for title in ("trait-implementations", "synthetic-implementations", "foreign-impls", "implementors"):
            for impl, members in self.impls(sections[title]):
                trait = find(r"(\S+) for ", impl)[1]
                if trait in INTERNAL_TRAITS or (title.startswith("synthetic") and trait not in STABLE_AUTO_TRAITS):
                    continue
                # `#[serde(default)]` adds a bound that always holds.
                impl = impl.removesuffix(f" where {this}: Default").removesuffix(f" for {this}")
                # An impl for another of the crate's types is listed with that type.
                if not re.search(r" for \$[\w:]+\$$", impl):
                    types = [member for member in members if member.startswith("type ")]
                    yield with_members(impl, types) if types else impl

    def impls(self, section: str) -> list[tuple[str, list[str]]]:
        found = []
        members: list[str] = []
        for level, header in HEADER.findall(section):
            if level == "4":
                members.append(without_value(self.text(header)))
                continue
            members = []
            if not self.has_undocumented_type(header):
                found.append((self.text(header), members))
        return found

    def has_undocumented_type(self, impl: str) -> bool:
        """Tells whether an impl's header names a type that is neither on these pages nor in the standard library."""
        impl = LINK.sub(lambda link: "_" if link[1].split("::")[0] in (self.crate, *STANDARD) else link[2], impl)
        parameters, types = find(r"impl(<.*?>)? !?[\w:]+(.*)", self.text(impl).partition(" where ")[0]).groups("")
        return bool(set(re.findall(r"\b[A-Z]\w*", types)) - set(re.findall(r"\w+", parameters)))

    def text(self, markup: str) -> str:
        """Converts code to one line, in which the crate's own types are `$path$`, and omitted members are `..`."""
        markup = re.sub(r"<summary.*?</summary>|ⓘ", "", LINK.sub(self.qualify, markup))
        text = html.unescape(re.sub(r"<[^>]*>", "", re.sub(r"</?div[^>]*>", " ", markup)))
        text = re.sub(r"/\* private fields? \*/|// some variants omitted", "..", text)
        text = re.sub(r"#\[(?!non_exhaustive|repr).*?\]|\bpub ", "", text)
        text = " ".join(text.split())
        # The order of the auto traits in a `dyn` type varies with the compiler.
        text = AUTO_BOUNDS.sub(lambda bounds: " + ".join(sorted(bounds[0].split(" + "))), text)
        return re.sub(r"(?<=\() |,? (?=\))|,(?= [{}])", "", text).rstrip(",; ")

    def qualify(self, link: re.Match[str]) -> str:
        crate, *path = link[1].split("::")
        if crate == self.crate:
            return f"${'::'.join(path)}$"
        if crate in STANDARD and link[2] in AMBIGUOUS:
            return f"{path[0]}::{link[2]}"
        return link[2]


def pages(index: Path, prefix: str = "") -> Iterator[tuple[str, Path]]:
    """Yields the path and the page of each item in a module and its submodules."""
    for attributes, entry in re.findall(r"<dt([^>]*)>(.*?)</dt>", index.read_text()):
        target, name = find(r'<a [^>]*href="([^"]+)"[^>]*>(.*?)</a>', entry.replace("<wbr>", "")).groups()
        if "pub use " in entry:
            name = find(r'id="reexport\.(\w+)"', attributes)[1]

        page = index.parent / target
        # A function or a macro can have the name of a module.
        yield prefix + name + {"fn": "()", "macro": "!"}.get(page.name.split(".")[0], ""), page
        if page.name == "index.html":
            yield from pages(page, f"{prefix}{name}::")


def describe_struct(declaration: str, prefix: str = "") -> Iterator[str]:
    """Describes a struct or a variant."""
    head, brace, body = declaration.partition("{")
    fields = split_members(body)
    yield from (f"field {prefix}{field}" for field in fields if field != "..")
    if not brace or "#[non_exhaustive]" in head:
        yield head.strip()
    else:
        yield with_members(head, [".."] if ".." in fields else [field.partition(":")[0] for field in fields])


def describe_enum(declaration: str) -> Iterator[str]:
    head, _, body = declaration.partition("{")
    names = []
    for variant in split_members(body):
        attributes, name, rest = find(r"(#\[.*?\] )?([\w.]+)(.*)", variant).groups("")
        names.append(name)
        if name != "..":
            yield from describe_struct(f"{attributes}variant {name}{rest}", f"{name}.")
    # Casts and a derived `Ord` depend on the order.
    yield head.strip() if "#[non_exhaustive]" in head else f"{head.strip()} {{ {', '.join(names)} }}"


def split_members(body: str) -> list[str]:
    """Splits the text after an opening brace at its outermost commas."""
    members = [""]
    depth = 0
    for token in re.findall(r"->|.", body.removesuffix("}")):
        depth += (token in "<([{") - (token in ">)]}")
        if token == "," and depth == 0:
            members.append("")
        else:
            members[-1] += token
    return [member.strip() for member in members if member.strip()]


def with_members(head: str, members: list[str]) -> str:
    return f"{head.strip()} {{ {', '.join(sorted(members))} }}"


def without_value(declaration: str) -> str:
    return re.sub(r"^(const \w+: .*?)(?: = .*|; //.*)", r"\1", declaration)


def group_aliases(api: Api) -> list[list[str]]:
    """Groups the paths that have the same name and the same lines, the shortest first."""
    groups = defaultdict(list)
    for path in sorted(api, key=lambda path: (path.count("::"), path)):
        groups[path.rpartition("::")[2], api[path]].append(path)
    return list(groups.values())


def find(pattern: str, text: str) -> re.Match[str]:
    match = re.search(pattern, text, re.S)
    if not match:
        raise ValueError(f"unsupported output of rustdoc: expected {pattern} in {text[-300:]}")
    return match
