"""Python's ways to start, stop and fail: lifecycles.py URL TOPIC SECURE_URL CA. Each check has its own stream."""

import asyncio
import contextlib
import functools
import itertools
import json
import multiprocessing
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
import urllib.request
import warnings
from collections.abc import Awaitable, Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import FrameType
from typing import Any

import anyio
import graven

from nodes import IS_LONG, PATIENCE_S, Proxy, wait_for

URL, TOPIC, SECURE_URL, CA = sys.argv[1:]
# No lease ends by itself during a check.
HOUR = 3600
client = graven.Client(URL, timeout=PATIENCE_S)
async_client = graven.AsyncClient(URL, timeout=PATIENCE_S)
CHECKS: list[Callable[[str], object]] = []
check = CHECKS.append


@contextlib.contextmanager
def raises(*codes: str) -> Iterator[None]:
    try:
        yield
    except graven.Error as error:
        assert error.code in codes, error
    else:
        raise AssertionError(f"no error {codes}")


def texts(name: str) -> list[str]:
    return [record.text for record in client.stream(name).read()]


def assert_released(name: str) -> None:
    task = next(client.stream(name).work("w", lease=HOUR, wait=PATIENCE_S))
    assert task.attempt == 1
    task.release()


def use_in_child(key: str) -> None:
    client.put(key, key)
    for entry in (client.get(key), asyncio.run(async_client.get(key))):
        assert entry and entry.text == key


@check
def forked_children_get_their_own_answers(name: str) -> None:
    use_in_child(name)
    with multiprocessing.get_context("fork").Pool(3) as pool:
        pool.map(use_in_child, [f"{name}/{number}" for number in range(12)], 1)
    use_in_child(f"{name}/parent")


@check
def a_forked_child_leaves_its_parents_lock_task_and_reader_alone(name: str) -> None:
    stream = client.stream(name)
    stream.append("a")
    records = stream.read(follow=True)
    next(records)

    with contextlib.ExitStack() as blocks:
        held = blocks.enter_context(client.lock(name, ttl=HOUR))
        task = blocks.enter_context(next(stream.work("w", lease=HOUR)))

        def child() -> None:
            blocks.close()
            with raises("usage"):
                next(records)

        process = multiprocessing.get_context("fork").Process(target=child)
        process.start()
        process.join()
        assert process.exitcode == 0
        task.ack(graven.Transaction().held(held).append(name, "b"))
    assert next(records).text == "b"


@check
def threads_get_the_offsets_of_their_own_records(name: str) -> None:
    with ThreadPoolExecutor(16) as pool:
        acks = list(pool.map(client.stream(name).append, map(str, range(100))))
    assert {ack.first: str(number) for number, ack in enumerate(acks)} == dict(enumerate(texts(name)))


@check
async def merged_appends_keep_their_offsets_and_their_errors(name: str) -> None:
    topic = async_client.topic(TOPIC)
    await topic.append("first")
    acks = await asyncio.gather(*(topic.append([f"{name}{number}"] * 2, key=str(number)) for number in range(50)))
    stored = {(record.partition, record.offset): record.text async for record in topic.read()}
    for number, ack in enumerate(acks):
        [(partition, offsets)] = ack.partitions.items()
        assert [stored[partition, offset] for offset in set(offsets)] == [f"{name}{number}"] * 2

    stream = async_client.topic(name)
    await stream.create(content_type="application/json")
    await stream.append("0")
    results = await asyncio.gather(*map(stream.append, ["1", "{", "2"]), return_exceptions=True)
    assert [type(result) for result in results] == [graven.Ack, graven.Error, graven.Ack]
    assert texts(name) == ["0", "1", "2"]


@check
def a_loop_that_is_left_releases_its_task(name: str) -> None:
    stream = client.stream(name)
    stream.append("a")
    tasks = stream.work("w", lease=HOUR)
    for _ in tasks:
        break
    assert_released(name)

    with contextlib.suppress(LookupError):
        for _ in stream.work("w", lease=HOUR):
            raise LookupError
    assert_released(name)


@check
def an_event_loop_that_ends_releases_its_task_and_stores_its_cursor(name: str) -> None:
    stream = async_client.stream(name)
    asyncio.run(stream.append("a"))

    async def work() -> None:
        async for _ in stream.work("w", lease=HOUR):
            break

    async def read() -> None:
        async for record in stream.read(cursor="c", commit="next", follow=True):
            if record.text == "b":
                break

    asyncio.run(work())
    assert_released(name)
    asyncio.run(stream.append("b"))
    asyncio.run(read())
    assert [record.text for record in client.stream(name).read(cursor="c", commit="next")] == ["b"]


