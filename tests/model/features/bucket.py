"""Clusters with a bucket keep only the indexes of their archive, so every other feature reads from it."""

import copy
import time

import s3
from checks import check_stream
from cluster import NODES
from features.appends import append_http
from features.backups import replace_cluster
from features.positions import resume, store_position
from model import ADMIN
from ports import Port
from rules import Rule, patiently, require
from s3_proxy import VERBS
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
    """Appends and reads of new records go on while the bucket hangs."""
    if not (bucket := world.cluster.bucket):
        return
    world.restart()
    world.log("the bucket hangs")
    with bucket.hanging():
        for stream in world.model.streams():
            start = stream.end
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

    folder = world.random.choice(("log", "base", "checkpoint", "archive"))
    cluster_id = world.get("/v1/status").json()["cluster_id"]
    if not (keys := bucket.keys(f"{cluster_id}/{folder}")):
        return
    key = world.random.choice(keys[-3:])
    version = world.cluster.home / "version"
    bucket.download(key, version)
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

    # The bucket may have had the only copy of an archive file. Follow the manual's advice.
    if folder == "archive":
        world.log(f"put back {key}")
        bucket.upload(key, version)
        for _ in patiently(Rule.LIVE, "the finding to end"):
            world.cli(ADMIN, "bucket", "verify")
            status = world.cli(ADMIN, "bucket", "status")
            if status.is_done and not any(key.endswith(found["object"]) for found in status.json()["findings"]):
                break
        world.audit()


@event(2)
def refuse_one_kind(world: World) -> None:
    """One kind of request fails alone, while a node starts and the log is archived. Nothing is missing afterwards."""
    if not world.cluster.bucket:
        return
    verb = world.random.choice(VERBS)
    folder = "" if verb == "LIST" else world.random.choice(("", "/log/", "/archive/", "/base/", "/checkpoint/"))

    world.log(f"the bucket refuses {verb} {folder}")
    with world.cluster.proxy.refusing(verb, folder):
        world.restart(world.random.choice(NODES))
        reply = world.cli(ADMIN, "archive", "now", "--timeout=2s")
        require(reply.is_done or reply.is_transient, Rule.ACCEPTED, f"archive now: {reply}")
    world.audit()


@event(1)
def restore_from_bucket(world: World) -> None:
    """All machines are lost, perhaps while the bucket lags. Nothing from before the recovery point is missing."""
    if not world.cluster.bucket:
        return
    world.restart()
    written_ms = time.time() * 1000
    for _ in patiently(Rule.LIVE, "the recovery point to pass the last write"):
        reply = world.cli(ADMIN, "bucket", "status")
        if reply.is_done and (reply.json()["recovery_point_ms"] or 0) > written_ms:
            break
    cluster_id = world.get("/v1/status").json()["cluster_id"]
    if world.random.random() < 0.5:
        append_and_lose(world)
    replace_cluster(world, s3.URL, f"--cluster={cluster_id}", *world.random.choice(([], ["--keep-tokens"])))

    # Readers come back after their offsets have got other records.
    append_to_focus(world)
    for _ in range(4):
        resume(world)


def append_to_focus(world: World) -> None:
    if topic := world.pick_topic():
        for stream in topic.partitions:
            append_http(world, ADMIN, stream, world.new_records(1)[0])


def append_and_lose(world: World) -> None:
    """Readers see records that never reach the bucket. Then all nodes end, and the model forgets those records."""
    world.log("the bucket lags")
    world.counts["restores of lagging buckets"] += 1
    with world.cluster.proxy.refusing("PUT"):
        world.allow_removals()
        uploaded = copy.deepcopy(world.model)
        append_to_focus(world)
        for _ in range(4):
            store_position(world)
        world.cluster.kill(*NODES)
    world.model = uploaded
