"""Compares the breaks since the last release with breaks.txt. See "Compatibility" in tests/README.md."""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path

from api import Api, Comparison

ROOT = Path(__file__).resolve().parents[2]
BREAKS = Path(__file__).with_name("breaks.txt")
STABLE = ("graven", "graven_frame", "graven_wal", "graven_snapshot", "graven_raft", "graven_net")
INTERNAL = ("graven_protocol", "graven_replica", "graven_node")
RUSTDOC = "-Zunstable-options --output-format=json --document-private-items --document-hidden-items --cap-lints=allow"
# Follows the path of an example in a break. All other breaks come from the comparison of the API.
DOES_NOT_COMPILE = " does not compile"


def last_release() -> str:
    """The first commit that the changelog names."""
    sections = re.findall(r"(?m)^## (.+)\n+(?:Commit `(\w+)`)?", (ROOT / "CHANGELOG.md").read_text())

    # The first section is unreleased, or the release in preparation, which cannot name its own commit.
    for version, commit in sections[1:]:
        if not commit:
            sys.exit(f"CHANGELOG.md: the section {version} must begin with: Commit `HASH`.")
    return next(str(commit) for _, commit in sections if commit)


def check_out(commit: str, home: Path) -> Path:
    tree = home / commit
    tree.mkdir(parents=True, exist_ok=True)
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "-x", "--warning=no-timestamp", "-C", tree], input=archive, check=True)
    return tree


def describe(tree: Path, target: Path, into: Path) -> None:
    """Writes rustdoc's JSON of the crates in `tree` to the directory `into`."""
    files = [target / "doc" / f"{crate}.json" for crate in STABLE + INTERNAL]
    for file in files:
        file.unlink(missing_ok=True)

    # Only these crates get unstable options, so that the dependencies are not compiled again.
    environment = {**os.environ, "RUSTC_BOOTSTRAP": ",".join(STABLE + INTERNAL), "RUSTDOCFLAGS": RUSTDOC}
    packages = [f"--package={crate.replace('_', '-')}" for crate in STABLE + INTERNAL]
    command = ["cargo", "doc", "-q", "--locked", "--lib", "--no-deps", f"--target-dir={target}", *packages]
    subprocess.run(command, cwd=tree, env=environment, check=True)

    into.mkdir(exist_ok=True)
    for file in files:
        shutil.move(file, into / file.name)


def api_breaks(tree: Path, target: Path) -> list[str]:
    """The differences between the API of the release in `tree` and today's."""
    old = tree.parent / "api-old"
    new = tree.parent / "api-new"
    describe(tree, tree.parent / "target", old)
    describe(ROOT, target, new)

    comparison = Comparison()
    comparison.run(Api(old), Api(new), STABLE)
    print(f"{tree.name}: {len(comparison.partners)} items compared")
    return comparison.breaks


def libraries(target: Path) -> list[str]:
    """rustc's options for the libraries that the workspace's examples can use."""
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--format-version=1", "--locked"], cwd=ROOT))
    members = [node for node in metadata["resolve"]["nodes"] if node["id"] in metadata["workspace_members"]]
    direct = {package for node in members for package in node["dependencies"]}

    command = ["cargo", "build", "-q", "--workspace", "--examples", "--message-format=json"]
    files: dict[str, str] = {}
    for message in map(json.loads, subprocess.check_output(command, cwd=ROOT).splitlines()):
        if message["reason"] == "compiler-artifact" and message["package_id"] in direct:
            files.update((message["target"]["name"], file) for file in message["filenames"] if file.endswith(".rlib"))
    return [f"-Ldependency={target}/debug/deps", *(f"--extern={name}={file}" for name, file in files.items())]


def example_breaks(tree: Path, options: list[str]) -> list[str]:
    """The examples of the release in `tree` that do not compile against today's crates."""
    examples = [*tree.glob("*/examples/*.rs"), *tree.glob("*/examples/*/main.rs")]
    if not examples:
        sys.exit(f"{tree} has no examples")

    command = ["rustc", "--edition=2024", "--emit=metadata", "--cap-lints=allow", f"--out-dir={tree}", *options]
    failed = [example for example in examples if subprocess.call([*command, example])]
    print(f"{tree.name}: {len(examples) - len(failed)} of {len(examples)} examples compile")
    return [f"{example.relative_to(tree)}{DOES_NOT_COMPILE}" for example in failed]


def intended_breaks() -> list[str]:
    """The patterns in breaks.txt."""
    patterns = []
    for group in BREAKS.read_text().strip().split("\n\n"):
        lines = group.strip().splitlines()
        if lines and not lines[0].startswith("#"):
            sys.exit(f"{BREAKS.name}: the group of `{lines[0]}` must begin with a comment that gives its reason")
        patterns += [line for line in lines if not line.startswith("#")]
    return patterns


def mismatches(breaks: list[str], patterns: list[str]) -> list[str]:
    """One message for each break that no pattern matches, and for each pattern that matches no break."""
    unlisted = [found for found in breaks if not any(fnmatchcase(found, pattern) for pattern in patterns)]
    unused = [pattern for pattern in patterns if not any(fnmatchcase(found, pattern) for found in breaks)]

    messages = [f"{BREAKS.name} lacks this break: {found}" for found in unlisted]
    return messages + [f"no break matches this line of {BREAKS.name}: {pattern}" for pattern in unused]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("target", type=Path, help="cargo's target directory")
    parser.add_argument("--api", action="store_true", help="also compare the API")
    options = parser.parse_args()
    target = options.target.resolve()
    patterns = intended_breaks()

    tree = check_out(last_release(), target / "releases")
    breaks = example_breaks(tree, libraries(target))
    if options.api:
        breaks += api_breaks(tree, target)
    else:
        patterns = [pattern for pattern in patterns if pattern.endswith(DOES_NOT_COMPILE)]

    problems = mismatches(breaks, patterns)
    print(*problems, f"{len(breaks)} breaks, {len(problems)} differences from {BREAKS.name}", sep="\n")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
