#!/usr/bin/env python3
"""Runs real nodes on emulated links: run.py DIR [NAME..]

DIR has the programs `graven` and `links`. A NAME selects the scenarios whose names contain it. With
GRAVEN_LONG=1, all round trips and sizes of clusters are tried, and commands have the manual's timeouts.
"""

import os
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

sys.dont_write_bytecode = True

import scenarios  # noqa: E402
from hosts import Network, missing_prerequisite  # noqa: E402
from spread import Cluster  # noqa: E402

IS_LONG = os.environ.get("GRAVEN_LONG") == "1"
# The scenarios mostly wait.
AT_ONCE = 4
# Names the directory of the clusters, in the child process that has a tmpfs there.
HOME = "GRAVEN_LINKS_HOME"

SCENARIOS: dict[str, Callable[[Cluster], None]] = {
    "operations-170ms-3": partial(scenarios.operations, round_trip_ms=170, nodes=3),
    "slow-links-170ms": partial(scenarios.slow_links, round_trip_ms=170),
    "zones": scenarios.zones,
    "changing-path": scenarios.changing_path,
    "beside-tcp-40ms": partial(scenarios.beside_tcp, round_trip_ms=40, least_share=1 / 3),
    "large-packets-lost": scenarios.large_packets_lost,
}
if IS_LONG:
    SCENARIOS["lossy-links"] = partial(scenarios.lossy_links, seconds=600)
    # This link's queue is short: it holds 17 packets.
    SCENARIOS["beside-tcp-10ms"] = partial(scenarios.beside_tcp, round_trip_ms=10, least_share=1 / 4)
    SCENARIOS["slow-snapshot"] = scenarios.slow_snapshot
    SCENARIOS["too-distant"] = scenarios.too_distant
    SCENARIOS["slow-links-10ms"] = partial(scenarios.slow_links, round_trip_ms=10)
    for ms in (600, 300, 170, 80, 20, 1):
        for nodes in (3, 5):
            SCENARIOS[f"operations-{ms}ms-{nodes}"] = partial(scenarios.operations, round_trip_ms=ms, nodes=nodes)


def passes(programs: Path, name: str) -> bool:
    begun = time.monotonic()
    with tempfile.TemporaryDirectory(dir=os.environ[HOME]) as home:
        try:
            with ExitStack() as processes:
                network = Network(programs / "links", processes)
                cluster = Cluster(programs / "graven", Path(home), network, "10s" if IS_LONG else "60s")
                # The threads of a server with many processors.
                cluster.settings += ["limits.sender_threads=4", "limits.port_threads=3"]
                SCENARIOS[name](cluster)
        except Exception:
            logs = "".join(f"--- {log.name}\n{log.read_text()[-1500:]}" for log in sorted(Path(home).glob("*.log")))
            print(f"{name} FAILED\n{traceback.format_exc()}{logs}", flush=True)
            return False

    print(f"{name} ok, {time.monotonic() - begun:.0f} s", flush=True)
    return True


def run_on_tmpfs() -> int:
    """Runs this program again with the nodes' files in memory, where no busy disk causes elections."""
    with tempfile.TemporaryDirectory() as home:
        mount = ["unshare", "--mount", "sh", "-c", f'mount -t tmpfs none "${HOME}" && exec "$@"', "sh"]
        return subprocess.call([*mount, sys.executable, *sys.argv], env=os.environ | {HOME: home})


def main() -> int:
    names = [name for name in SCENARIOS if any(part in name for part in sys.argv[2:] or [""])]
    if len(sys.argv) < 2 or not names:
        sys.exit(f"{__doc__}\nScenarios: {', '.join(SCENARIOS)}")
    if reason := missing_prerequisite("curl", "kcat"):
        print(f"SKIPPED: {reason}")
        return int(os.environ.get("GRAVEN_NO_SKIP") == "1")
    if HOME not in os.environ:
        return run_on_tmpfs()

    with ThreadPoolExecutor(AT_ONCE) as pool:
        results = list(pool.map(partial(passes, Path(sys.argv[1]).resolve()), names))
    print(f"links: {results.count(True)} passed, {results.count(False)} failed")
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
