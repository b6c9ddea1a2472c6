#!/usr/bin/env python3
"""Measures the figures of docs/evaluate/performance.md, and rewrites its tables and the README's figures.

Needs Linux, Python 3.11, and about 40 GB of disk. NATS and two Raft libraries are installed with Go, Kafka
and Aeron with Maven and Java 17, ultima_cluster with cargo, and Kafka's client with pip; a peer that cannot be
installed is SKIPPED. The samples are kept in benches/measure/results.json, so a run of some sections keeps the
others. The exit status is 1 if a measurement has failed.

The sections `zones`, `pauses`, `regions`, `batching`, `leader`, `consumers` and `consumer-cost` need root, and some of
them a C compiler or openssl. The sections `wal` and `limits` need 8 GB of free memory, and `fastest` needs strace
and a C compiler. `zones` also runs `pauses`, and `consumers` runs `consumer-cost`. Each section's file describes its
method.
"""

import argparse
import hashlib
import json
import os
import platform
import re
import signal
import string
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

sys.dont_write_bytecode = True

import alone  # noqa: E402
import archive  # noqa: E402
import batching  # noqa: E402
import beside  # noqa: E402
import bucket  # noqa: E402
import chart  # noqa: E402
import consumer_cost  # noqa: E402
import consumers  # noqa: E402
import curve_chart  # noqa: E402
import disk  # noqa: E402
import embedding  # noqa: E402
import fastest  # noqa: E402
import growth  # noqa: E402
import idle_readers  # noqa: E402
import languages  # noqa: E402
import leader  # noqa: E402
import regions  # noqa: E402
import wal  # noqa: E402
import zones  # noqa: E402
from bench import Bench, output  # noqa: E402
from figures import FAILED, UNMEASURED, Figures, Row, Skipped, comparison, table  # noqa: E402
from peers import Peers  # noqa: E402

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).absolute()
PAGE, CHART, RESULTS = "docs/evaluate/performance.md", "docs/evaluate/performance.svg", "benches/measure/results.json"
README, CURVE = "README.md", "docs/evaluate/zones.svg"
# Not `--workspace`, which would build graven with the features of the tests.
BUILD = (
    "cargo build --release --locked -p graven -p graven-benches -p graven-pipeline -p graven-links"
    " --bin graven --bin beside-nats --bin embedded --bin graven-readers --bin pipeline --bin links"
)
# The section `wal` needs only this package, which is outside the workspace.
WAL_BUILD = "cargo build --release --locked --manifest-path benches/wal-peers/Cargo.toml"

# Each section's measurement, and the peers that it needs.
SECTIONS: dict[str, tuple[Callable[[Bench, Peers, Figures], None], list[Callable[[Peers], object]]]] = {
    "archive": (archive.measure, [Peers.client, Peers.jars]),
    "disk": (disk.measure, []),
    "wal": (wal.measure, []),
    "leader": (leader.measure, []),
    "features": (alone.measure_features, []),
    "limits": (alone.measure_limits, []),
    "batching": (batching.measure, []),
    "growth": (growth.measure, []),
    "readers": (idle_readers.measure, []),
    "nats": (beside.measure_nats, [Peers.nats_server]),
    "consumers": (consumers.measure, [Peers.nats_server, Peers.nats_readers]),
    "consumer-cost": (consumer_cost.measure, []),
    "clients": (languages.measure, [Peers.nats_server, languages.libraries]),
    "kafka": (beside.measure_kafka, [Peers.client, Peers.jars]),
    "embedding": (embedding.measure, [Peers.raft_libraries]),
    "fastest": (fastest.measure, [Peers.ultima, Peers.naps, Peers.aeron]),
    "zones": (zones.measure, [Peers.nats_server]),
    "pauses": (zones.measure_pauses, [Peers.nats_server]),
    "regions": (regions.measure, [Peers.nats_server]),
    "compaction": (archive.measure_compaction, []),
    "bucket": (bucket.measure, []),
}
# These run only when they are named. Their rows join the table of the archive.
OPTIONAL = {"compaction": archive.COMPACTION_ROWS, "bucket": bucket.ROWS}


@dataclass(frozen=True)
class Block:
    """A generated part of the page, and the sections whose figures it shows."""

    text: str
    sections: list[str]


