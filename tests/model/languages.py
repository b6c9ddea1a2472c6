"""The clients for Python and JavaScript, which run in the driver processes of tests/clients."""

import contextlib
import importlib
import json
import os
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from random import Random
from typing import Any

from cluster import HOST, HTTP, port_of
from model import Caller
from ports import Outcome, Ports, Reply

ROOT = Path(__file__).resolve().parents[2]
DRIVERS = ROOT / "tests/clients"
sys.path.append(str(DRIVERS))
# Imported by name because that directory has modules with the same names as this one.
remote: Any = importlib.import_module("remote")

# A client retries for this long. The model repeats a call that has failed for lack of time.
TIMEOUT = timedelta(seconds=10)


@dataclass(frozen=True)
class Installation:
    """What the clients need. Without an entry, that language is left out."""

    # A Python with the client's dependencies.
    python: Path | None = None
    # The directory in which build-js has compiled the client.
    js: Path | None = None

    def commands(self, program: str) -> dict[str, list[str]]:
        """The command that runs a program of tests/clients, by the kind of its client."""
        commands: dict[str, list[str]] = {}
        if self.python:
            script = str(DRIVERS / f"{program}.py")
            commands |= {kind: [str(self.python), script, kind] for kind in ("blocking", "asyncio")}
        if self.js:
            commands["js"] = ["node", str(DRIVERS / f"{program}.mjs"), str(self.js.resolve() / "dist/index.js")]
        return commands


class Languages:
    def __init__(self, ports: Ports, installation: Installation, seed: int) -> None:
        self.ports = ports
        self.installation = installation
        self.commands = installation.commands("driver")
        self.kinds = list(self.commands)
        # A generator of its own, so that the other choices of a seed do not depend on the installation.
        self.random = Random(f"{seed} languages")
        self.drivers: dict[str, Any] = {}

    def close(self) -> None:
        for driver in self.drivers.values():
            driver.close()

    def pick(self) -> str | None:
        """A kind of client, or `None` for plain HTTP."""
        return self.random.choice([None, None, *self.kinds])

    def module(self, kind: str) -> Any:
        if kind not in self.drivers:
            self.drivers[kind] = remote.Driver(self.commands[kind], environment())
        return self.drivers[kind].module

    @contextlib.contextmanager
    def client(self, kind: str, caller: Caller, node: str | None = None, timeout: timedelta = TIMEOUT) -> Iterator[Any]:
        """A new client of the running nodes, which begins with `node`."""
        cluster = self.ports.cluster
        nodes = [self.ports.leader()] if self.ports.prefers_leader else sorted(cluster.running)
        self.random.shuffle(nodes)
        nodes.sort(key=lambda name: name != node)

        urls = [f"https://{HOST}:{port_of(name, HTTP)}" for name in nodes]
        authority = str(cluster.dir / "ca.crt")
        client = self.module(kind).Client(urls, token=self.ports.tokens[caller], ca=authority, timeout=timeout)
        try:
            yield client
        finally:
            # JavaScript's client has nothing to close.
            if kind != "js":
                client.close()

    def call(self, kind: str, what: str, action: Callable[[], bytes | None]) -> Reply:
        """Logs and returns the result of `action`, which uses a client. Its bytes become the reply's body."""
        try:
            reply = Reply(Outcome.DONE, body=action() or b"")
        except remote.ClientError as error:
            reply = reply_of(error)
        self.ports.counts[f"client {kind}"] += 1
        self.ports.log(f"{kind} client: {what} -> {reply}")
        return reply

    def read(self, kind: str, caller: Caller, *parameters: str) -> Reply:
        """Reads as `GET /v1/log` does with these parameters, the first of which is the source."""
        selection, _, name = parameters[0].partition("=")
        options: dict[str, object] = {}
        for parameter in parameters[1:]:
            option, _, value = parameter.partition("=")
            options["start" if option == "from" else option] = True if value == "true" else value

        names = [name, int(str(options.pop("partition")))] if "partition" in options else [name]

        def read_all() -> bytes:
            lines = []
            with self.client(kind, caller) as client:
                try:
                    for line in getattr(client, selection)(*names).read(**options).lines():
                        lines.append(line)
                except remote.ClientError as error:
                    # The client raises this error for a line of the response.
                    if error.code != "trimmed" or "to" not in error.details:
                        raise
                    lines.append(json.dumps({"trimmed": error.details}))
            return "\n".join(lines).encode()

        return self.call(kind, f"{caller.name}: read {' '.join(parameters)}", read_all)


def environment() -> dict[str, str]:
    """The environment of a program that uses a client."""
    source = {"PYTHONPATH": str(ROOT / "clients/python/src"), "PYTHONDONTWRITEBYTECODE": "1"}
    return {**os.environ, **source, "PYTHONWARNINGS": "ignore:graven"}


def reply_of(error: Any) -> Reply:
    """Converts a client's error. Any other exception in a client has no outcome, and ends the run."""
    if error.outcome is None:
        raise error
    code = "share" if "share" in error.details else error.code
    return Reply(Outcome(error.outcome), code, str(error))
