"""Faults of nodes. Full disks are in features/space.py, restores in features/backups.py."""

from checks import check_stream, check_tail, seen_in
from cluster import NODES
from model import ADMIN
from ports import Port
from rules import Rule, patiently
from world import World, event, request


def pick_node(world: World) -> str:
    """Starts all nodes, and picks one; mostly the leader."""
    world.restart()
    return world.ports.leader() if world.random.random() < 0.7 else world.random.choice(NODES)


@event(4)
def kill_during_write(world: World) -> None:
    """The node stays down until `start_nodes` or the next fault."""
    world.victim = pick_node(world)


@request(3)
def start_nodes(world: World) -> None:
    world.restart()


@event(1)
def kill_all(world: World) -> None:
    world.restart(*NODES)
    world.audit()


@event(1)
def transfer_leadership(world: World) -> None:
    world.cli(ADMIN, "transfer", world.random.choice(sorted(world.cluster.running)))
    world.cluster.epoch += 1
    world.await_service()


@event(1)
def lose_archive_file(world: World) -> None:
    """A node loses a file that the other two have, and must fetch it again."""
    node = pick_node(world)
    world.cluster.kill(node)
    names = [{file.name for file in world.cluster.archive_files(each)} for each in NODES]
    if shared := sorted(set.intersection(*names)):
        lost = world.cluster.data(node) / world.random.choice(shared)
        world.log(f"delete {lost}")
        lost.unlink()
    world.restart()
    world.audit()


@event(1)
def lose_majority(world: World) -> None:
    survivor = pick_node(world)
    if not (stream := world.pick_stream()):
        return
    check_stream(world, Port.HTTP, stream)
    # After a linearizable read, the survivor knows that all records are committed.
    world.read(lambda: world.http(ADMIN, f"GET /v1/streams/{stream.name}", node=survivor))
    world.log(f"kill all but {survivor}")
    world.cluster.kill(*(node for node in NODES if node != survivor))
    for _ in patiently(Rule.LOCAL_READ, f"{survivor} to serve {stream.name}"):
        reply = world.cli(ADMIN, "read", *stream.selection.options, "--node", survivor, "--format=json", "--timeout=2s")
        if reply.is_done:
            world.allow_removals()
            check_tail(stream, None, [seen_in(line) for line in reply.lines()])
            break
    world.restart()