def parse_options() -> argparse.Namespace:
    def path(text: str) -> Path:
        return Path(text).absolute()

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("sections", nargs="*", help=f"of {', '.join(SECTIONS)}; by default all but {' and '.join(OPTIONAL)}")
    add("--programs", type=path, metavar="DIR", help=f"the output of `{BUILD}` or `{WAL_BUILD}`, instead of building")
    add("--work", type=path, metavar="DIR", default=TARGET / "measure", help="for peers and data; its disk is measured")
    add("--nats", type=path, metavar="PROGRAM", help="an installed nats-server")
    add("--nats-readers", type=path, metavar="PROGRAM", help="a build of benches/measure/nats-readers")
    add("--kafka-jars", type=path, metavar="DIR", help="the jars of an installed Kafka")
    add("--kafka-python", type=path, metavar="PROGRAM", help="a Python that has confluent-kafka")
    add("--rounds", type=int, default=3, help="of the figures that are medians")
    add("--tiny", action="store_true", help="tries the sections at a tiny size; writes into the work directory only")
    add("--render", action="store_true", help="measures nothing, and writes the kept results")

    add = parser.add_argument_group("a trial of the section `consumers`, which writes no results").add_argument
    add("--load", type=consumers.parse_load, action="append", help="READERS,STREAMS,RATE[,SECONDS] or `replay`")
    add("--system", choices=consumers.SYSTEMS, help="by default both")

    options = parser.parse_args()
    if options.load and options.sections != ["consumers"]:
        parser.error("--load needs the section `consumers`, and no other")
    if options.system and not options.load:
        parser.error("--system needs --load")
    if unknown := set(options.sections) - set(SECTIONS):
        parser.error(f"no such section: {', '.join(unknown)}")
    return options


def program_of(section: str, prebuilt: Path | None) -> Path:
    """The program that a section measures. It is built here unless `prebuilt` contains it."""
    if section != "wal":
        return (prebuilt or build_release(BUILD, TARGET)) / "graven"
    if prebuilt and (prebuilt / wal.PROGRAM).exists():
        return prebuilt / wal.PROGRAM
    return build_release(WAL_BUILD, TARGET / "outside") / wal.PROGRAM


@cache
def build_release(command: str, target: Path) -> Path:
    """Runs a build once, and returns the directory of its programs."""
    if subprocess.run([*command.split(), "--target-dir", target], cwd=ROOT, check=False).returncode != 0:
        sys.exit("the build has failed")
    return target / "release"


def version_of(section: str, program: Path) -> dict[str, str | None]:
    """The version of the measured program, and the last commit of the checkout in which it was built."""
    if section == "wal":
        # That program has no `--version`.
        return {"version": tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]}

    printed = output([program, "--version"])
    commit = re.search(r"\(([0-9a-f]{8})", printed)
    return {"version": printed.split()[1], "commit": commit[1] if commit else None}


def machine(work: Path) -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    filesystem = output(["df", "--output=fstype", work]).split()[-1]
    kernel = ".".join(platform.release().split(".")[:2])
    processor = model[1] if model else platform.machine()
    return f"{len(os.sched_getaffinity(0))} cores ({processor}), {filesystem}, Linux {kernel}"


def warn_if_busy() -> None:
    def ticks() -> tuple[int, int]:
        fields = list(map(int, Path("/proc/stat").read_text().split()[1:9]))
        return sum(fields) - sum(fields[3:5]), sum(fields)

    busy, total = ticks()
    time.sleep(0.5)
    if (share := (ticks()[0] - busy) / max(1, ticks()[1] - total)) > 0.15:
        print(f"  warning: other processes use {share:.0%} of this machine", file=sys.stderr)


def figures_of(results: dict[str, Any], section: str) -> Figures:
    return Figures(results[section]["samples"], results[section]["missing"]) if section in results else Figures()


