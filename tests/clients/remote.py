"""Objects of a client that runs in a driver process, so that one scenario tests every client.

A call is a line of JSON: `id`, the object that it is `on`, `name`, `args` (null reads a field) and `options`. The
names `$next`, `$close`, `$enter` and `$exit` stand for each language's loops and blocks. `$line` is `$next`
with the record as a line of JSON, as over HTTP. The answer has `id`, and `result` or `error`. Values that JSON lacks
are objects with one field that begins with `$`. `$collector` makes an object with the lists `codes` and `calls`.
`$collect` is a function that adds an error's code to the first. `$handle` is a handler that adds the text of its
record, or the texts of its batch, to the second; for a given text it raises `HandlerError` instead.
"""

import itertools
import json
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from datetime import datetime, timedelta
from typing import Any

from nodes import PATIENCE_S


class ClientError(Exception):
    def __init__(self, code: str, outcome: str | None, details: dict[str, Any], message: str) -> None:
        super().__init__(f"{message} ({code}, {outcome})")
        self.code, self.outcome, self.details = code, outcome, details


class Driver:
    def __init__(self, command: list[str], environment: dict[str, str]) -> None:
        self.process = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.waiting: dict[int, Future[Any]] = {}
        self.ids, self.writing = itertools.count(), threading.Lock()
        self.module: Any = Remote(self, 0)
        threading.Thread(target=self.receive, daemon=True).start()

    def call(self, on: "Remote", name: str, args: Any, options: dict[str, Any]) -> Any:
        return self.submit(on, name, args, options).result(2 * PATIENCE_S)

    def submit(self, on: "Remote", name: str, args: Any, options: dict[str, Any]) -> Future[Any]:
        answer: Future[Any] = Future()
        with self.writing:
            self.waiting[number := next(self.ids)] = answer
            call = {"id": number, "on": on, "name": name, "args": args, "options": options}
            assert self.process.stdin
            self.process.stdin.write(json.dumps(call, default=encode).encode() + b"\n")
            self.process.stdin.flush()
        return answer

    def receive(self) -> None:
        for line in self.process.stdout or ():
            reply = json.loads(line, object_hook=self.decode)
            if "error" in reply:
                self.waiting.pop(reply["id"]).set_exception(ClientError(*reply["error"]))
            else:
                self.waiting.pop(reply["id"]).set_result(reply["result"])
        for answer in list(self.waiting.values()):
            answer.set_exception(EOFError("the driver has ended"))

    def decode(self, value: dict[str, Any]) -> Any:
        if "$object" in value:
            return Remote(self, value["$object"])
        return bytes.fromhex(value["$bytes"]) if "$bytes" in value else value

    def close(self) -> None:
        self.process.kill()
        self.process.wait()


class Remote:
    def __init__(self, driver: Driver, number: int) -> None:
        self._driver, self._number = driver, number

    def __getattr__(self, name: str) -> Any:
        value = self._driver.call(self, name, None, {})
        if value == {"$method": True}:
            return lambda *args, **options: self._driver.call(self, name, args, options)
        return value

    def __iter__(self) -> "Remote":
        return self

    def __next__(self) -> Any:
        if (item := self._driver.call(self, "$next", [], {})) is None:
            raise StopIteration
        return item

    def submit(self, name: str, *args: object) -> Future[Any]:
        """Calls a method without waiting for its result."""
        return self._driver.submit(self, name, args, {})

    def lines(self) -> Iterator[str]:
        """The remaining records of a read. Each takes one call, instead of one for each of its fields."""
        while (line := self._driver.call(self, "$line", [], {})) is not None:
            yield line

    def leave_loop(self) -> None:
        self._driver.call(self, "$close", [], {})

    def __enter__(self) -> Any:
        return self._driver.call(self, "$enter", [], {})

    def __exit__(self, _: object, error: BaseException | None, __: object) -> bool:
        return bool(self._driver.call(self, "$exit", [] if error is None else [str(error)], {})) and error is not None


def encode(value: object) -> dict[str, Any]:
    match value:
        case Remote():
            return {"$object": value._number}
        case bytes():
            return {"$bytes": value.hex()}
        case timedelta():
            return {"$seconds": value.total_seconds()}
        case datetime():
            return {"$time": value.timestamp()}
    raise TypeError(f"{value!r} cannot be sent to a driver")
