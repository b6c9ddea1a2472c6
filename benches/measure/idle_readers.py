"""What idle readers cost the leader: for each append, and for each second.

An idle reader gets a heartbeat every few seconds, however many appends there are. So the leader's processor time
is measured twice, with a few appends and with as many as one caller can make. The difference is the cost of the
additional appends, and the rest is the cost of the time.
"""

import http.client
import resource
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import NamedTuple

from bench import PATIENCE_S, Bench, Cluster, thread_seconds
from figures import Failed, Figures, Skipped, show
from peers import Peers

READERS, WATCHES, TOPICS = 10_000, 1000, 50
# The interval of the heartbeats, so that each measurement contains one for each reader.
PERIOD_S = 4
TRICKLE_PAUSE_S = 0.25
# Readers connect in groups that fit into the node's listen queue.
CONNECTING_MAX = 100
# The leader's processor time for an append, and for a second without its appends.
COSTS = ("append", "second")


class Usage(NamedTuple):
    """The rates of one measurement, for each second."""

    appends: float
    processor_s: float


def measure(bench: Bench, _: Peers, figures: Figures) -> None:
    readers = bench.size(READERS, 20)
    watches = bench.size(WATCHES, 2)
    with figures.attempt(*(f"{side} {row}" for side in ("alone", "crowded") for row in COSTS)):
        allow_open_files(readers + watches + 4096)
        with bench.cluster(f"http.connections={READERS + WATCHES + 100}") as cluster:
            with connect(cluster) as connection:
                for name in ["busy", *(f"quiet{number}" for number in range(TOPICS))]:
                    request(connection, "PUT", f"/v1/stream/{name}")

            for _round in range(bench.rounds):
                cluster.wait_until_idle()
                measure_side(bench, cluster, figures, "alone")
                with idle_readers(cluster, readers, watches):
                    measure_side(bench, cluster, figures, "crowded")


def allow_open_files(count: int) -> None:
    """Raises the limit of this process, which the nodes inherit."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < count:
        raise Skipped(f"the limit of open files is {hard}, and {count} are needed")
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def connect(cluster: Cluster) -> "closing[http.client.HTTPConnection]":
    return closing(http.client.HTTPConnection("127.0.0.1", cluster.http_port, timeout=PATIENCE_S))


def request(connection: http.client.HTTPConnection, method: str, path: str, body: bytes = b"") -> None:
    connection.request(method, path, body)
    response = connection.getresponse()
    answer = response.read()
    if response.status >= 300:
        raise Failed(f"{method} {path} was answered {response.status}: {answer!r}")


@contextmanager
def idle_readers(cluster: Cluster, readers: int, watches: int) -> Iterator[None]:
    """Half of the readers follow a quiet topic, and the others a prefix of their own."""
    sources = [f"topic=quiet{number % TOPICS}" for number in range(readers // 2)]
    sources += [f"prefix=user/{number}/" for number in range(readers // 2)]
    paths = [f"/v1/log?{source}&from=end&live=sse" for source in sources]
    paths += [f"/v1/keys/user/{number}/?watch=0" for number in range(watches)]

    with ExitStack() as stack:
        links: list[socket.socket] = []
        for first in range(0, len(paths), CONNECTING_MAX):
            for path in paths[first : first + CONNECTING_MAX]:
                link = stack.enter_context(socket.create_connection(("127.0.0.1", cluster.http_port), PATIENCE_S))
                link.sendall(f"GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n".encode())
                links.append(link)
            for link in links[first:]:
                if not (answer := link.recv(4096)).startswith(b"HTTP/1.1 200"):
                    raise Failed(f"a reader was refused: {answer!r}")

        yield
        # A refused or lagging reader gets the status 200 too, and then the end of its response.
        if ended := sum(map(has_ended, links)):
            raise Failed(f"{ended} readers did not stay")


def has_ended(link: socket.socket) -> bool:
    link.setblocking(False)
    try:
        received = link.recv(65_536)
    except BlockingIOError:
        return False
    return not received or received.endswith(b"0\r\n\r\n")


def measure_side(bench: Bench, cluster: Cluster, figures: Figures, side: str) -> None:
    seconds = bench.size(PERIOD_S)
    few = usage(cluster, seconds, TRICKLE_PAUSE_S)
    many = usage(cluster, seconds, 0)
    print(f"  {side}: {few}, {many}", file=sys.stderr)

    append_s = (many.processor_s - few.processor_s) / (many.appends - few.appends)
    figures.add(f"{side} append", 1e6 * append_s)
    figures.add(f"{side} second", 1e3 * (few.processor_s - few.appends * append_s))


def usage(cluster: Cluster, seconds: int, pause_s: float) -> Usage:
    with connect(cluster) as connection:
        before = thread_seconds(cluster.pids[0])
        begun = time.monotonic()
        count = 0
        while time.monotonic() < begun + seconds:
            request(connection, "POST", "/v1/log?stream=busy", b"x" * 256)
            count += 1
            time.sleep(pause_s)

        elapsed = time.monotonic() - begun
        used = sum(total - before.get(thread, 0) for thread, total in thread_seconds(cluster.pids[0]).items())
    return Usage(count / elapsed, used / elapsed)


def render(figures: Figures) -> str:
    append, second = (show(figures.quotient(f"crowded {cost}", f"alone {cost}"), 2) for cost in COSTS)
    return (
        f"With {READERS:,} idle readers and {WATCHES:,} key watches, the leader takes {append} times the processor"
        f" time for an append, and {second} times as much between appends.\n"
    )