def blocks(results: dict[str, Any]) -> dict[str, Block]:
    """The blocks of figures, by the names in their markers."""

    def block(section: str, render: Callable[[Figures], str]) -> Block:
        return Block(render(figures_of(results, section)), [section])

    def compared(section: str, rows: list[Row], heading: str) -> Block:
        return Block(comparison(rows, figures_of(results, section), heading), [section])

    return {
        "limits": compared("limits", alone.APPEND_ROWS, "ratio to the limit"),
        "batching": block("batching", batching.render),
        "consumers": block("consumers", consumers.render),
        "consumer-cost": block("consumer-cost", consumer_cost.render),
        "subscriber": block("limits", alone.render_subscriber),
        "disk": block("disk", disk.render),
        "curve": block("zones", zones.render_curve),
        "zones": block("zones", zones.render_ratios),
        "pauses": block("pauses", zones.render_pauses),
        "regions": block("regions", regions.render),
        "leader": block("leader", leader.render),
        "growth": block("growth", growth.render),
        "readers": block("readers", idle_readers.render),
        "features": block("features", alone.render_features),
        "archive": archive_block(results),
        "nats": compared("nats", beside.NATS_ROWS, "ratio to NATS"),
        "clients": compared("clients", languages.ROWS, "ratio to NATS"),
        "kafka": compared("kafka", beside.KAFKA_ROWS, "ratio to Kafka"),
        "embedding": block("embedding", embedding.render),
        "fastest": block("fastest", fastest.render),
        "wal": block("wal", wal.render),
    }


def archive_block(results: dict[str, Any]) -> Block:
    shown = {"archive": archive.ROWS} | {section: rows for section, rows in OPTIONAL.items() if section in results}
    cells = [row.cells(figures_of(results, section)) for section, rows in shown.items() for row in rows]
    return Block(table(["", "graven", "ratio"], cells), list(shown))


def setup_of(section: dict[str, Any]) -> str:
    return f"graven {section['version']} on {section['machine']}"


def setup_letters(results: dict[str, Any]) -> dict[str, str]:
    """The letter by which the page names each pair of a version and a machine."""
    setups = sorted({setup_of(section) for section in results.values()})
    return dict(zip(setups, string.ascii_uppercase, strict=False))


def setup_list(results: dict[str, Any]) -> str:
    letters = setup_letters(results)
    if not letters:
        return f"{UNMEASURED}\n"
    if len(letters) == 1:
        return f"All figures are of **{next(iter(letters))}**.\n"

    lines = "".join(f"- **Setup {letter}**: {setup}.\n" for setup, letter in letters.items())
    return f"Each table names its setup. Do not compare the figures of different setups.\n\n{lines}"


def remarks_on(section: dict[str, Any], letters: dict[str, str]) -> str:
    """What distinguishes a section's measurement from the others on the page."""
    remarks = [f"Setup {letters[setup_of(section)]}."] if len(letters) > 1 else []
    if section["is_debug"]:
        remarks.append("Debug build.")
    if section.get("is_gate"):
        remarks.append("Built with the profile `gate`, which is less optimised than a release.")
    return " ".join(remarks)


def origin_note(results: dict[str, Any], sections: list[str]) -> str:
    """The remarks on these sections, or on each if they differ."""
    letters = setup_letters(results)
    origins = {name: remarks_on(results[name], letters) for name in sections if name in results}
    if len(set(origins.values())) > 1:
        return " ".join(f"*`{name}`: {origin}*" for name, origin in origins.items() if origin)
    return "".join(f"*{origin}*" for origin in set(origins.values()) if origin)


def page_parts(results: dict[str, Any]) -> dict[str, str]:
    parts = {"machines": setup_list(results)}
    for name, block in blocks(results).items():
        # Without a blank line, the note would be a row of the table.
        gap = "\n" if block.text.endswith("|\n") else ""
        note = origin_note(results, block.sections)
        parts[name] = f"{block.text}{gap}{note}\n" if note else f"{block.text}{gap}"
    return parts


def readme_parts(results: dict[str, Any]) -> dict[str, str]:
    shown = {"limits": alone.HEADLINE_ROWS, "consumers": [consumers.HEADLINE_ROW]}
    cells = [[row.what, row.value(figures_of(results, section))] for section, rows in shown.items() for row in rows]
    text = table(["", "measured"], cells)

    sections = [results[name] for name in shown if name in results]
    if len({section["machine"] for section in sections}) > 1:
        text += "\nThe last row comes from a different machine.\n"
    if any(section["is_debug"] for section in sections):
        text += "\nThese figures are from a debug build.\n"
    return {"limits": text}