def unread(name: str) -> list[str]:
    return [record.text for record in client.stream(name).read(cursor="c", commit="manual")]


@check
def an_interrupt_ends_consume_and_stores_what_was_done(name: str) -> None:
    client.stream(name).append(["a", "b", "c"])
    signal.signal(signal.SIGINT, signal.default_int_handler)

    def interrupt_at_b(record: graven.Record) -> None:
        if record.text == "b":
            signal.raise_signal(signal.SIGINT)

    with contextlib.suppress(KeyboardInterrupt):
        client.stream(name).consume("c", interrupt_at_b)
    # Another client does not wait for this one's background work.
    others = graven.Client(URL, timeout=PATIENCE_S).stream(name).read(cursor="c", commit="manual")
    assert [record.text for record in others] == ["b", "c"]

    def interrupt_when_idle() -> None:
        wait_for("the cursor", lambda: not unread(name))
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    with contextlib.suppress(KeyboardInterrupt):
        threading.Thread(target=interrupt_when_idle).start()
        client.stream(name).consume("c", lambda _: None)


@check
def closing_its_client_ends_consume_in_another_thread(name: str) -> None:
    client.stream(name).append(["a", "b", "c"])
    own = graven.Client(URL, timeout=PATIENCE_S)
    is_at_b = threading.Event()
    is_closed = threading.Event()

    def wait_at_b(record: graven.Record) -> None:
        if record.text == "b":
            is_at_b.set()
            is_closed.wait(PATIENCE_S)

    with ThreadPoolExecutor(1) as pool:
        consuming = pool.submit(own.stream(name).consume, "c", wait_at_b)
        assert is_at_b.wait(PATIENCE_S)
        own.close()
        is_closed.set()
        assert isinstance(consuming.exception(PATIENCE_S), graven.Error)
    assert unread(name) == ["b", "c"]


@check
async def a_cancelled_consume_stores_what_was_done(name: str) -> None:
    client.stream(name).append(["a", "b", "c"])
    is_at_b = asyncio.Event()

    async def hang_at_b(record: graven.Record) -> None:
        if record.text == "b":
            is_at_b.set()
            await asyncio.sleep(HOUR)

    consuming = asyncio.create_task(async_client.stream(name).consume("c", hang_at_b))
    await is_at_b.wait()
    consuming.cancel()
    await asyncio.wait([consuming])
    assert consuming.cancelled()
    assert unread(name) == ["b", "c"]


@check
def a_handler_whose_body_would_not_run_is_refused(name: str) -> None:
    client.stream(name).append("a")

    async def coroutine(_: graven.Record) -> None: ...

    def generator(record: graven.Record) -> Iterator[graven.Record]:
        yield record

    for handler in (coroutine, generator):
        with contextlib.suppress(TypeError):
            client.stream(name).consume("c", handler, follow=False)
        assert unread(name) == ["a"]


@check
def the_futures_of_a_handler_are_waited_for(name: str) -> None:
    client.stream(name).append(["1", "bad"])

    def parse(record: graven.Record) -> int:
        return int(record.text)

    def consume_async(cursor: str, handler: Callable[[Any], object], **options: Any) -> None:
        asyncio.run(async_client.stream(name).consume(cursor, handler, **options))

    with ThreadPoolExecutor(2) as pool:
        handlers: list[tuple[Callable[[Any], object], str]] = [
            (lambda records: pool.submit(parse, records[0]), "'bad'"),
            (lambda records: [pool.submit(parse, record) for record in records], "'bad'"),
            (lambda records: pool.map(parse, records), "list(...)"),
            (lambda records: map(parse, records), "list(...)"),
        ]
        consumers: list[Callable[..., None]] = [client.stream(name).consume, consume_async]
        for consume, (handler, words) in itertools.product(consumers, handlers):
            try:
                consume("c", handler, batch=1, follow=False)
            except (ValueError, TypeError) as error:
                assert words in str(error), error
            assert unread(name) == ["bad"]


@check
async def a_cancel_scope_releases_the_task_and_the_lock(name: str) -> None:
    await async_client.stream(name).append("a")
    with anyio.CancelScope() as scope:
        async for task in async_client.stream(name).work("w", lease=HOUR):
            async with task, async_client.lock(name, ttl=HOUR):
                scope.cancel()
                await anyio.sleep(HOUR)

    async with async_client.lock(name, ttl=HOUR, wait=PATIENCE_S):
        await asyncio.to_thread(assert_released, name)


