"""Runs the calls of the scenarios in the Python client: driver.py blocking|asyncio. See remote.py for the protocol."""

import asyncio
import base64
import dataclasses
import functools
import inspect
import itertools
import json
import sys
import threading
from datetime import UTC, datetime
from typing import Any

import graven

IS_ASYNC = sys.argv[1] == "asyncio"
objects: dict[int, Any] = {0: graven}
numbers = itertools.count(1)
printing = threading.Lock()


def decode(value: dict[str, Any]) -> Any:
    match value:
        case {"$object": number}:
            return objects[number]
        case {"$bytes": text}:
            return bytes.fromhex(text)
        case {"$seconds": seconds}:
            return seconds
        case {"$time": seconds}:
            return datetime.fromtimestamp(seconds, UTC)
        case {"$collect": errors}:
            return errors.append
        case {"$handle": [collector, fails_at]}:
            return functools.partial(collector.handle_later if IS_ASYNC else collector.handle, fails_at)
        case {"$record": fields}:
            return graven.NewRecord(**fields)
    return value


def encode(value: Any) -> Any:
    if isinstance(value, bytes):
        return {"$bytes": value.hex()}
    if isinstance(value, graven.Offsets):
        return value._asdict()
    if isinstance(value, dict):
        return {name: encode(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [encode(item) for item in value]
    if value is None or isinstance(value, str | int | float):
        return value
    if inspect.isroutine(value) or inspect.isclass(value):
        return {"$method": True}
    objects[number := next(numbers)] = value
    return {"$object": number}


def line_of(record: graven.Record) -> str:
    names = ("offset", "id", "timestamp", "key", "headers", "partition", "stream", "log_offset")
    line = {name: value for name in names if (value := getattr(record, name)) is not None}
    return json.dumps({**line, "null": record.is_null, "base64": base64.b64encode(record.data).decode()})


class HandlerError(Exception):
    pass


class Collector:
    """Collects the errors and the records that a client passes to functions."""

    def __init__(self) -> None:
        self.codes: list[str] = []
        self.calls: list[str | list[str]] = []

    def append(self, error: graven.Error) -> None:
        self.codes.append(error.code)

    def handle(self, fails_at: str | None, given: graven.Record | list[graven.Record]) -> None:
        texts = [record.text for record in (given if isinstance(given, list) else [given])]
        if fails_at in texts:
            raise HandlerError
        self.calls.append(texts if isinstance(given, list) else given.text)

    async def handle_later(self, fails_at: str | None, given: graven.Record | list[graven.Record]) -> None:
        await asyncio.sleep(0)
        self.handle(fails_at, given)


@dataclasses.dataclass
class Call:
    id: int
    on: Any
    name: str
    args: list[Any] | None
    options: dict[str, Any]

    def start(self) -> Any:
        """Returns the result, or an awaitable of it."""
        name, args, a = self.name, self.args, "a" if IS_ASYNC else ""
        if name == "$collector":
            return Collector()
        if name == "Client" and IS_ASYNC:
            name = "AsyncClient"
        elif name in ("$next", "$line"):
            return anext(self.on, None) if IS_ASYNC else next(self.on, None)
        elif name in ("$enter", "$close"):
            name = f"__{a}enter__" if name == "$enter" else f"{a}close"
        elif name == "$exit":
            error = ValueError(args[0]) if args else None
            name, args = f"__{a}exit__", [error and ValueError, error, None]
        member = getattr(self.on, name)
        return member if args is None else member(*args, **self.options)

    def answer(self, result: Any) -> None:
        if isinstance(result, graven.Error):
            reply: dict[str, Any] = {"error": [result.code, result.outcome, result.details, result.message]}
        elif isinstance(result, Exception):
            reply = {"error": [type(result).__name__, None, {}, str(result)]}
        elif self.name == "$line":
            reply = {"result": result and line_of(result)}
        else:
            reply = {"result": encode(result)}
        with printing:
            print(json.dumps({"id": self.id, **reply}), flush=True)

    def run(self) -> None:
        try:
            self.answer(self.start())
        except Exception as error:
            self.answer(error)

    async def run_async(self) -> None:
        try:
            result = self.start()
            self.answer(await result if inspect.isawaitable(result) else result)
        except Exception as error:
            self.answer(error)


def main() -> None:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    running = []
    for line in sys.stdin:
        call = Call(**json.loads(line, object_hook=decode))
        if IS_ASYNC:
            running.append(asyncio.run_coroutine_threadsafe(call.run_async(), loop))
        elif call.args is None:
            call.run()
        else:
            threading.Thread(target=call.run, daemon=True).start()


main()