def filled(path: str, parts: dict[str, str]) -> str:
    """The text of a page with these parts between their markers."""
    page = (ROOT / path).read_text()
    for name, part in parts.items():
        before, marker, rest = page.partition(f"<!--{name}-->")
        if not marker or "<!--end-->" not in rest:
            sys.exit(f"{path} lacks the markers of {name}")

        page = f"{before}{marker}\n{part}{rest[rest.index('<!--end-->') :]}"
    return page


def write(results: dict[str, Any], into: Path) -> None:
    page = filled(PAGE, page_parts(results))
    readme = filled(README, readme_parts(results))
    peers = [
        ("Against NATS JetStream that syncs each append", beside.NATS_ROWS, figures_of(results, "nats")),
        ("Against Kafka that does not sync", beside.KAFKA_ROWS, figures_of(results, "kafka")),
    ]
    # Each list of samples gets one line.
    kept = re.sub(r"\[[^]]*]", lambda it: "".join(it[0].split()), json.dumps(results, indent=1, sort_keys=True))
    curve = curve_chart.draw(figures_of(results, "zones"))
    for name, text in {
        PAGE: page,
        README: readme,
        CHART: chart.draw(peers),
        CURVE: curve,
        RESULTS: kept + "\n",
    }.items():
        (into / name).parent.mkdir(parents=True, exist_ok=True)
        (into / name).write_text(text)


def run_trial(options: argparse.Namespace, peers: Peers) -> Figures:
    """Measures the chosen loads of the section `consumers`."""
    programs = program_of("consumers", options.programs).parent
    systems = (options.system,) if options.system else consumers.SYSTEMS
    options.work.mkdir(parents=True, exist_ok=True)
    warn_if_busy()

    figures = Figures()
    with tempfile.TemporaryDirectory(dir=options.work) as scratch:
        bench = Bench(programs, Path(scratch), options.rounds, options.tiny)
        consumers.measure_loads(bench, peers, figures, options.load, systems)
    return figures


def main() -> None:
    options = parse_options()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    peers = Peers(options.work, options.nats, options.nats_readers, options.kafka_jars, options.kafka_python)
    if options.load:
        figures = run_trial(options, peers)
        print(consumers.render_samples(figures))
        sys.exit(bool(figures.missing))

    into = options.work / "tiny" if options.tiny else ROOT
    results = json.loads((into / RESULTS).read_text()) if (into / RESULTS).exists() else {}
    write(results, into)
    if options.render:
        return
    names = options.sections or [name for name in SECTIONS if name not in OPTIONAL]
    if "zones" in names and "pauses" not in names:
        names.append("pauses")
    if "consumers" in names and "consumer-cost" not in names:
        names.append("consumer-cost")
    measured = {name: program_of(name, options.programs) for name in names}
    options.work.mkdir(parents=True, exist_ok=True)
    # Before all measurements. The section reports a failure.
    for install in {install for name in names for install in SECTIONS[name][1]}:
        with suppress(Skipped):
            install(peers)
    for name in names:
        print(name, file=sys.stderr)
        programs = measured[name].parent
        build = hashlib.sha256(measured[name].read_bytes()).hexdigest()[:12]
        warn_if_busy()
        begun, figures = time.monotonic(), Figures()
        with tempfile.TemporaryDirectory(dir=options.work) as scratch:
            rounds = 1 if options.tiny else options.rounds
            bench = Bench(programs, Path(scratch), rounds, options.tiny)
            SECTIONS[name][0](bench, peers, figures)
        origin = {"machine": machine(options.work), "build": build, "is_debug": programs.name == "debug"}
        if programs.name == "gate":
            origin["is_gate"] = True
        results[name] = origin | version_of(name, measured[name]) | vars(figures)
        write(results, into)
        print(f"{name} took {time.monotonic() - begun:.0f} s", file=sys.stderr)
        print(*(block.text for block in blocks(results).values() if name in block.sections), sep="\n", flush=True)
    sys.exit(any(FAILED in results[name]["missing"].values() for name in names))


if __name__ == "__main__":
    main()
