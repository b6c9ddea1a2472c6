"""Scenarios with many calls of one client at once."""

import contextlib
import threading
import time
import zlib
from collections.abc import Iterator
from concurrent.futures import Future, wait
from typing import Any

from nodes import PATIENCE_S, Proxy, wait_for
from scenarios import PATIENCE, SECOND, Case, raises

# The requests that a client has in flight.
ADMITTED_MAX = 64


def results(calls: list[Future[Any]]) -> list[Any]:
    return [call.result(2 * PATIENCE_S) for call in calls]


def proxied_with_tls(case: Case) -> tuple[Proxy, Any]:
    proxy = Proxy(case.cluster.ports["n1"])
    _, ca = case.cluster.secure_address()
    token = case.cluster.run("certs", "token", f"burst-{zlib.crc32(case.name.encode())}", "--role=append")
    return proxy, case.graven.Client(proxy.url.replace("http:", "https:"), token=token, ca=ca, timeout=PATIENCE)


def a_burst_over_tls_shares_connections(case: Case) -> None:
    proxy, client = proxied_with_tls(case)
    client.put(case.name, "value")
    stream = client.stream(case.name)

    gets = [client.submit("get", case.name) for _ in range(1000)]
    appends = [stream.submit("append", "a") for _ in range(100)]

    assert all(results(gets))
    assert sorted(ack.first for ack in results(appends)) == list(range(100))
    # On a busy machine some attempts time out, and their connections are replaced.
    assert proxy.connections <= 5 * ADMITTED_MAX, proxy.connections


def a_first_burst_to_a_topic_is_merged(case: Case) -> None:
    proxy, client = case.proxied()
    topic = case.topic(client)
    is_open = threading.Event()
    proxy.rewrite = lambda request: request if is_open.wait(PATIENCE_S) else b""

    appends = [topic.submit("append", {"$record": {"data": "a", "key": str(number)}}) for number in range(100)]
    # The driver begins calls in order, so this one follows the appends.
    client.log()
    is_open.set()

    places = {(number, offsets["first"]) for ack in results(appends) for number, offsets in ack.partitions.items()}
    assert len(places) == len(appends)
    requests = sum(request.startswith(b"POST /v1/log") for request in proxy.requests)
    assert requests < len(appends) / 2, requests


def a_burst_uses_open_connections_while_handshakes_hang(case: Case) -> None:
    dice = case.dice()
    proxy, client = proxied_with_tls(case)
    places = threading.Semaphore(dice.randint(1, 3))
    proxy.gate = lambda: places
    client.get(case.name)

    gets = [client.submit("get", case.name) for _ in range(dice.randint(200, 300))]
    wait_for("the calls that began no handshake", lambda: sum(not get.done() for get in gets) < ADMITTED_MAX)

    proxy.gate = contextlib.nullcontext
    places.release(proxy.connections)
    assert not any(results(gets))


def slow_handshakes_fail_no_follower(case: Case) -> None:
    dice = case.dice()
    # The longer delay outlasts a first attempt.
    delay_s = dice.choice([1.7, 3.1])
    proxy, client = proxied_with_tls(case)
    stream = client.stream(case.name)
    stream.append("a")

    @contextlib.contextmanager
    def slowly() -> Iterator[None]:
        time.sleep(delay_s)
        yield

    proxy.gate = slowly
    followers = [stream.read(follow=True) for _ in range(dice.randint(150, 180))]
    firsts = [follower.submit("$next") for follower in followers]

    assert client.get(case.name) is None
    assert all(results(firsts))
    results([follower.submit("$close") for follower in followers])


def a_call_overtakes_a_burst_of_followers(case: Case) -> None:
    proxy, client = case.proxied()
    stream = client.stream(case.name)
    stream.append("a")
    is_open = threading.Event()
    proxy.rewrite = lambda request: request if b"live=" not in request or is_open.wait(PATIENCE_S) else b""

    # Each follower has another start, which tells it from a retry.
    followers = [stream.read(start=-1 - number, follow=True) for number in range(4 * ADMITTED_MAX)]
    firsts = [follower.submit("$next") for follower in followers]
    assert client.get(case.name) is None
    begun = {request for request in proxy.requests if b"live=" in request}
    is_open.set()

    assert all(results(firsts))
    results([follower.submit("$close") for follower in followers])
    assert len(begun) < len(followers), "the call has overtaken no follower"


def a_burst_of_appends_with_a_wrong_scheme_fails_together(case: Case) -> None:
    proxy, client = case.proxied()
    is_open = threading.Event()
    proxy.rewrite = lambda request: request if is_open.wait(PATIENCE_S) else b""
    stream = client.stream(case.name)

    appends = [stream.submit("append", "a") for _ in range(100)]
    # The driver begins calls in order, so this one follows the appends.
    client.log()
    is_open.set()

    for append in appends:
        with raises("usage"):
            results([append])
    assert proxy.connections < len(appends), proxy.connections


def a_burst_of_followers_and_idle_workers_blocks_no_call(case: Case) -> None:
    count = ADMITTED_MAX + 16
    proxy, client = case.proxied()
    stream = client.stream(case.name)
    stream.create()

    workers = [stream.work("w", lease=3600 * SECOND) for _ in range(count)]
    tasks = [worker.submit("$next") for worker in workers]
    wait_for("a connection for each worker", lambda: proxy.connections >= count)
    stream.append(["a"] * count)
    assert all(results(tasks))

    followers = [stream.read(start=-1, follow=True) for _ in range(count)]
    assert all(results([follower.submit("$next") for follower in followers]))
    assert client.get(case.name) is None
    results([loop.submit("$close") for loop in workers + followers])


def a_burst_delays_no_renewal(case: Case) -> None:
    proxy, client = case.proxied()
    stream = client.stream(case.name)
    stream.append("a")
    is_open = threading.Event()
    proxy.rewrite = lambda request: request if b"/keys/" not in request or is_open.wait(PATIENCE_S) else b""
    worker = stream.work("w", lease=6 * SECOND)
    next(worker)

    gets = [client.submit("get", f"{case.name}-{number}") for number in range(8 * ADMITTED_MAX)]
    wait_for("a renewal", lambda: any(b"/extend?" in request for request in proxy.requests))
    begun = {request for request in proxy.requests if b"/keys/" in request}
    is_open.set()

    assert len(begun) < len(gets), "the renewal has overtaken no call"
    assert not any(results(gets))
    worker.leave_loop()


def a_burst_at_a_silent_node_ends_by_its_deadline(case: Case) -> None:
    proxy = Proxy(case.cluster.ports["n1"])
    proxy.is_silent = True
    client = case.client(proxy.url, timeout=SECOND)
    stream = client.stream(case.name)

    # If the time in the queue did not count, the puts would take twenty timeouts.
    calls = [client.submit("put", case.name, "a") for _ in range(320)]
    for _ in range(70):
        calls += [client.submit("get", case.name), stream.submit("append", "a")]

    assert not wait(calls, timeout=15).not_done
    for call in calls:
        with raises("timeout"):
            call.result()
