"""One read by every way in: the command line, lines and events over HTTP, and the clients."""

import contextlib
import itertools
import json
import select
import socket
import socketserver
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from http.client import HTTPException, HTTPResponse
from random import Random
from typing import Any
from urllib.parse import urlencode

from cluster import HOST, HTTP, NATIVE, NODES, port_of
from datagram_cutter import DatagramCutter
from languages import TIMEOUT
from model import ADMIN
from ports import Outcome, Port, Reply, failure
from rules import PATIENCE_S, Rule, patiently, require
from world import World

# The parameters of `GET /v1/log`. The command's options have the same names.
Options = dict[str, str]

# How often a client's connection is cut during one read.
CUTS = 2
# About what a node sends to the command before the first record.
HANDSHAKE_BYTES = 8000


@dataclass(frozen=True)
class Result:
    # The offsets that the read counts in: those of the stream, or of the log.
    offsets: list[int]
    # The code of the error that ended the read.
    error: str = ""

    @staticmethod
    def of(reply: Reply, options: Options) -> "Result":
        offsets = []
        for line in reply.lines():
            if "trimmed" not in line:
                offsets.append(line.get("log_offset", line["offset"]))
            elif "skip_trimmed" not in options:
                return Result(offsets, "trimmed")
        return Result(offsets, reply.code)


def by_lines(world: World, options: Options) -> Reply:
    return world.http(ADMIN, f"GET /v1/log?{urlencode(options)}")


def command_of(options: Options) -> list[str]:
    flags = [f"--{name.replace('_', '-')}={value}".removesuffix("=true") for name, value in options.items()]
    return ["read", *flags]


def by_command(world: World, options: Options, *more: str) -> Reply:
    return world.cli(ADMIN, *command_of(options), *more)


def by_cut_command(world: World, options: Options, cut_after: int, *more: str) -> Reply:
    """Reads through a QUIC connection that falls silent. The command takes five seconds to notice."""
    with DatagramCutter([port_of(node, NATIVE) for node in NODES], HANDSHAKE_BYTES + cut_after) as cutter:
        text = (world.cluster.dir / "client.toml").read_text()
        for node_port, own_port in cutter.ports.items():
            text = text.replace(f':{node_port}"', f':{own_port}"')
        (world.cluster.dir / "cut.toml").write_text(text)

        reply = world.ports.cli(ADMIN, *command_of(options), "--timeout=30s", *more, file="cut.toml")
        world.counts["cut commands"] += cutter.has_cut
        return reply


def by_events(world: World, options: Options, random: Random, last_trimmed: int = -1) -> Reply:
    """Reads as a browser does: it repeats the request with the last event's id, until it gets 204.

    The id of a record is a bare log offset. So a request that resumes with it before the record at `last_trimmed` is
    told of the trim, as the manual says, and the reader skips that trim.
    """
    path = f"/v1/log?live=sse&{urlencode(options)}"
    headers: dict[str, str] = {}
    lines: list[str] = []
    is_told = False
    cuts = [random.randint(1, 12) for _ in range(CUTS)]

    for _ in patiently(Rule.OPTIONS, f"the end of {path}"):
        world.log(f"admin: GET {path} {headers}")
        connection = world.ports.connection(Port.HTTP, ADMIN, random.choice(NODES))
        with contextlib.closing(connection), contextlib.suppress(OSError, HTTPException):
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            if response.status == 204:
                break
            last_id = headers.get("last-event-id", "")
            if response.status == 410 and last_id.isdigit() and int(last_id) < last_trimmed and not is_told:
                is_told = True
                path += "&skip_trimmed=true"
                continue
            if response.status != 200:
                return failure(response.read())

            for event in itertools.islice(events_of(response), cuts.pop() if cuts else None):
                headers["last-event-id"] = event["id"]
                if "data" in event and not (is_told and "trimmed" in json.loads(event["data"])):
                    lines.append(event["data"])
    return Reply(Outcome.DONE, body="\n".join(lines).encode())


def events_of(response: HTTPResponse) -> Iterator[dict[str, str]]:
    deadline = time.monotonic() + PATIENCE_S
    event: dict[str, str] = {}
    for line in response:
        require(time.monotonic() < deadline, Rule.OPTIONS, "the last response does not end")
        if line != b"\n":
            name, _, value = line.decode().rstrip("\n").partition(": ")
            event[name] = value
        elif "id" in event:
            yield event
            event = {}


def by_client(world: World, options: Options, kind: str, cut_within: int, follow_for: int | None = None) -> Reply:
    """Reads through connections that break. A live read is left after `follow_for` records."""
    arguments: dict[str, object] = {name: True for name in ("strict", "skip_trimmed") if name in options}
    for option, argument in (("from", "start"), ("after", "after")):
        if option in options:
            arguments[argument] = options[option]

    def read(client: Any) -> bytes:
        selection = next((name for name in ("stream", "topic", "prefix") if name in options), None)
        partition = [int(options["partition"])] if "partition" in options else []
        source = getattr(client, selection)(options[selection], *partition) if selection else client.log()
        reader = source.read(follow=follow_for is not None, **arguments)
        lines = list(itertools.islice(reader.lines(), follow_for))
        reader.leave_loop()
        return "\n".join(lines).encode()

    random = world.languages.random
    cuts = [random.randrange(cut_within) for _ in range(CUTS)]
    with Cutter(port_of(random.choice(NODES), HTTP), cuts) as cutter:
        credentials = {"token": world.ports.tokens[ADMIN], "ca": str(world.cluster.dir / "ca.crt")}
        client = world.languages.module(kind).Client([cutter.url], timeout=TIMEOUT, **credentials)
        reply = world.languages.call(kind, f"read {json.dumps(options)}, cut at {cuts}", lambda: read(client))
        if kind != "js":
            client.close()
        return reply


class Cutter(socketserver.ThreadingTCPServer):
    """A proxy that ends each of its first connections after a number of bytes from the node."""

    daemon_threads = True

    def __init__(self, node_port: int, cuts: list[int]) -> None:
        super().__init__((HOST, 0), Relay)
        self.node_port = node_port
        self.cuts = iter(cuts)
        self.url = f"https://{HOST}:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()


class Relay(socketserver.BaseRequestHandler):
    server: Cutter

    def handle(self) -> None:
        left = next(self.server.cuts, 1 << 40)
        with contextlib.suppress(OSError), socket.create_connection((HOST, self.server.node_port)) as node:
            while left > 0:
                sender = select.select([node, self.request], [], [])[0][0]
                if not (chunk := sender.recv(1 << 16)):
                    return
                if sender is node:
                    self.request.sendall(chunk[:left])
                    left -= len(chunk)
                else:
                    node.sendall(chunk)
