"""What happens around the consumers. Each phase begins and ends with a healthy cluster."""

import contextlib
import time
from collections.abc import Callable, Iterator

from cluster import NODES
from consumers.clients import ClientFollower
from consumers.commands import SINGLE_READ_S, Follower, SingleRead, StateBuilder
from consumers.crowd import Crowd
from consumers.disks import HANG_S, delayed_syncs
from consumers.findings import Disturbance
from consumers.history import BULK, BUSY, IDLE, PARTITIONS, REUSED, SECRET
from consumers.over_http import EventSource
from consumers.over_kafka import Fetcher
from rules import Rule

# Longer than the five seconds after which a client takes a silent node for lost.
CALM_S = 7
# The promised two seconds for which a hung disk may hold a reader, and a margin.
HELD_S = 3
# More than the buffers between a node and a stalled consumer hold.
BULK_MIB = 10


def calm(crowd: Crowd) -> None:
    """Consumers keep joining an idle stream, more often than its heartbeats are due."""
    while crowd.findings.is_disturbed(time.monotonic() + CALM_S / 2, Disturbance.FAULT):
        time.sleep(0.5)

    idle = crowd.history.streams[IDLE]
    end = time.monotonic() + CALM_S
    while time.monotonic() < end:
        crowd.join(Follower, idle, next=idle.acknowledged(), is_at_start=False)
        crowd.join_randomly(1)
        time.sleep(crowd.world.random.uniform(0.3, 0.6))


def shared_source(crowd: Crowd) -> None:
    """Consumers with different rights, options and starts meet at one node, amid large appends."""
    history = crowd.history
    random = crowd.world.random
    node = random.choice(NODES)
    other = random.choice(history.sources())
    for _ in range(3):
        for source in (history.prefix, history.restricted_prefix, other):
            crowd.writer.append(random.choice((BUSY, SECRET, *PARTITIONS)), count=random.randint(2, 12))
            crowd.join(EventSource, source, node=node)
            crowd.join(random.choice(crowd.ways_to_read(source)), source, node=node)


def trims(crowd: Crowd) -> None:
    for _ in range(3):
        crowd.join_randomly(2)
        stream = crowd.history.streams[crowd.world.random.choice((BUSY, SECRET, *PARTITIONS[1:]))]
        crowd.writer.trim_stream(stream, max(stream.acknowledged() - crowd.world.random.choice((0, 1, 5)), 0))
    trim_log(crowd)


def overtaking(crowd: Crowd) -> None:
    """A trim removes records that stalled consumers have not been sent yet."""
    history = crowd.history
    random = crowd.world.random
    bulk = history.streams[BULK]
    crowd.shrink(4)
    crowd.join(StateBuilder, history.log)
    for source in (history.log, bulk, history.prefix):
        crowd.join_randomly(2, source)
    crowd.catch_up()

    # A node may close the connection of a caller that does not read.
    with fault(crowd):
        stalled = [consumer for consumer in crowd.consumers if random.random() < 0.85]
        for consumer in stalled:
            consumer.may_read.clear()
        for _ in range(BULK_MIB):
            crowd.writer.append(BULK, count=16, size=64 << 10)
            crowd.writer.append(None)
        crowd.wait_for(consumer for consumer in crowd.consumers if consumer not in stalled)

        if random.random() < 0.3:
            crowd.writer.trim_stream(bulk, bulk.acknowledged() - 1)
        trim_log(crowd)
        crowd.world.await_service()
        for consumer in stalled:
            consumer.may_read.set()


def reused_name(crowd: Crowd) -> None:
    old = crowd.history.streams[REUSED]
    crowd.join_randomly(4, old)
    crowd.catch_up()

    crowd.writer.append(REUSED, count=3)
    crowd.writer.recreate_stream(old)
    crowd.join_randomly(4, crowd.history.streams[REUSED])
    # The new stream grows beyond the positions in the old one.
    crowd.writer.append(REUSED, count=len(old.entries) + 1)


def closed_stream(crowd: Crowd) -> None:
    """Followers end with their stream, also those that resume before its trimmed last records."""
    stream = crowd.history.streams[REUSED]
    crowd.join_randomly(3, stream)
    crowd.writer.append(REUSED, count=3)
    crowd.writer.close_stream(stream)
    line = crowd.world.get(f"/v1/log?stream={REUSED}&from=-3").lines()[0]
    crowd.writer.trim_stream(stream, len(stream.entries) - crowd.world.random.choice((0, 0, 1)))

    crowd.join_randomly(3, stream)
    if crowd.world.languages.kinds:
        start = {"after": line["id"], "next": line["offset"] + 1, "is_at_start": False}
        crowd.join(ClientFollower, stream, skips_trimmed=True, **start)
    crowd.catch_up()
    crowd.writer.recreate_stream(stream)


