"""A busy service on one Python client: service.py blocking|asyncio URL...

It prints a line when all its parts run, and checks what is stored when its input ends. Meanwhile
outages.py kills nodes. A majority stays up, so every valid call must succeed within its timeout.
service.mjs is the same service in JavaScript.
"""

import asyncio
import contextlib
import math
import random
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import graven

from nodes import IS_LONG, PATIENCE_S, SEED

CALLERS = 120
# More followers, and more idle workers, than a client has requests in flight.
WAITERS = 70
WORKERS = 10
# A caller's longest pause between two calls. It saves processor time.
THINK_S = 4
# The long pause outlasts an attempt, so that timers and answers are due together.
LOOP_PAUSE_S = 3.5 if IS_LONG else 0.5
# A starved event loop loses a shorter lease. Only the long run outlasts this one.
LOCK_TTL_S = 40
EXTREMES = [-1, 2**63, 2**64, 10**5000, 1e300, math.inf, -math.inf, math.nan]
END = "end"


class HandlerError(Exception):
    """The failure of a worker's own code."""


class Service:
    def __init__(self, kind: str, urls: list[str]) -> None:
        self.name = f"service-{kind}"
        self.is_blocking = kind == "blocking"
        self.client: Any = (graven.Client if self.is_blocking else graven.AsyncClient)(urls, timeout=PATIENCE_S)
        self.is_ending = asyncio.Event()
        # The offsets of the acknowledged records of the stream "events", by their text.
        self.acknowledged: dict[str, int] = {}
        self.abandoned: list[object] = []

    def stream(self, name: str) -> Any:
        return self.client.stream(f"{self.name}/{name}")

    async def call(self, method: Any, *args: object, **options: object) -> Any:
        return await (asyncio.to_thread(method, *args, **options) if self.is_blocking else method(*args, **options))

    async def next(self, items: Any) -> Any:
        return await self.call(next if self.is_blocking else anext, items, None)

    async def texts(self, name: str) -> list[str]:
        records = self.stream(name).read()
        if self.is_blocking:
            return [record.text for record in await self.call(list, records)]
        return [record.text async for record in records]

    @contextlib.asynccontextmanager
    async def entered(self, block: Any) -> AsyncIterator[Any]:
        async with contextlib.AsyncExitStack() as stack:
            if self.is_blocking:
                value = await self.call(block.__enter__)
                stack.push_async_exit(lambda *error: self.call(block.__exit__, *error))
                yield value
            else:
                yield await stack.enter_async_context(block)

    async def goes_on_after(self, pause_s: float) -> bool:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.is_ending.wait(), pause_s)
        return not self.is_ending.is_set()

    async def follow(self, items: Any) -> list[str]:
        seen = []
        while (text := (await self.next(items)).text) != END:
            seen.append(text)
        return seen

    async def announce(self) -> list[str]:
        news: list[str] = []
        while END not in news:
            news.append(str(len(news)) if await self.goes_on_after(2) else END)
            both = graven.Transaction().append(self.stream("news"), news[-1]).put(f"{self.name}/news", news[-1])
            await self.call(self.client.transact, both)
        return news[:-1]

    async def work(self, queue: str) -> None:
        tasks = self.stream(queue).work("workers", retry=0.05)
        while (task := await self.next(tasks)).text != END:
            with contextlib.suppress(HandlerError):
                async with self.entered(task):
                    if task.attempt == 1 and task.offset % 3 == 0:
                        raise HandlerError
                    await self.call(task.ack, graven.Transaction().append(self.stream("done"), task.text))
        await self.call(task.ack)

    async def hold(self) -> None:
        async with self.entered(self.client.lock(self.name, ttl=LOCK_TTL_S)) as held:
            print("running", flush=True)
            await asyncio.to_thread(sys.stdin.read)
            await self.call(self.stream("fenced").append, "still held", lock=held)
        self.is_ending.set()

    async def pause_loop(self) -> None:
        dice = random.Random(SEED)
        while await self.goes_on_after(dice.uniform(4, 12) * LOOP_PAUSE_S):
            time.sleep(LOOP_PAUSE_S)

    async def run(self) -> None:
        for name in ("events", "news", "jobs", "idle", "done"):
            await self.call(self.stream(name).create)
        await self.call(self.stream("events").append, "first")
        revision = (await self.call(self.client.put, f"{self.name}/fixed", "fixed")).revision

        feeds = [self.stream("news").read(follow=True) for _ in range(WAITERS)]
        feeds += [self.client.watch(f"{self.name}/news", revision) for _ in range(10)]
        async with asyncio.TaskGroup() as group:
            followers = [group.create_task(self.follow(feed)) for feed in feeds]
            news = group.create_task(self.announce())
            for queue in ["jobs"] * WORKERS + ["idle"] * WAITERS:
                group.create_task(self.work(queue))
            await asyncio.gather(self.hold(), self.pause_loop(), *(Caller(self, n).run() for n in range(CALLERS)))

            async with asyncio.timeout(2 * PATIENCE_S):
                while sorted(await self.texts("done")) != sorted(await self.texts("jobs")):
                    await asyncio.sleep(0.2)
            await self.call(self.stream("jobs").append, [END] * WORKERS)
            await self.call(self.stream("idle").append, [END] * WAITERS)

        assert all(follower.result() == news.result() for follower in followers)
        events = await self.texts("events")
        assert len(events) == len(set(events)) and "refused" not in events, events
        assert self.acknowledged and all(events[offset] == text for text, offset in self.acknowledged.items())


