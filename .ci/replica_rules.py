"""Checks the two rules of graven-replica: the log uses features only through the list, and only workers block.

The source is read as text. A file uses another layer by a path, by a field of the list's structs, or by a method that
the other layer adds to `Replica` or `Tables`. Tests may use everything.

Usage: replica_rules.py [SOURCE_DIRECTORY]
"""

import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

LOG = "the log"
LIST = "list"
WORKERS = "workers"
FEATURES = "features"

# The log thread runs these parts of the log: its jobs, the recovery, and the measuring of the disk.
MAY_BLOCK = {"disk/jobs.rs", "disk/proven_release.rs", "disk/restore.rs", "space/obligations.rs"}
BLOCKING = re.compile(
    r"\b(Disk|RealDisk|DiskFile|DiskMap|Wal|LogReader|Instant|SystemTime)\b(?!\()"
    r"|\bstd::(\{[^;]*\b)?(fs|net|thread)\b"
    r"|\bjobs::(\{[^;]*\b)?(run|next_deletion|Deletion)"
)
# What the list may export. Anything else could pass a feature's type on to the log.
LIST_EXPORTS = {"AppendChecks", "FeatureState", "KeptFiles", "OwnEntry", "Tables", "Target"}
TEST_FILE = re.compile(r"(^|/)(tests|testing|bounded_work)(/|\.rs$)")
TEST_MODULE = re.compile(r"^#\[cfg\(test\)\]\n(?:pub\S* )?mod \w+ \{\n.*?^\}", re.MULTILINE | re.DOTALL)
NOT_CODE = re.compile(r"""//[^\n]*|'(?:\\.|[^\\'])'|"(?:\\.|[^"\\])*\"""", re.DOTALL)
PATH = re.compile(r"\b(?:crate|super|self)(?:::\w+)*::(?:\{[^;]*\}(?=;)|\w+(?: as \w+)?|\*)")


@dataclass
class Source:
    """A file, without its comments, strings and tests."""

    name: str
    product: str

    @staticmethod
    def read(root: Path, path: Path) -> "Source":
        name = path.relative_to(root).as_posix()
        code = NOT_CODE.sub(blank, path.read_text())
        product = "" if TEST_FILE.search(name) else TEST_MODULE.sub(blank, code)
        return Source(name, product)

    @property
    def module(self) -> list[str]:
        return self.name.removesuffix(".rs").removesuffix("/mod").split("/")

    @property
    def part(self) -> str:
        return part_of(self.module)

    def place(self, position: int, text: str) -> str:
        line = text.count("\n", 0, position) + 1
        return f"{self.name}:{line}"


def blank(found: re.Match[str]) -> str:
    """Keeps only the line breaks of a match."""
    return "\n" * found[0].count("\n")


def part_of(module: list[str]) -> str:
    """The layer to which a module belongs."""
    if module[0] == FEATURES:
        return LIST if module[1:2] == [LIST] else FEATURES
    return WORKERS if module[0] == WORKERS else LOG


def leaves(tree: str) -> Iterator[str]:
    """The single paths in a path with braces."""
    group = re.search(r"([\w:]*)\{([^{}]*)\}", tree)
    if group is None:
        yield from filter(None, map(str.strip, tree.split(",")))
        return

    flat = ",".join(group[1] + leaf for leaf in leaves(group[2]))
    yield from leaves(tree[: group.start()] + flat + tree[group.end() :])


def paths(source: Source, text: str) -> Iterator[tuple[str, list[str]]]:
    """Each path into this crate, from the crate's root, with the place where it stands."""
    for found in PATH.finditer(text):
        for leaf in leaves(found[0]):
            path = [] if leaf.startswith("crate") else source.module
            for word in leaf.split(" as ")[0].split("::"):
                if word == "super":
                    path = path[:-1]
                elif word not in ("crate", "self"):
                    path = [*path, word]
            if path:
                yield source.place(found.start(), text), path