class CancelledAt:
    """Awaits a call, and cancels its task at the suspension with the given number."""

    def __init__(self, number: int, call: Awaitable[object]) -> None:
        self.number = number
        self.steps = call.__await__()

    def __await__(self) -> Generator[Any, None, None]:
        task = asyncio.current_task()
        assert task
        resume: Callable[[], object] = self.steps.__next__
        with contextlib.suppress(StopIteration):
            for number in itertools.count():
                waiting = resume()
                if number == self.number:
                    task.cancel()
                try:
                    yield waiting
                    resume = self.steps.__next__
                except BaseException as error:
                    resume = functools.partial(self.steps.throw, error)


async def cancel_at_each_await(call: Callable[[], Awaitable[object]]) -> None:
    """Repeats the call, with an ever later cancellation, until it ends by itself."""
    for number in itertools.count(0, 1 if IS_LONG else 3):
        task = asyncio.ensure_future(CancelledAt(number, call()))
        await asyncio.wait([task])
        if not task.cancelled():
            task.result()
            return


@check
async def a_cancellation_at_any_await_loses_and_repeats_nothing(name: str) -> None:
    stream = async_client.stream(name)
    numbers = itertools.count()
    await cancel_at_each_await(lambda: stream.append(str(next(numbers))))
    await cancel_at_each_await(lambda: async_client.get(name))
    stored = texts(name)
    assert len(set(stored)) == len(stored) and stored[-1] == str(next(numbers) - 1)

    records = stream.read(follow=True)
    tasks = stream.work("w", lease=HOUR, wait=PATIENCE_S, ordered=True)

    async def read() -> None:
        assert (await anext(records)).offset == 0

    async def take() -> None:
        task = await anext(tasks)
        assert (task.offset, task.attempt) == (0, 1)

    async def lock() -> None:
        async with async_client.lock(name, ttl=HOUR, wait=PATIENCE_S):
            pass

    for call in (read, take, lock):
        await cancel_at_each_await(call)


@check
def a_follower_goes_on_after_a_signal(name: str) -> None:
    stream = client.stream(name)
    stream.create()
    records = stream.read(follow=True)

    def interrupt(_: int, frame: FrameType | None) -> None:
        if frame and frame.f_code.co_name == "wait" and "in spawn" not in "".join(traceback.format_stack(frame)):
            raise KeyboardInterrupt
        signal.setitimer(signal.ITIMER_REAL, 0.1)

    signal.signal(signal.SIGALRM, interrupt)
    with contextlib.suppress(KeyboardInterrupt):
        signal.setitimer(signal.ITIMER_REAL, 0.1)
        next(records)
    stream.append("a")
    assert next(records).text == "a"


@check
def a_timeout_error_of_a_signal_handler_ends_the_call(name: str) -> None:
    def interrupt(*_: object) -> None:
        raise TimeoutError(name)

    with socket.create_server(("127.0.0.1", 0)) as silent:
        waiting = graven.Client(f"http://127.0.0.1:{silent.getsockname()[1]}", timeout=5)
        calls: list[Callable[[], object]] = [
            lambda: waiting.get(name),
            lambda: next(waiting.stream(name).work("w")),
            lambda: waiting.lock(name).__enter__(),
        ]
        for call in calls:
            signal.signal(signal.SIGALRM, functools.partial(interrupt, name))
            with contextlib.suppress(TimeoutError):
                signal.setitimer(signal.ITIMER_REAL, 0.3)
                call()
                raise AssertionError("the call has returned")


@check
async def callers_that_share_a_reader_get_each_record_once(name: str) -> None:
    stream = async_client.stream(name)
    await stream.create()
    blocking_records = client.stream(name).read(follow=True)
    records = stream.read(follow=True)
    count = 4
    in_threads = asyncio.gather(*(asyncio.to_thread(blocking_records.__next__) for _ in range(count)))
    in_tasks = asyncio.gather(*(anext(records) for _ in range(count)))

    for _ in range(count):
        await stream.append("a")
        # Lets the remaining callers wait again.
        await asyncio.sleep(0.1)
    for received in (await in_threads, await in_tasks):
        assert sorted(record.offset for record in received) == list(range(count))


@check
def the_end_of_the_program_releases_its_task(name: str) -> None:
    client.stream(name).append("a")
    start = f"""
import graven, signal, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
client = graven.Client({URL!r})
tasks = client.stream({name!r}).work("w", lease={HOUR})
task = next(tasks)
"""
    for end in ("", f"with task, client.lock({name!r}, ttl={HOUR}): signal.raise_signal(signal.SIGTERM)"):
        done = subprocess.run([sys.executable, "-c", start + end], capture_output=True, check=True)
        assert not done.stderr, done.stderr
        with client.lock(name, ttl=HOUR, wait=PATIENCE_S):
            assert_released(name)


