"""Backups, and restores that set the cluster and the model back."""

import copy
import shutil
from dataclasses import dataclass

from features.groups import forget_member
from model import ADMIN, CURSORS, Model
from rules import Rule, patiently, require
from world import World, event

# An updated backup keeps trimmed records, and could outgrow the disks. A larger one is made anew.
UPDATED_BYTES_MAX = 5 << 20


@dataclass
class Backup:
    model: Model | None = None
    # A backup can be updated only from the cluster that it was made of, and has only that cluster's tokens.
    restores: int = -1


@event(2)
def back_up(world: World) -> None:
    backup, path = world.state(Backup), world.cluster.home / "backup"
    is_update = backup.restores == world.restores
    for _ in patiently(Rule.LIVE, "a backup"):
        if not is_update:
            shutil.rmtree(path, ignore_errors=True)
        reply = world.cli(ADMIN, "backup", *(["--update"] if is_update else []), path)
        require(reply.is_done or reply.is_transient or reply.code == "trimmed", Rule.ACCEPTED, f"backup: {reply}")
        if reply.is_done and (not is_update or reply.json()["bytes"] <= UPDATED_BYTES_MAX):
            break
        is_update &= reply.is_transient
    world.allow_removals()
    backup.model, backup.restores = copy.deepcopy(world.model), world.restores


@event(1)
def restore(world: World) -> None:
    backup = world.state(Backup)
    if not backup.model:
        back_up(world)
    assert backup.model
    keeps_tokens = backup.restores == world.restores and world.random.random() < 0.5
    world.model = copy.deepcopy(backup.model)
    replace_cluster(world, str(world.cluster.home / "backup"), *(["--keep-tokens"] if keeps_tokens else []))


def replace_cluster(world: World, *source: str) -> None:
    """Deletes all nodes, and restores a cluster that must match the model."""
    world.victim = None
    world.restores += 1
    # The members belong to the old cluster.
    for name in CURSORS:
        forget_member(world, name)
    world.create_cluster("restore", *source)
    world.audit()
