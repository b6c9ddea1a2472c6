"""The manual's procedures and an operator's slips in random order, with one node and three, under graven's authority
and an outside one.

GRAVEN_SEED sets the first seed, and GRAVEN_SECONDS the time after which no step begins. GRAVEN_STEPS names the steps
to choose from, separated by commas.
"""

import contextlib
import itertools
import os
import time
from collections.abc import Callable
from random import Random

import manual_steps
import slips
from installation import Installation

from nodes import Cluster, need

STEPS = 10

Procedure = Callable[[Installation, Random], None]
FOR_ANY: list[Procedure] = [
    manual_steps.add_and_remove,
    manual_steps.replace,
    manual_steps.move,
    manual_steps.advertise_kafka,
    manual_steps.renew,
    manual_steps.change_authority,
    manual_steps.lose_administrators_directory,
    manual_steps.back_up_to_new_disk,
    manual_steps.go_back_to_cold_copy,
    manual_steps.archive,
    manual_steps.lose_checkpoints,
    manual_steps.lose_disk_of_learner,
    slips.lose_file,
    slips.lose_credentials,
    slips.overwrite_newest_segment,
    slips.start_as_root,
    slips.start_in_container,
    slips.forget_chown,
    slips.keep_old_retention,
    slips.use_outdated_directory,
]
FOR_THREE: list[Procedure] = [
    *FOR_ANY,
    manual_steps.lose_disk,
    manual_steps.recover,
    slips.swap_file,
    slips.forget_replacement,
    slips.interrupt_replacement,
    slips.replace_two_disks,
]


def play(site: Installation, seed: int, deadline: float) -> None:
    random = Random(seed)
    nodes = random.choice((1, 3, 3))
    site.authority = site.new_authority() if random.random() < 0.5 else None
    print(f"GRAVEN_SEED={seed}: {nodes} nodes, authority {site.authority or 'of graven'}")
    site.create(nodes)
    site.check()

    possible = FOR_THREE if nodes == 3 else FOR_ANY
    if named := os.environ.get("GRAVEN_STEPS"):
        possible = [procedure for procedure in possible if procedure.__name__ in named.split(",")]
    for procedure in random.choices(possible, k=STEPS if possible else 0):
        if time.monotonic() > deadline:
            return
        print(f"  {procedure.__name__}")
        procedure(site, random)
        site.check()


def procedures(cluster: Cluster) -> None:
    need("openssl", "jq", "setpriv")
    seconds = float(os.environ.get("GRAVEN_SECONDS", 7200 if os.environ.get("GRAVEN_LONG") == "1" else 60))
    deadline = time.monotonic() + seconds

    for seed in itertools.count(int(os.environ.get("GRAVEN_SEED", "0"))):
        with contextlib.closing(Installation(cluster.program.resolve())) as site:
            play(site, seed, deadline)
        # The scenario's working directory is its own.
        site.must("rm -r ./*")
        if time.monotonic() > deadline:
            return
