#!/usr/bin/env python3
"""Real nodes under crowds, slow disks and long use, and what they report. See tests/README.md."""

import argparse
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "model"))

import copies
import crowds
import extreme_numbers
import findings
import minority
import misleading
import paused_disk
import permissions
import procedures
import refused_writes
import removed_nodes
import reserves
import reused_names
import slow_syncs
import soak
import standby
import texts
import upgrade

from nodes import Cluster, Skipped, shell

SHORT = (
    reserves.connections,
    reserves.unread_responses,
    paused_disk.paused_leader,
    paused_disk.fenced_first_appends,
    paused_disk.skip_of_unsynced_record,
    slow_syncs.election_on_slow_disks,
    slow_syncs.learner_on_a_slow_disk,
    minority.readers_leave_a_minority,
    reused_names.reused_names,
    extreme_numbers.extreme_numbers,
    texts.token_with_line_end,
    texts.labels_are_escaped_once,
    texts.endless_input,
    texts.batch_is_a_maximum,
    procedures.procedures,
    copies.copied_directories,
    copies.space_of_copies,
    misleading.messages_name_the_cause,
    removed_nodes.removed_nodes_are_no_voters,
    permissions.stray_file_changes_no_error,
    permissions.denied_files_are_no_damage,
    permissions.key_of_a_group,
    refused_writes.shared_blocks,
    refused_writes.used_up_quota,
    standby.standby,
    standby.recovered_standby_keeps_its_vote,
)
LONG = (
    reserves.lagging_node,
    reserves.lock_waiters,
    reserves.slow_disks,
    paused_disk.outdated_answers,
    paused_disk.revoked_kafka_connection,
    slow_syncs.leader_among_slow_disks,
    crowds.crowded_leader,
    crowds.crowded_follower,
    *findings.ALL,
    soak.soak,
)
# The stage `compatibility` builds the last release, and runs these by name.
WITH_RELEASE = (findings.upgrade, upgrade.rolling_upgrade)
SCENARIOS = {scenario.__name__: scenario for scenario in SHORT + LONG + WITH_RELEASE}
UNSHARE = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")


def skip(reason: str) -> int:
    print(f"SKIPPED: {reason}")
    return int(os.environ.get("GRAVEN_NO_SKIP") == "1")


def run_inside(program: Path, name: str) -> int:
    # faketime names its shared memory by process id, which repeats in each namespace.
    shell("ip link set lo up && mount -t tmpfs none /dev/shm")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    try:
        SCENARIOS[name](Cluster(program))
    except Skipped as reason:
        return skip(f"{name}: {reason}")
    return 0


def run_in_namespaces(program: Path, name: str) -> bool:
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="graven-operations-") as home:
        command = [*UNSHARE, sys.executable, "-Bu", str(Path(__file__).resolve()), str(program), name, "--inside"]
        has_passed = subprocess.run(command, cwd=home, stdin=subprocess.DEVNULL, check=False).returncode == 0
        if not has_passed:
            for log in sorted(Path(home).glob("n*.log")):
                print(f"--- {log.name}", *log.read_text().splitlines()[-10:], sep="\n")

    print(f"{name}: {'ok' if has_passed else 'FAILED'} after {time.monotonic() - began:.0f} s", flush=True)
    return has_passed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the graven program")
    parser.add_argument("scenarios", nargs="*", help=f"some of: {', '.join(SCENARIOS)}")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()

    if unknown := set(options.scenarios) - set(SCENARIOS):
        parser.error(f"there is no scenario {unknown.pop()}")
    if options.inside:
        return run_inside(options.program, options.scenarios[0])
    if subprocess.run([*UNSHARE, "ip", "link", "set", "lo", "up"], check=False).returncode:
        return skip("these tests need root, namespaces and iproute2")

    usual = SHORT + LONG if os.environ.get("GRAVEN_LONG") == "1" else SHORT
    names = options.scenarios or [scenario.__name__ for scenario in usual]
    results = [run_in_namespaces(options.program.resolve(), name) for name in names]
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