class Caller:
    """Makes random calls, one after the other. Each gets a text that no other call has."""

    def __init__(self, service: Service, number: int) -> None:
        self.service = service
        self.client = service.client
        self.call = service.call
        self.name = f"{service.name}/caller-{number}"
        self.dice = random.Random(f"{SEED}-{self.name}")
        self.events = service.stream("events")
        self.last_offset = 0

    async def run(self) -> None:
        actions = [self.append, self.conflict, self.keys, self.enqueue, self.lock, self.abandon, self.extreme]
        number = 0
        while await self.service.goes_on_after(self.dice.uniform(0, THINK_S)):
            number += 1
            # A thread cannot be cancelled.
            is_cancelled = self.dice.random() < 0.3 and not self.service.is_blocking
            limit_s = 10 ** self.dice.uniform(-4, -0.5) if is_cancelled else 2 * PATIENCE_S
            try:
                await asyncio.wait_for(self.dice.choice(actions)(f"{self.name}/{number}."), limit_s)
            except TimeoutError:
                if not is_cancelled:
                    raise

    async def append(self, text: str) -> None:
        texts = [f"{text}{part}" for part in range(self.dice.randint(1, 3))]
        ack = await self.call(self.events.append, texts, idempotency_key=self.dice.choice([None, None, text]))
        assert ack.first > self.last_offset
        self.last_offset = ack.last
        self.service.acknowledged.update(zip(texts, range(ack.first, ack.last + 1), strict=True))

    async def conflict(self, _: str) -> None:
        error = await refusal(lambda: self.call(self.events.append, "refused", expect=0))
        assert isinstance(error, graven.Error) and (error.code, error.outcome) == ("conflict", "refused"), error

    async def keys(self, text: str) -> None:
        revision = (await self.call(self.client.put, text, text, if_revision=0)).revision
        entry = await self.call(self.client.get, text)
        assert (entry.text, entry.revision) == (text, revision)
        await self.call(self.client.delete, text, if_revision=revision)
        assert not (await self.call(self.client.keys, text)).entries

    async def enqueue(self, text: str) -> None:
        await self.call(self.service.stream("jobs").append, text, delay=self.dice.choice([None, 0.01]))

    async def lock(self, text: str) -> None:
        async with self.service.entered(self.client.lock(self.name, ttl=PATIENCE_S)) as held:
            await self.call(self.client.transact, graven.Transaction().held(held).append(self.events, text))

    async def abandon(self, _: str) -> None:
        records = self.events.read(follow=self.dice.random() < 0.5)
        self.service.abandoned = [*self.service.abandoned[-WAITERS:], records]
        assert (await self.service.next(records)).text == "first"

    async def extreme(self, text: str) -> None:
        value = self.dice.choice(EXTREMES)

        async def lock(**options: object) -> None:
            async with self.service.entered(self.client.lock(f"{text}lock", **options)):
                pass

        calls: list[Callable[[], Awaitable[object]]] = [
            lambda: self.call(self.events.append, "refused", expect=value),
            lambda: self.call(self.events.append, "refused", delay=value),
            lambda: self.call(self.service.stream("\ud800").append, "refused"),
            lambda: self.call(self.client.put, f"{self.service.name}/fixed", "refused", if_revision=value),
            lambda: self.service.next(self.events.work("extreme", lease=value)),
            lambda: self.service.next(self.events.work("extreme", wait=math.nan)),
            lambda: lock(ttl=value),
            lambda: lock(wait=math.nan),
        ]
        # The valid append waits in the client together with the invalid call.
        await asyncio.gather(refusal(self.dice.choice(calls)), self.append(text))


async def refusal(call: Callable[[], Awaitable[object]]) -> Exception:
    """The error of a call that no retry can help."""
    try:
        await call()
    except (graven.Error, ValueError, OverflowError) as error:
        assert not (isinstance(error, graven.Error) and error.is_temporary), error
        return error
    raise AssertionError(f"the call in line {call.__code__.co_firstlineno} has succeeded")


async def main() -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1000))
    service = Service(sys.argv[1], sys.argv[2:])
    try:
        await service.run()
    finally:
        await service.call(service.client.close)


if __name__ == "__main__":
    asyncio.run(main())
