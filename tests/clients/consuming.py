"""A consumer that tests/model/consumer_programs.py stops and kills: consuming.py blocking|asyncio SETTINGS."""

import asyncio
import json
import os
import random
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import graven

settings = SimpleNamespace(**json.loads(sys.argv[2]))
dice = random.Random(settings.seed)
OPTIONS = {"token": settings.token, "ca": settings.ca, "timeout": settings.timeout_s}
# The pause between two reads that do not follow.
POLL_S = 0.2


class HandlerError(Exception):
    pass


def report(line: str) -> None:
    os.write(1, f"{line}\n".encode())


def handle(*records: graven.Record) -> None:
    for record in records:
        time.sleep(dice.random() * settings.work_s)
        if dice.random() < settings.failure_rate:
            raise HandlerError
        report(f"handled {record.partition or 0} {record.offset}")


async def handle_later(*records: graven.Record) -> None:
    await asyncio.sleep(0)
    handle(*records)


def transaction_for(records: list[graven.Record]) -> graven.Transaction | None:
    if settings.mode != "transaction":
        return None
    return graven.Transaction().append(settings.name, [record.data for record in records])


def is_commit_due() -> bool:
    return dice.random() < 0.2


def run_blocking() -> None:
    source: graven.Stream = getattr(graven.Client(settings.urls, **OPTIONS), settings.source)(settings.source)
    if settings.mode == "consume":
        source.consume(settings.name, handle)
    elif settings.mode == "batch":
        source.consume(settings.name, lambda records: handle(*records), batch=dice.randint(1, 20))
    elif settings.mode == "next":
        for record in source.read(cursor=settings.name, commit="next", follow=True):
            handle(record)
    else:
        while True:
            commit_blocking(source.read(cursor=settings.name, commit="manual"))
            time.sleep(POLL_S)


def commit_blocking(records: graven.Reading) -> None:
    uncommitted = []
    with ThreadPoolExecutor(2) as pool:
        # `map` pulls all records before it returns the first.
        for record in pool.map(lambda record: record, records):
            handle(record)
            uncommitted.append(record)
            if is_commit_due():
                records.commit(record, transaction=transaction_for(uncommitted))
                uncommitted.clear()
    if uncommitted:
        records.commit(uncommitted[-1], transaction=transaction_for(uncommitted))


async def run_asyncio() -> None:
    source: graven.AsyncStream = getattr(graven.AsyncClient(settings.urls, **OPTIONS), settings.source)(settings.source)
    if settings.mode == "consume":
        await source.consume(settings.name, handle_later)
    elif settings.mode == "batch":
        await source.consume(settings.name, lambda records: handle_later(*records), batch=dice.randint(1, 20))
    elif settings.mode == "next":
        async for record in source.read(cursor=settings.name, commit="next", follow=True):
            await handle_later(record)
    else:
        while True:
            await commit_asyncio(source.read(cursor=settings.name, commit="manual"))
            await asyncio.sleep(POLL_S)


async def commit_asyncio(records: graven.AsyncReading) -> None:
    uncommitted = []
    for record in [record async for record in records]:
        await handle_later(record)
        uncommitted.append(record)
        if is_commit_due():
            await records.commit(record, transaction=transaction_for(uncommitted))
            uncommitted.clear()
    if uncommitted:
        await records.commit(uncommitted[-1], transaction=transaction_for(uncommitted))


# A program that was started in the background inherits an ignored SIGINT.
signal.signal(signal.SIGINT, signal.default_int_handler)
try:
    report("started")
    if sys.argv[1] == "blocking":
        run_blocking()
    else:
        asyncio.run(run_asyncio())
except graven.Error as error:
    report(f"error {error.code} {error}")
except HandlerError:
    report("failed")
except KeyboardInterrupt:
    report("stopped")
