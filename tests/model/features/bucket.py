"""Clusters with a bucket keep only the indexes of their archive, so every other feature reads from it."""

import s3
from cluster import NODES
from model import ADMIN
from rules import Rule, require
from world import World, event


@event(2)
def refuse_credentials(world: World) -> None:
    """Nodes start and archive while the bucket refuses them, and afterwards nothing is missing."""
    if not (bucket := world.cluster.bucket):
        return
    world.counts["index files"] += sum(file.suffix == ".index" for file in world.cluster.archive_files(NODES[0]))
    world.log("the bucket refuses the credentials")
    bucket.set_secret("wrong")
    world.restart(world.random.choice(NODES))
    reply = world.cli(ADMIN, "archive", "now", "--timeout=2s")
    require(reply.is_done or reply.is_transient, Rule.ACCEPTED, f"archive now: {reply}")
    bucket.set_secret(s3.SECRET)
    world.audit()
