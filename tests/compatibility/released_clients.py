"""Runs the last release's tests of the clients against today's clients. See "Compatibility" in tests/README.md.

Takes the arguments of tests/clients/run.py.
"""

import importlib.util
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from run import ROOT, check_out, last_release

# The tests that never run, each with its reason. A name is that of a check in the release's run.py, without the
# client's prefix, or that of a function that a script calls on a line of its own or marks with `@check`, or that
# of a check in a script for JavaScript.
LEFT_OUT = {
    "an_interrupt_within_the_parser_ends_the_call": "it patches the private module graven._responses",
    "openapi": "it tests the node, and uses no client",
    "load": "it repeats for ten minutes the calls and faults of `pipelines`",
    "crowd": "it tests the node's table of sessions; `python-lifecycles` covers the forks",
}
# The checks that run one at a time, and so do not fit into the time of the default gate.
LONG_ONLY = re.compile(r"a_burst_|pipelines|services")
IS_LONG = os.environ.get("GRAVEN_LONG") == "1"


def use_todays_clients(tree: Path) -> None:
    """Replaces the clients of a release. Its READMEs stay, because the tests run their programs."""
    readmes = {file: file.read_text() for file in tree.glob("clients/*/README.md")}
    shutil.rmtree(tree / "clients")
    shutil.copytree(ROOT / "clients", tree / "clients", ignore=shutil.ignore_patterns("node_modules", "dist"))

    for file, text in readmes.items():
        file.write_text(text)


def remove_calls(tests: Path) -> None:
    """Removes the tests that are left out from the scripts that call them."""
    scripts = {file: file.read_text() for file in [*tests.glob("*.py"), *tests.glob("*.mjs")]}
    for name in LEFT_OUT:
        if not any(f'"{name}"' in text or f" {name}(" in text for text in scripts.values()):
            sys.exit(f"LEFT_OUT names {name}, which the last release does not have")

    names = "|".join(LEFT_OUT)
    calls = re.compile(rf"(?m)^ +({names})\(\)\n|^@check\n(?=def ({names})\()")
    methods = re.compile(rf"(?ms)^  async ({names})\(.*?^  }},\n")
    for file, text in scripts.items():
        file.write_text((calls if file.suffix == ".py" else methods).sub("", text))


def load_runner(tests: Path) -> Any:
    """Imports the release's run.py under another name, because this directory has a run.py too."""
    spec = importlib.util.spec_from_file_location("released_run", tests / "run.py")
    assert spec and spec.loader
    runner = importlib.util.module_from_spec(spec)

    sys.path.insert(0, str(tests))
    spec.loader.exec_module(runner)
    return runner


def select_checks(runner: Any) -> None:
    run_check = runner.Suite.check

    def run_if_selected(suite: object, name: str, check: Callable[[], None]) -> None:
        is_left_out = re.sub(r"^(blocking|asyncio|js)-", "", name) in LEFT_OUT
        if not is_left_out and (IS_LONG or not LONG_ONLY.search(name)):
            run_check(suite, name, check)

    runner.Suite.check = run_if_selected


def main() -> int:
    release = last_release()
    print(f"{release}: its tests of the clients, against today's clients")
    for name, reason in LEFT_OUT.items():
        print(f"left out: {name}: {reason}")
    if not IS_LONG:
        print("SKIPPED: the last release's bursts and outages of the clients: only with GRAVEN_LONG=1")

    with tempfile.TemporaryDirectory(prefix="graven-release-") as home:
        tree = check_out(release, Path(home))
        use_todays_clients(tree)
        remove_calls(tree / "tests/clients")

        runner = load_runner(tree / "tests/clients")
        select_checks(runner)
        return int(runner.main())


if __name__ == "__main__":
    sys.exit(main())
