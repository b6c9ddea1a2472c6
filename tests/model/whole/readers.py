"""A read at each port. Each runs in a thread, and can stand still so that events overtake it."""

import base64
import contextlib
import json
import re
import signal
import socket
import subprocess
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Generator
from datetime import timedelta
from http.client import HTTPException, HTTPResponse
from random import Random
from typing import Any
from urllib.parse import urlencode

import cluster
from cluster import HOST, NODES, port_of
from languages import remote
from limits import settle
from model import ADMIN
from ports import Port, Reply, failure
from rules import PATIENCE_S
from whole.history import TOMBSTONE
from whole.reads import COMMAND, HTTP, Answer, Read, Source, Start

Labels = Generator[str, None, None]

# The timeout of a reader that cannot succeed. Any other reader outlasts every outage.
SHORT_TIMEOUT_S = 2
LONG_TIMEOUT_S = 10 * PATIENCE_S
WARNS_OF_GAP = re.compile(r"^.*(?:trimmed|dropped|tombstone|deletion).*$", re.MULTILINE)


class Reader(ABC):
    def __init__(self, read: Read, is_stalled: bool) -> None:
        self.read = read
        self.world = read.history.world
        self.random = Random(read.history.now())
        self.cursor = f"cursor-{read.history.now()}"
        is_doomed = read.loses_cluster or (read.is_leaderless and not read.follows)
        self.timeout_s = SHORT_TIMEOUT_S if is_doomed else LONG_TIMEOUT_S
        self.is_stalled = is_stalled
        # The label at which a follower is stopped.
        self.last_label: str | None = None
        # Set at the first record or at the end.
        self.is_open = threading.Event()
        self.is_released = threading.Event()
        self.is_done = threading.Event()
        self.answer = Answer()
        self.exception: Exception | None = None

    @abstractmethod
    def labels(self) -> Labels:
        """Yields the label of each record, and notes all else in `answer`."""

    @abstractmethod
    def abort(self) -> None:
        """Ends a read that waits."""

    def start(self) -> None:
        self.answer = Answer(is_disturbed=self.is_stalled)
        self.is_open.clear()
        self.is_done.clear()
        if self.read.start is Start.CURSOR:
            options = [f"--{name}={value}" for name, value in self.read.selection().items()]
            command = ["cursor", "set", self.cursor, self.read.position()["from"], *options]
            self.on_reply(settle(self.world, lambda: self.world.cli(ADMIN, *command)))

        if self.answer.error:
            self.on_end()
        else:
            threading.Thread(target=self.run, daemon=True).start()

    def run(self) -> None:
        try:
            with contextlib.closing(self.labels()) as labels:
                for label in labels:
                    self.answer.labels.append(label)
                    if self.is_stalled and not self.is_released.is_set():
                        self.stall()
                    self.is_open.set()
                    if label == self.last_label:
                        break
        except Exception as exception:
            self.exception = exception
        self.on_end()

    def stall(self) -> None:
        self.is_open.set()
        self.is_released.wait()

    def on_end(self) -> None:
        self.is_done.set()
        self.is_open.set()

    def on_reply(self, reply: Reply) -> None:
        self.answer.error = reply.code
        self.answer.message = reply.message

    def on_report(self, text: str) -> None:
        assert self.answer.reports is not None
        self.answer.reports.append(text)

    def labels_of(self, text: bytes | str) -> Labels:
        """Handles a line of JSON."""
        line = json.loads(text)
        if "trimmed" in line:
            self.on_report(json.dumps(line))
        elif line.get("null"):
            yield TOMBSTONE
        else:
            yield (line["text"] if "text" in line else base64.b64decode(line["base64"]).decode()).rstrip()


class CommandReader(Reader):
    """`graven read`, and thereby the Rust client."""

    process: subprocess.Popen[bytes] | None = None

    def command(self) -> list[str]:
        read = self.read
        options = read.selection() | ({"cursor": self.cursor} if read.start is Start.CURSOR else read.position())
        options |= {"format": read.format, "timeout": f"{self.timeout_s}s"}
        options["client"] = str(self.world.cluster.dir / "client.toml")

        command = ["setpriv", "--pdeathsig", "KILL", str(self.world.cluster.program), "read", "--json", "--quiet"]
        command += [f"--{name}={value}" for name, value in options.items()]
        return command + ["--follow"] * read.follows + ["--skip-trimmed"] * read.skips_trimmed

    def labels(self) -> Labels:
        # In the test's own process group, a stopped process could earn that group a SIGHUP.
        with (
            tempfile.TemporaryFile() as stderr,
            subprocess.Popen(
                self.command(), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=stderr, start_new_session=True
            ) as process,
        ):
            self.process = process
            try:
                for line in process.stdout or ():
                    # A command that fails may end within a record.
                    if line.endswith(b"\n"):
                        yield from self.decode(line)
                if process.wait() < 0:
                    self.answer.error = f"signal {-process.returncode}"
            finally:
                process.kill()
                stderr.seek(0)
                warnings = stderr.read()
                if (process.returncode or 0) > 0:
                    self.on_reply(failure(warnings))
                else:
                    for warning in WARNS_OF_GAP.findall(warnings.decode()):
                        self.on_report(warning)

    def decode(self, line: bytes) -> Labels:
        match self.read.format:
            case "json":
                yield from self.labels_of(line)
            case "none":
                self.answer.count = json.loads(line)["records"]
            case "hex":
                yield bytes.fromhex(line.decode()).decode().rstrip()
            case _:
                yield line.decode().rstrip()

    def stall(self) -> None:
        """A command that still ran would reconnect by itself."""
        assert self.process
        self.process.send_signal(signal.SIGSTOP)
        super().stall()
        self.process.send_signal(signal.SIGCONT)

    def abort(self) -> None:
        if self.process:
            self.process.kill()