@check
async def errors_are_those_of_the_client(name: str) -> None:
    # The node refuses these requests while their bodies are being sent.
    large = bytes(14 << 20)
    with raises("too_large"):
        client.stream(name).append(large)
    with raises("unauthenticated"):
        graven.Client(SECURE_URL, ca=CA, timeout=PATIENCE_S).stream(name).append(large)
    with raises("unauthenticated"):
        await graven.AsyncClient(SECURE_URL, ca=CA, timeout=PATIENCE_S).stream(name).append(large)

    with raises("usage"):
        client.get("k" * 100_000)
    with raises("usage"):
        graven.Client(SECURE_URL, ca=f"{CA}.missing")
    with graven.Client(URL) as closed:
        closed.get(name)
    with raises("usage"):
        closed.get(name)


@check
async def a_reader_that_never_awaits_stores_its_cursor(name: str) -> None:
    client.stream(name).append(["a"] * 20)
    async for record in async_client.stream(name).read(cursor="c", commit="next"):
        with urllib.request.urlopen(f"{URL}/v1/cursors/c?stream={name}", b"", PATIENCE_S) as response:
            [stored] = json.load(response)["offsets"]
        if stored:
            assert stored <= record.offset
            break

        assert record.offset < 4, "the cursor has not moved"
        time.sleep(1)


@check
async def a_quick_reader_goes_on_while_its_cursor_is_stored(name: str) -> None:
    client.stream(name).append(["a"] * 2000)
    is_storing = threading.Event()

    def delay_commits(request: bytes) -> bytes:
        if request.startswith(b"PUT"):
            is_storing.set()
            time.sleep(0.2)
            is_storing.clear()
        return request

    proxy = Proxy(int(URL.rpartition(":")[2]))
    proxy.rewrite = delay_commits
    async for record in graven.AsyncClient(proxy.url, timeout=PATIENCE_S).stream(name).read(cursor="c", commit="next"):
        if is_storing.is_set():
            break

        assert record.offset < 1999, "the loop has waited for each commit"
        time.sleep(0.005)


@check
async def a_handler_that_never_awaits_goes_on_while_a_commit_hangs(name: str) -> None:
    client.stream(name).append(["a"] * 3)
    is_at_end = threading.Event()
    times: list[float] = []

    def hold_commits(request: bytes) -> bytes:
        if request.startswith(b"PUT"):
            is_at_end.wait(PATIENCE_S)
        return request

    def block_until_a_commit_is_due(record: graven.Record) -> None:
        times.append(time.monotonic())
        if record.offset == 1:
            time.sleep(0.3)
        if record.offset == 2:
            is_at_end.set()

    proxy = Proxy(int(URL.rpartition(":")[2]))
    proxy.rewrite = hold_commits
    stream = graven.AsyncClient(proxy.url, timeout=PATIENCE_S).stream(name)
    await stream.consume("c", block_until_a_commit_is_due, follow=False)
    assert times[2] - times[1] < 5, "the handler has waited for the commit"


@check
async def a_reader_that_never_awaits_lets_timers_run(name: str) -> None:
    client.stream(name).append(["a"] * 20)
    fired = asyncio.Event()
    async for record in async_client.stream(name).read():
        if fired.is_set():
            break

        assert record.offset < 4, "no timer has run"
        asyncio.get_running_loop().call_later(0.01, fired.set)
        time.sleep(0.1)


@check
async def a_lease_counts_from_its_request(name: str) -> None:
    client.stream(name).create()
    taking = asyncio.ensure_future(anext(async_client.stream(name).work("w", lease=1, wait=2), None))
    # The check also passes if this is too short for the request to leave, but then proves less.
    await asyncio.sleep(0.5)

    # These calls block the event loop until the first lease has ended.
    client.stream(name).append("job")
    rival = next(client.stream(name).work("w", lease=HOUR, wait=PATIENCE_S))
    assert await taking is None, "two workers have the record"
    rival.ack()


@check
async def cancelled_calls_leave_the_queue(name: str) -> None:
    calls = [asyncio.create_task(async_client.get(name)) for _ in range(200)]
    await asyncio.sleep(0)
    for call in calls:
        call.cancel()

    await asyncio.wait(calls)
    assert await async_client.get(name) is None


@check
def an_append_of_keys_to_partition_0_by_the_topics_name_gives_a_warning(name: str) -> None:
    with warnings.catch_warnings(record=True) as caught:
        client.stream(TOPIC).append(name, key="alice")
    assert any("only partition 0" in str(warning.message) for warning in caught)


for function in CHECKS:
    print(function.__name__, flush=True)
    if asyncio.iscoroutine(result := function(function.__name__)):
        asyncio.run(result)
