"""Checks the floors of the crate graven-replica, as ARCHITECTURE.md states them.

The source is read as text. A file uses another floor or feature by a path, by a field of the list's
structs, or by a method that the other adds to `Replica` or `Tables`. Tests may use everything.

Usage: floors.py [SOURCE_DIRECTORY]
"""

import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

LOG = "the log"
LIST = "list"
WORKERS = "workers"
# A feature may use only the features before it.
FEATURES = [
    "names",
    "idle_time",
    "expiry",
    "audit",
    "tokens",
    "snapshots",
    "locks",
    "keys",
    "streams",
    "producers",
    "groups",
    "work",
    "scheduled",
    "transactions",
    "staged",
    "cursors",
    "topics",
    "archive",
    "bucket",
    "retention",
    "deliveries",
    "outages",
    "replay",
    "reports",
]
ORDER = [LOG, *FEATURES, LIST, WORKERS]

# These files only make up the public paths.
FACADES = {"lib.rs", "public.rs", "features/mod.rs"}
# The words of this comment are a marker. It exempts only the `pub use` items that follow it.
RELEASED = re.compile(
    r"^// Re-exports that keep released paths working\.\n(?:(?:#\[.*\n)*pub use [^;]*;\n)+", re.MULTILINE
)
# The log thread runs these parts of the log: its jobs, the recovery, and the measuring of the disk.
MAY_BLOCK = {"disk/jobs.rs", "disk/restore.rs", "space/obligations.rs"}
BLOCKING = re.compile(
    r"\b(Disk|RealDisk|DiskFile|DiskMap|Wal|LogReader|Instant|SystemTime)\b(?!\()"
    r"|\bstd::(\{[^;]*\b)?(fs|net|thread)\b"
    r"|\bjobs::(\{[^;]*\b)?(run|let_go)"
)
# What the list may export. Anything else could pass a feature's type on to the log.
LIST_EXPORTS = {"AppendChecks", "FeatureState", "OwnEntry", "Tables"}
TEST_FILE = re.compile(r"(^|/)(tests|testing|bounded_work)(/|\.rs$)")
TEST_MODULE = re.compile(r"^#\[cfg\(test\)\]\n(?:pub\S* )?mod \w+ \{\n.*?^\}", re.MULTILINE | re.DOTALL)
NOT_CODE = re.compile(r"""//[^\n]*|'(?:\\.|[^\\'])'|"(?:\\.|[^"\\])*\"""", re.DOTALL)
PATH = re.compile(r"\b(?:crate|super|self)(?:::\w+)*::(?:\{[^;]*\}(?=;)|\w+(?: as \w+)?|\*)")


@dataclass
class Source:
    """A file, without its comments, strings and released re-exports."""

    name: str
    code: str
    # The same without tests.
    product: str
    released: str

    @staticmethod
    def read(root: Path, path: Path) -> "Source":
        name = path.relative_to(root).as_posix()
        text = path.read_text()
        code = NOT_CODE.sub(blank, RELEASED.sub(blank, text))
        product = "" if TEST_FILE.search(name) else TEST_MODULE.sub(blank, code)
        return Source(name, code, product, "".join(RELEASED.findall(text)))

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
    """The floor, or on the upper floor the feature, to which a module belongs."""
    if module[0] == "features":
        return module[1] if len(module) > 1 else "features"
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
    """The `impl` blocks of a type. The first group is the trait, if there is one."""
    return re.finditer(rf"^impl (\w+ for )?{type_name} \{{\n.*?^\}}", text, re.MULTILINE | re.DOTALL)


def fields(sources: list[Source], struct: str) -> dict[str, str]:
    """The feature of each field in a struct of the list, by the type of the field."""
    source = next(source for source in sources if source.part == LIST and f"struct {struct} {{" in source.product)
    homes = {path[-1]: part_of(path) for _, path in paths(source, source.product)}
    body = source.product.split(f"struct {struct} {{")[1].split("\n}")[0]

    owners = {}
    for field, type_name in re.findall(r"(\w+): .*?(\w+)[>)]*,$", body, re.MULTILINE):
        # The log may not use a plain number of the features either.
        owners[field] = homes.get(type_name, FEATURES[0])
    return owners


def methods(sources: list[Source], type_name: str) -> dict[str, str]:
    """The part that adds each method to a type. Methods of traits are hooks, and open to all."""
    owners = {}
    for source in sources:
        for block in blocks(source.product, type_name):
            if not block[1] and source.part != LIST:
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
    """Every part uses only the parts before it, and the types that the list exports."""
    variables = {"Tables": "tables", "FeatureState": "features", "Replica": "replica"}
    owners = {name: {f"{method}(": part for method, part in methods(sources, name).items()} for name in variables}
    for name in ("Tables", "FeatureState"):
        owners[name].update(fields(sources, name))

    for source in sources:
        if source.part not in ORDER:
            yield f"{source.name}: the feature {source.part} has no place in the order in .ci/floors.py"
            continue
        allowed = [*ORDER[: ORDER.index(source.part) + 1], LIST]

        used = [(place, "::".join(path), part_of(path)) for place, path in paths(source, source.product)]
        for name, variable in variables.items():
            for place, member in members_used(source, name, variable):
                used.append((place, f"{name}::{member.rstrip('(')}", owners[name].get(member, LOG)))

        for place, what, part in used:
            is_inside_list = part == LIST and source.part != LIST and what.split("::")[2] not in LIST_EXPORTS
            if part not in allowed or is_inside_list:
                yield f"{place}: {source.part} may not use {part}: {what}"


def check_folders_are_named(root: Path, sources: list[Source]) -> Iterator[str]:
    """No path goes through a public re-export, which would hide where it leads."""
    aliases: set[tuple[str, ...]] = {("public",)}
    for tree in re.findall(r"^pub use ([^;]*);", (root / "lib.rs").read_text(), re.MULTILINE):
        upper = re.search(r"\b(features|workers|public|streams)::", tree)
        aliases.update((leaf.split()[-1].split("::")[-1],) for leaf in leaves(tree) if upper)
    for source in sources:
        for tree in re.findall(r"pub use ([^;]*);", source.released):
            aliases.update((*source.module, leaf.split()[-1].split("::")[-1]) for leaf in leaves(tree))

    for source in sources:
        for place, path in paths(source, source.code):
            if any(tuple(path[: len(alias)]) == alias for alias in aliases):
                yield f"{place}: crate::{'::'.join(path)} is a re-export; name the folder"

        for place, path in paths(source, source.product):
            if path in (["*"], ["features", "*"]):
                yield f"{place}: crate::{'::'.join(path)} hides the folders; name them"


def check_nothing_blocks(sources: list[Source]) -> Iterator[str]:
    """Only workers have a disk or a clock. The trait of a bucket is theirs, so the order covers that."""
    for source in sources:
        if source.part != WORKERS and source.name not in MAY_BLOCK:
            for found in BLOCKING.finditer(source.product):
                yield f"{source.place(found.start(), source.product)}: only workers may use {found[0]}"


def main() -> int:
    root = Path(sys.argv[1] if len(sys.argv) > 1 else "replica/src")
    sources = [Source.read(root, path) for path in sorted(root.rglob("*.rs"))]
    sources = [source for source in sources if source.name not in FACADES]

    faults = [*check_direction(sources), *check_folders_are_named(root, sources), *check_nothing_blocks(sources)]
    for fault in faults:
        print(f"{root}/{fault}")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
