"""Scenarios in which nodes are killed, and one with credentials. All clients run each of them at the same time."""

import contextlib
import itertools
import random
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from nodes import PATIENCE_S, SEED, Cluster, wait_for
from remote import ClientError
from scenarios import PATIENCE, SECOND, Case, raises, texts

END = "end"
# The pause between two appends. It saves processor time.
PAUSE_S = 0.2
# The writer is at most this many records ahead. On a busy machine the worker would never catch up otherwise.
LEAD_MAX = 5


class Pipeline:
    """A writer, a worker that copies each record in a transaction, a follower of the copies, and a lock's holder."""

    def __init__(self, case: Case, pool: ThreadPoolExecutor) -> None:
        self.case, self.ending = case, threading.Event()
        self.written, self.seen, self.fences = list[str](), list[str](), list[int]()
        # The leader may be the first node or not, so each part begins at another one.
        urls = case.cluster.urls
        clients = [case.client(*urls[at:], *urls[:at]) for at in (0, 1, 2, 0)]
        for name in (case.name, f"{case.name}/out"):
            clients[0].stream(name).create()
        parts: list[Callable[[Any], None]] = [self.write, self.work, self.follow, self.hold]
        self.parts: list[Future[None]] = [pool.submit(*pair) for pair in zip(parts, clients, strict=True)]

    def write(self, client: Any) -> None:
        stream = client.stream(self.case.name)
        while END not in self.written:
            wait_for("the follower", lambda: len(self.written) - len(self.seen) < LEAD_MAX)
            text = END if self.ending.wait(PAUSE_S) else str(len(self.written))
            assert stream.append(text).first == len(self.written)
            self.written.append(text)

    def work(self, client: Any) -> None:
        for task in client.stream(self.case.name).work("w", lease=3600 * SECOND):
            task.ack(self.case.graven.Transaction().append(f"{self.case.name}/out", text := task.text))
            if text == END:
                return

    def follow(self, client: Any) -> None:
        for record in client.stream(f"{self.case.name}/out").read(follow=True):
            self.seen.append(record.text)
            if self.seen[-1] == END:
                return

    def hold(self, client: Any) -> None:
        while not self.ending.is_set():
            try:
                with client.lock(self.case.name, ttl=2 * SECOND) as held:
                    self.fences.append(held.fence)
                    self.ending.wait(5 * PAUSE_S)
            except ClientError as error:
                # On a busy machine an election may outlast the session.
                assert error.code in ("session_expired", "unavailable", "timeout"), error

    def has_seen(self, count: int) -> bool:
        """Raises the error of a part that has failed."""
        for part in filter(Future.done, self.parts):
            part.result()
        return len(self.seen) >= count

    def check(self) -> None:
        for part in self.parts:
            part.result()
        client = self.case.client()
        assert self.seen == self.written == texts(client.stream(self.case.name).read())
        assert self.written == texts(client.stream(f"{self.case.name}/out").read())
        assert self.fences and all(earlier < later for earlier, later in itertools.pairwise(self.fences))


def wait_for_progress(pipelines: list[Pipeline]) -> None:
    """Waits until a record that is appended from now on has passed each pipeline."""
    counts = [len(pipeline.written) + 2 for pipeline in pipelines]
    wait_for("progress", lambda: all(map(Pipeline.has_seen, pipelines, counts)))


def pipelines_survive_the_death_of_each_node(cases: list[Case], cluster: Cluster, rounds: int) -> None:
    pool = ThreadPoolExecutor(4 * len(cases))
    pipelines = [Pipeline(case, pool) for case in cases]
    try:
        for node in list(cluster.ports) * rounds:
            wait_for_progress(pipelines)
            cluster.kill(node)
            wait_for_progress(pipelines)
            cluster.restart(node)
    finally:
        for pipeline in pipelines:
            pipeline.ending.set()
    for pipeline in pipelines:
        pipeline.check()


def busy_services_survive_kills(commands: list[list[str]], env: dict[str, str], cluster: Cluster, rounds: int) -> None:
    """Kills nodes under the programs service.py and service.mjs, which check themselves."""
    dice = random.Random(SEED)
    with contextlib.ExitStack() as stack:
        services = []
        for command in commands:
            urls = dice.sample(cluster.urls, len(cluster.urls))
            service = subprocess.Popen([*command, *urls], env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            stack.enter_context(service)
            stack.callback(service.kill)
            services.append(service)
        for service in services:
            assert service.stdout and service.stdout.readline(), f"{service.args!r} has not started"

        for node in dice.sample(list(cluster.ports), len(cluster.ports)) * rounds:
            time.sleep(dice.uniform(1, 2))
            cluster.kill(node)
            # The node stays down until the others have a leader.
            cluster.run("read", "--linearizable", "--from=end")
            cluster.restart(node)

        for service in services:
            assert service.stdin
            service.stdin.close()
        failed = [service.args for service in services if service.wait(3 * PATIENCE_S)]
        assert not failed, f"GRAVEN_SEED={SEED}: {failed}"


def a_write_that_reaches_no_node_is_refused(case: Case) -> None:
    stream = case.client(timeout=SECOND / 2).stream(case.name)
    # On a busy machine the time may end before the refusal of the connection is seen.
    for _ in range(20):
        try:
            stream.append("a")
        except ClientError as error:
            if (error.code, error.outcome) == ("unavailable", "refused"):
                break
    else:
        raise AssertionError("the append is never refused")
    with raises(("unavailable", "timeout"), "refused"):
        next(stream.read(follow=True))


def a_token_and_the_authority_are_checked(case: Case) -> None:
    urls, ca = [url.replace("http:", "https:") for url in case.cluster.urls], str(case.cluster.dir / "ca.crt")
    token = case.cluster.run("certs", "token", case.name[:20], "--role=append", f"--only={case.name}/")
    client = case.graven.Client(urls, token=token, ca=ca, timeout=PATIENCE)
    stream = client.stream(f"{case.name}/a")
    stream.append("a")
    assert texts(stream.read(follow=True), 1) == ["a"]
    with next(stream.work("w")), client.lock(f"{case.name}/l"):
        client.put(f"{case.name}/k", "v")
    with raises("forbidden"):
        client.stream("foreign").append("a")
    for wrong in ({"token": "graven_0", "ca": ca}, {"token": token}):
        with raises("unauthenticated"):
            case.graven.Client(urls, timeout=PATIENCE, **wrong).stream(f"{case.name}/a").append("b")
