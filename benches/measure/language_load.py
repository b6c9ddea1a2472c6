"""Loads the leader of graven or NATS from one asyncio process, and prints rates: language_load.py ADDRESS SECONDS."""

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import graven  # type: ignore[import-not-found]
import nats  # type: ignore[import-not-found]

ADDRESS = sys.argv[1]
SECONDS = float(sys.argv[2])
PAYLOAD = b"x" * 256
PATIENCE_S = 30


@dataclass
class System:
    append: Callable[[], Awaitable[object]]
    # Reads this many records from the start.
    read: Callable[[int], Awaitable[None]]


async def open_graven() -> System:
    stream = graven.AsyncClient(ADDRESS).stream("log")

    async def read(count: int) -> None:
        async for _ in stream.read():
            count -= 1
        assert count == 0

    return System(lambda: stream.append(PAYLOAD), read)


async def open_nats() -> System:
    servers = ADDRESS.split(",")
    manager = (await nats.connect(servers)).jetstream(timeout=2)
    deadline = time.monotonic() + PATIENCE_S
    leader = None
    while not leader:
        await asyncio.sleep(0.5)
        try:
            leader = (await manager.add_stream(name="log", num_replicas=3)).cluster.leader
        except nats.errors.Error:
            if time.monotonic() > deadline:
                raise
    stream = (await nats.connect(servers[int(leader[1:])])).jetstream(timeout=PATIENCE_S)

    async def read(count: int) -> None:
        async for _ in (await stream.subscribe("log", ordered_consumer=True)).messages:
            count -= 1
            if count == 0:
                return

    return System(lambda: stream.publish("log", PAYLOAD), read)


async def append_until(system: System, end: float) -> int:
    count = 0
    while time.monotonic() < end:
        await system.append()
        count += 1
    return count


async def main() -> None:
    system = await (open_nats() if ADDRESS.startswith("nats:") else open_graven())
    await system.append()
    total = 1
    rates = {}

    for callers in (256, 1):
        began = time.monotonic()
        count = sum(await asyncio.gather(*(append_until(system, began + SECONDS) for _ in range(callers))))
        rates[str(callers)] = count / (time.monotonic() - began)
        total += count

    began = time.monotonic()
    await system.read(total)
    print(json.dumps({**rates, "read": total / (time.monotonic() - began)}))


asyncio.run(main())