class HttpReader(Reader):
    """One request for lines, or as many requests for events as a browser would make."""

    sock: socket.socket | None = None
    is_aborted = False

    def labels(self) -> Labels:
        read = self.read
        parameters = read.selection() | read.position()
        parameters |= {"live": "sse"} if read.follows else {}
        parameters |= {"skip_trimmed": "true"} if read.skips_trimmed else {}
        self.headers: dict[str, str] = {}
        epoch = self.world.cluster.epoch

        while not self.is_aborted and not self.answer.error:
            try:
                yield from self.request(f"/v1/log?{urlencode(parameters)}")
            except (OSError, HTTPException) as error:
                if not read.follows:
                    self.answer.error = "cut"
                    self.answer.message = repr(error)
                    self.answer.is_disturbed |= epoch != self.world.cluster.epoch
            if not read.follows:
                break
            time.sleep(0.1)

    def request(self, path: str) -> Labels:
        node = self.random.choice(sorted(self.world.cluster.running) or NODES)
        with contextlib.closing(self.world.ports.connect(Port.HTTP, ADMIN, node)) as connection:
            self.sock = connection.sock
            # A fixed size keeps the kernel from buffering the whole response.
            connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 256 << 10)
            if self.headers:
                self.answer.resumed_after.append(len(self.answer.labels))
            connection.request("GET", path, headers=self.headers)
            response = connection.getresponse()

            if response.status != 200:
                reply = failure(response.read())
                if not (reply.is_transient and self.read.follows):
                    self.on_reply(reply)
                return
            # The header concerns only a reader that may have keys.
            has_keys = self.read.resumes or self.headers
            if (end := response.getheader("graven-tombstones-end")) and has_keys:
                self.on_report(f"Graven-Tombstones-End: {end}")
            yield from self.events(response) if self.read.follows else self.lines(response)

    def lines(self, response: HTTPResponse) -> Labels:
        # Unlike `readline`, `read1` raises an error if the body is cut.
        rest = b""
        while chunk := response.read1(1 << 16):
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                yield from self.labels_of(line)

    def events(self, response: HTTPResponse) -> Labels:
        event: dict[bytes, bytes] = {}
        for line in response:
            if line != b"\n":
                name, _, value = line.rstrip(b"\n").partition(b": ")
                event[name] = value
                continue

            if b"id" in event:
                self.headers["last-event-id"] = event[b"id"].decode()
            if b"data" in event:
                yield from self.labels_of(event[b"data"])
            event = {}

    def abort(self) -> None:
        self.is_aborted = True
        if self.sock:
            with contextlib.suppress(OSError):
                self.sock.shutdown(socket.SHUT_RDWR)


class ClientReader(Reader):
    """The client for Python or for JavaScript."""

    records: Any = None

    def __init__(self, read: Read, is_stalled: bool) -> None:
        super().__init__(read, is_stalled)
        self.module = self.world.languages.module(read.port)

    def labels(self) -> Labels:
        read = self.read
        self.answer.reports = None
        nodes = self.random.sample(NODES, len(NODES))
        client = self.module.Client(
            [f"https://{HOST}:{port_of(node, cluster.HTTP)}" for node in nodes],
            token=self.world.ports.tokens[ADMIN],
            ca=str(self.world.cluster.dir / "ca.crt"),
            timeout=timedelta(seconds=self.timeout_s),
        )

        position = {"start" if name == "from" else name: value for name, value in read.position().items()}
        options = {"cursor": self.cursor, "commit": "next"} if read.start is Start.CURSOR else position
        self.records = self.source(client).read(follow=read.follows, skip_trimmed=read.skips_trimmed, **options)
        try:
            for line in self.records.lines():
                yield from self.labels_of(line)
        except remote.ClientError as error:
            self.answer.error = error.code
            self.answer.message = str(error)
        finally:
            with contextlib.suppress(remote.ClientError):
                self.records.leave_loop()
                # JavaScript's client has nothing to close.
                if read.port != "js":
                    client.close()

    def source(self, client: Any) -> Any:
        read = self.read
        if read.source is Source.PARTITION:
            return client.topic(read.history.topic, read.partition)
        return getattr(client, read.source.value)(*read.selection().values())

    def abort(self) -> None:
        if self.records:
            self.records.submit("$close")


def reader_of(read: Read, is_stalled: bool) -> Reader:
    if read.port == COMMAND:
        return CommandReader(read, is_stalled)
    return HttpReader(read, is_stalled) if read.port == HTTP else ClientReader(read, is_stalled)
