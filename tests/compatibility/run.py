"""Checks that programs for earlier releases still compile. See "Compatibility" in tests/README.md."""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from api import Api, Comparison

ROOT = Path(__file__).resolve().parents[2]
STABLE = ("graven", "graven_frame", "graven_wal", "graven_snapshot", "graven_raft", "graven_net")
INTERNAL = ("graven_protocol", "graven_replica", "graven_node")
RUSTDOC = "-Zunstable-options --output-format=json --document-private-items --document-hidden-items --cap-lints=allow"


def releases() -> list[str]:
    """The commits that the changelog names, the newest first."""
    sections = re.findall(r"(?m)^## (.+)\n+(?:Commit `(\w+)`)?", (ROOT / "CHANGELOG.md").read_text())

    # The first section is unreleased, or the release in preparation, which cannot name its own commit.
    for version, commit in sections[1:]:
        if not commit:
            sys.exit(f"CHANGELOG.md: the section {version} must begin with: Commit `HASH`.")
    return [commit for _, commit in sections if commit]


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


def keeps_api(old: Path, new: Path) -> bool:
    comparison = Comparison()
    comparison.run(Api(old), Api(new), STABLE)
    print(*comparison.breaks, f"{len(comparison.partners)} items, {len(comparison.breaks)} breaks", sep="\n")
    return not comparison.breaks


def passes_semver_checks(old: Path, new: Path) -> bool:
    command = ["cargo", "semver-checks", "--release-type=minor"]
    files = [(f"--baseline-rustdoc={old}/{crate}.json", f"--current-rustdoc={new}/{crate}.json") for crate in STABLE]
    statuses = [subprocess.call([*command, *pair]) for pair in files]
    return not any(statuses)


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


def examples_compile(tree: Path, options: list[str]) -> bool:
    examples = [*tree.glob("*/examples/*.rs"), *tree.glob("*/examples/*/main.rs")]
    command = ["rustc", "--edition=2024", "--emit=metadata", "--cap-lints=allow", f"--out-dir={tree}", *options]
    failed = [example for example in examples if subprocess.call([*command, example])]
    print(f"{tree.name}: {len(examples) - len(failed)} of {len(examples)} examples compile")
    return bool(examples) and not failed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("target", type=Path, help="cargo's target directory")
    parser.add_argument("--api", action="store_true", help="also compare the API; needs cargo-semver-checks")
    options = parser.parse_args()
    target = options.target.resolve()
    home = target / "releases"

    trees = [check_out(commit, home) for commit in releases()]
    externs = libraries(target)
    results = [examples_compile(tree, externs) for tree in trees]

    if options.api:
        old = home / "api-old"
        new = home / "api-new"
        describe(trees[0], home / "target", old)
        describe(ROOT, target, new)
        results += [keeps_api(old, new), passes_semver_checks(old, new)]
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
