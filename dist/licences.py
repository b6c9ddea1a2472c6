#!/usr/bin/env python3
"""Prints the licences of all crates compiled into `graven`: one section per text, with its crates.

Usage: licences.py TARGET
"""

import json
import pathlib
import subprocess
import sys

NAMES = ("license", "licence", "copying", "notice", "copyright", "unlicense")


def metadata():
    command = ["cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={sys.argv[1]}"]
    return json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)


def compiled_in(graph):
    """The packages linked into `graven`: all dependencies except those of tests and builds."""
    nodes = {node["id"]: node for node in graph["resolve"]["nodes"]}
    todo = [package["id"] for package in graph["packages"] if package["name"] == "graven"]
    found = set(todo)
    while todo:
        for dependency in nodes[todo.pop()]["deps"]:
            is_linked = any(kind["kind"] is None for kind in dependency["dep_kinds"])
            if is_linked and dependency["pkg"] not in found:
                found.add(dependency["pkg"])
                todo.append(dependency["pkg"])
    return [package for package in graph["packages"] if package["id"] in found]


def texts(package):
    """The licence texts in a package, including those of its C code."""
    directory = pathlib.Path(package["manifest_path"]).parent
    for path in sorted(directory.rglob("*")):
        if path.name.lower().startswith(NAMES) and path.is_file() and path.suffix not in (".rs", ".py", ".html"):
            yield path.read_text(encoding="utf-8", errors="replace").strip()


def main():
    packages = [package for package in compiled_in(metadata()) if package["source"]]
    by_text, without = {}, []
    for package in sorted(packages, key=lambda package: (package["name"], package["version"])):
        name = f"{package['name']} {package['version']} ({package['license']})"
        found = list(dict.fromkeys(texts(package)))
        if not found:
            without.append(f"{name}, {', '.join(package['authors']) or package['repository']}")
        for text in found:
            by_text.setdefault(" ".join(text.split()), (text, []))[1].append(name)
    if len(packages) < 50:
        sys.exit(f"only {len(packages)} crates were found: the dependencies were not read")
    print(f"graven is linked with Rust's standard library (MIT OR Apache-2.0) and {len(packages)} crates.")
    print("Each licence follows its crates.")
    for text, names in by_text.values():
        print("\n" + "=" * 100 + "\n" + "\n".join(names) + "\n" + "-" * 100 + "\n" + text)
    if without:
        print("\n" + "=" * 100 + "\nThese contain no licence text; the name of their licence is beside them:\n")
        print("\n".join(without))


main()
