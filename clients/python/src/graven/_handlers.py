"""The results of the handlers of `consume`. A record is done only when the work in that result has ended."""

import asyncio
import concurrent.futures
import inspect
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any

# Other awaitables count only as the direct result of a handler. Some, such as rows of an ORM, await to themselves.
WORK = (concurrent.futures.Future, asyncio.Future, CoroutineType)
LAZY = (GeneratorType, AsyncGeneratorType, map)


async def finish(result: object, can_suspend: bool) -> None:
    """Waits for the work in a handler's result. Raises its first error, or `TypeError` if it would never run."""
    if type(result) is CoroutineType or inspect.isawaitable(result):
        if not can_suspend:
            raise _needs_asyncio([result])
        result = await result
    if result is not None:
        await _finish_work(result, can_suspend)


async def _finish_work(result: object, can_suspend: bool) -> None:
    if isinstance(result, LAZY):
        raise TypeError(
            "the handler of `consume` must not be a generator or return a lazy iterator; "
            "exhaust that with `list(...)`, as in `list(pool.map(f, records))`"
        )

    items = result if isinstance(result, (list, tuple, set)) else (result,)
    if work := [item for item in items if isinstance(item, WORK)]:
        for outcome in await _gather(work) if can_suspend else _join(work):
            await _finish_work(outcome, can_suspend)


async def _gather(work: list[Any]) -> list[object]:
    futures = [
        asyncio.wrap_future(item) if isinstance(item, concurrent.futures.Future) else asyncio.ensure_future(item)
        for item in work
    ]
    await asyncio.gather(*futures, return_exceptions=True)
    return [future.result() for future in futures]


def _join(work: list[Any]) -> list[object]:
    if not all(isinstance(item, concurrent.futures.Future) for item in work):
        raise _needs_asyncio(work)

    concurrent.futures.wait(work)
    return [future.result() for future in work]


def _needs_asyncio(work: list[Any]) -> TypeError:
    for item in work:
        # Avoids the warning that the coroutine was never awaited.
        if inspect.iscoroutine(item):
            item.close()
    return TypeError("the handler has returned an awaitable, which Client cannot await; use AsyncClient")