def lagging_node(crowd: Crowd) -> None:
    random = crowd.world.random
    with fault(crowd), delayed_syncs(crowd.world.cluster, random.choice(NODES), random.uniform(0.1, 0.9)):
        crowd.join_randomly(8)
        crowd.catch_up()


def hung_leader(crowd: Crowd) -> None:
    crowd.join(Fetcher, crowd.history.streams[BUSY], wait_ms=100, is_slow=False)
    hang(crowd, leader(crowd))


def hung_follower(crowd: Crowd) -> None:
    hang(crowd, crowd.world.random.choice(sorted(set(NODES) - {leader(crowd)})))


def killed_node(crowd: Crowd) -> None:
    node = crowd.world.random.choice((leader(crowd), *NODES))
    with fault(crowd):
        kill(crowd, node)
        crowd.join_randomly(3)
        crowd.catch_up(failed_node=node)
        crowd.world.cluster.start_all()
        crowd.join_randomly(4)


def leaderless_start(crowd: Crowd) -> None:
    """Consumers start at the only running node, which fails after the others are back."""
    world = crowd.world
    survivor = world.random.choice(NODES)
    sources = world.random.sample([source for source in crowd.history.sources() if source.kind != "keys"], 3)
    with fault(crowd):
        with crowd.writer.lock:
            crowd.catch_up()
            # After a linearizable read, the survivor knows that all records are committed.
            world.await_service()
            kill(crowd, *(node for node in NODES if node != survivor))
            crowd.wait_for(
                crowd.join(Follower, source, next=source.acknowledged() - 1, is_at_start=False) for source in sources
            )
            crowd.join_randomly(3)
            world.restart()

        crowd.catch_up()
        kill(crowd, survivor)
        crowd.catch_up(failed_node=survivor)


def hang(crowd: Crowd, node: str) -> None:
    """Hangs the disk of `node` until all consumers that may move have caught up elsewhere."""
    history = crowd.history
    random = crowd.world.random
    crowd.join(Follower, random.choice(history.sources()), is_slow=False)
    for source in random.sample(history.sources(), 4):
        crowd.join(random.choice(crowd.ways_to_read(source)), source, node=node)
    crowd.catch_up()
    timed = [consumer for consumer in crowd.consumers if consumer.moves_itself and not consumer.is_slow]

    with crowd.writer.lock:
        crowd.writer.hung_node = node
    with fault(crowd), delayed_syncs(crowd.world.cluster, node, HANG_S):
        crowd.writer.append(BUSY, count=2)
        sources = (history.log, random.choice((history.prefix, history.streams[BUSY])))
        reads = [crowd.join(SingleRead, source, node=node, is_pinned=True) for source in sources]
        reads_end = time.monotonic() + SINGLE_READ_S + 1
        crowd.join_randomly(2)

        for consumer, held_s in crowd.catch_up(failed_node=node).items():
            if consumer in timed and held_s > HELD_S:
                consumer.report(Rule.LEAVES, f"{node} has held it for {held_s:.1f} s", unless=(Disturbance.STALL,))

        # These reads may also wait for their node. They are then checked after the hang.
        for read in reads:
            read.ended.wait(reads_end - time.monotonic())
    crowd.writer.hung_node = None


def trim_log(crowd: Crowd) -> None:
    crowd.writer.snapshot_and_trim(crowd.history.log.acknowledged() - crowd.world.random.randint(1, 6))


def leader(crowd: Crowd) -> str:
    crowd.world.ports.known_leader = None
    return crowd.world.ports.leader()


def kill(crowd: Crowd, *nodes: str) -> None:
    crowd.world.log(f"kill {list(nodes)}")
    crowd.world.cluster.kill(*nodes)


@contextlib.contextmanager
def fault(crowd: Crowd) -> Iterator[None]:
    """A period in which consumers may reconnect. At its end all nodes serve again."""
    began = time.monotonic()
    try:
        yield
        crowd.world.cluster.start_all()
        crowd.world.await_service()
    finally:
        crowd.findings.note(Disturbance.FAULT, since=began)


WITH_SOUND_DISKS = (calm, shared_source, trims, overtaking, reused_name, closed_stream, killed_node, leaderless_start)
WITH_SLOW_DISKS = (lagging_node, hung_leader, hung_follower)
PHASES: dict[str, Callable[[Crowd], None]] = {phase.__name__: phase for phase in WITH_SOUND_DISKS + WITH_SLOW_DISKS}