def blocks(text: str, type_name: str) -> Iterator[re.Match[str]]:
    """The `impl` blocks of a type."""
    return re.finditer(rf"^impl (?:\w+ for )?{type_name} \{{\n.*?^\}}", text, re.MULTILINE | re.DOTALL)


def fields(sources: list[Source], struct: str) -> dict[str, str]:
    """The layer of each field in a struct of the list, by the type of the field."""
    source = next(source for source in sources if source.part == LIST and f"struct {struct} {{" in source.product)
    homes = {path[-1]: part_of(path) for _, path in paths(source, source.product)}
    body = source.product.split(f"struct {struct} {{")[1].split("\n}")[0]

    owners = {}
    for field, type_name in re.findall(r"(\w+): .*?(\w+)[>)]*,$", body, re.MULTILINE):
        # The log may not use a plain number of the features either.
        owners[field] = homes.get(type_name, FEATURES)
    return owners


def methods(sources: list[Source], type_name: str) -> dict[str, str]:
    """The layer that adds each method to a type. The list's methods are open to all."""
    owners = {}
    for source in sources:
        for block in blocks(source.product, type_name):
            if source.part != LIST:
                owners.update(dict.fromkeys(re.findall(r"\bfn (\w+)", block[0]), source.part))
    return owners


def members_used(source: Source, type_name: str, variable: str) -> Iterator[tuple[str, str]]:
    """The place and name of each member of a type that a file uses. A method's name ends in `(`."""
    text = source.product
    member = r"\s*\.(\w+\(?)"
    for found in re.finditer(rf"\b{variable}(?:\(\))?{member}", text):
        yield source.place(found.start(), text), found[1]

    for found in re.finditer(rf"\b{type_name}::([a-z_]+)", text):
        yield source.place(found.start(), text), found[1] + "("

    for block in blocks(text, type_name):
        for found in re.finditer(rf"\bself{member}", block[0]):
            yield source.place(block.start() + found.start(), text), found[1]

    for found in re.finditer(rf"\b{type_name} \{{([\w\s,:]*)\.\.\s*\}}", text):
        for field in found[1].split(","):
            yield source.place(found.start(), text), field.split(":")[0].strip()


def check_direction(sources: list[Source]) -> Iterator[str]:
    """The log uses of the features only what the list exports, and the state machine uses no worker."""
    variables = {"Tables": "tables", "FeatureState": "features", "Replica": "replica"}
    owners = {name: {f"{method}(": part for method, part in methods(sources, name).items()} for name in variables}
    for name in ("Tables", "FeatureState"):
        owners[name].update(fields(sources, name))

    for source in sources:
        used = [(place, "::".join(path), part_of(path)) for place, path in paths(source, source.product)]
        for name, variable in variables.items():
            for place, member in members_used(source, name, variable):
                used.append((place, f"{name}::{member.rstrip('(')}", owners[name].get(member, LOG)))

        for place, what, part in used:
            is_feature = part == FEATURES or (part == LIST and LIST_EXPORTS.isdisjoint(what.split("::")[2:3]))
            if (is_feature and source.part == LOG) or (part == WORKERS and source.part != WORKERS):
                yield f"{place}: {source.part} may not use {part}: {what}"


def check_nothing_blocks(sources: list[Source]) -> Iterator[str]:
    """Only workers have a disk or a clock. The trait of a bucket is theirs, so `check_direction` covers that."""
    for source in sources:
        if source.part != WORKERS and source.name not in MAY_BLOCK:
            for found in BLOCKING.finditer(source.product):
                yield f"{source.place(found.start(), source.product)}: only workers may use {found[0]}"


def main() -> int:
    root = Path(sys.argv[1] if len(sys.argv) > 1 else "replica/src")
    sources = [Source.read(root, path) for path in sorted(root.rglob("*.rs"))]

    faults = [*check_direction(sources), *check_nothing_blocks(sources)]
    for fault in faults:
        print(f"{root}/{fault}")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
