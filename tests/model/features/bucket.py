"""Clusters with a bucket keep only the indexes of their archive, so every other feature reads from it."""

import time

import s3
from checks import check_stream, describe
from cluster import NODES
from features.appends import append_http
from features.backups import replace_cluster
from model import ADMIN
from ports import Port
from rules import Rule, patiently, require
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


@event(2)
def hang_bucket(world: World) -> None:
    """Appends, descriptions and reads of new records go on while the bucket hangs."""
    if not (bucket := world.cluster.bucket):
        return
    world.restart()
    world.log("the bucket hangs")
    with bucket.hanging():
        for stream in world.model.streams():
            start = stream.end
            describe(world, stream.name)
            if append_http(world, ADMIN, stream, world.new_records(1)[0]):
                for port in [Port.CLI, Port.HTTP] + [Port.KAFKA] * ("/" not in stream.topic.name):
                    check_stream(world, port, stream, start=start)
    world.log("the bucket answers")
    world.audit()


@event(2)
def spoil_object(world: World) -> None:
    """An object rots or vanishes. The cluster mends or reports it, and a later restore is whole."""
    if not (bucket := world.cluster.bucket):
        return
    world.restart()

    # The bucket has the only copy of an archive file, whose loss the model cannot follow.
    folder = world.random.choice(("log", "base", "checkpoint"))
    cluster_id = world.get("/v1/status").json()["cluster_id"]
    if not (keys := bucket.keys(f"{cluster_id}/{folder}")):
        return
    key = world.random.choice(keys[-3:])
    spoil = world.random.choice((bucket.overwrite, bucket.delete))
    world.log(f"{spoil.__name__} {key}")
    spoil(key)

    # A new leader lists the folder, and so notices a base that has vanished.
    world.restart(*NODES)
    for _ in patiently(Rule.LIVE, "the object to be mended or reported"):
        if world.cli(ADMIN, "bucket", "verify").is_done:
            break
        status = world.cli(ADMIN, "bucket", "status")
        if status.is_done and status.json()["findings"]:
            break


@event(1)
def restore_from_bucket(world: World) -> None:
    """All machines are lost, after the recovery point has passed the last write. Nothing is missing."""
    if not world.cluster.bucket:
        return
    world.restart()
    written_ms = time.time() * 1000
    for _ in patiently(Rule.LIVE, "the recovery point to pass the last write"):
        reply = world.cli(ADMIN, "bucket", "status")
        if reply.is_done and (reply.json()["recovery_point_ms"] or 0) > written_ms:
            break
    cluster_id = world.get("/v1/status").json()["cluster_id"]
    replace_cluster(world, s3.URL, f"--cluster={cluster_id}", *world.random.choice(([], ["--keep-tokens"])))
