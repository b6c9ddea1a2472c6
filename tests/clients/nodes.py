"""A cluster of real nodes, and a proxy that loses or cuts their answers."""

import contextlib
import json
import os
import random
import re
import signal
import socket
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

# Many times the longest wait on a busy machine.
PATIENCE_S = 60
HOST = "127.0.0.1"
IS_LONG = os.environ.get("GRAVEN_LONG") == "1"
SEED = int(os.environ.get("GRAVEN_SEED") or random.randrange(1 << 32))
# See "Ports" in ../README.md.
BASE_PORTS = range(20_000, 26_000, 100)
RESERVATION = 9
reservations: list[socket.socket] = []


def wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.05)


def reserve_ports() -> int:
    """The first of a hundred ports that no other cluster gets while this process runs."""
    for _ in range(1000):
        base = random.SystemRandom().choice(BASE_PORTS)
        reservation = socket.socket(type=socket.SOCK_DGRAM)
        try:
            reservation.bind((HOST, base + RESERVATION))
        except OSError:
            reservation.close()
        else:
            reservations.append(reservation)
            return base
    raise AssertionError("no ports are free")


class Cluster:
    """`graven dev` on random ports. Its nodes end with it."""

    def __init__(self, program: Path, home: Path, size: int, *settings: str) -> None:
        self.program, self.restarted = program, list[subprocess.Popen[bytes]]()
        # Another program may use one of the ports.
        for _ in range(10):
            base = reserve_ports()
            self.dir = home / f"cluster-{base}"
            options = [f"--dir={self.dir}", f"--nodes={size}", f"--base-port={base}"]
            command = [str(program), "dev", "-q", *options, *(f"--set={it}" for it in settings)]
            with (home / "dev.log").open("ab") as log:
                self.dev = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log)
            if self.dev.stdout and b"ready" in self.dev.stdout.readline():
                self.ports = {f"n{at + 1}": base + 10 * at + 2 for at in range(size)}
                self.urls = [f"http://{HOST}:{port}" for port in self.ports.values()]
                return
            self.dev.wait()
        raise AssertionError(f"no cluster starts: {(home / 'dev.log').read_text()}")

    def run(self, *arguments: str) -> str:
        command = [str(self.program), f"--client={self.dir}/client.toml", f"--timeout={PATIENCE_S}s", *arguments]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"graven {arguments}: {done.stderr}"
        return done.stdout

    def json(self, *arguments: str) -> Any:
        return json.loads(self.run(*arguments, "--json"))

    def get(self, path: str) -> Any:
        """The first line of JSON of a route."""
        with urllib.request.urlopen(self.urls[0] + path, timeout=PATIENCE_S) as response:
            return json.loads(response.readline())

    def secure_address(self) -> list[str]:
        """The URL and the authority of a cluster without `http.plain`."""
        return [self.urls[0].replace("http:", "https:"), str(self.dir / "ca.crt")]

    def signal(self, node: str, number: signal.Signals) -> None:
        os.kill(int((self.dir / node / "graven.pid").read_text()), number)

    def kill(self, node: str) -> None:
        self.signal(node, signal.SIGKILL)
        wait_for(f"the end of {node}", lambda: not self.listens(node))

    def restart(self, node: str) -> None:
        command = [str(self.program), "start", f"--config={self.dir / node}/graven.toml"]
        with (self.dir / node / "graven.log").open("ab") as log:
            self.restarted.append(subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log))

        # The node listens before it replaces the pid of its predecessor.
        pid_file = self.dir / node / "graven.pid"
        wait_for(f"the start of {node}", lambda: pid_file.read_text().strip() == str(self.restarted[-1].pid))

    def listens(self, node: str) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((HOST, self.ports[node])) == 0

    def with_own_ports(self, program: str) -> str:
        """Replaces the addresses of a default `graven dev` in the text of a program."""
        for at, url in enumerate(self.urls):
            assert f"http://localhost:{5472 + 10 * at}" in program
            program = program.replace(f"http://localhost:{5472 + 10 * at}", url)
        return program

    def close(self) -> None:
        for process in (*self.restarted, self.dev):
            process.kill()
            process.wait()


class Proxy:
    """Forwards connections to one node, with the faults that its fields ask for."""

    def __init__(self, port: int) -> None:
        self.port, self.listener = port, socket.create_server((HOST, 0), backlog=1024)
        self.url = f"http://{HOST}:{self.listener.getsockname()[1]}"
        # Called instead of forwarding the next successful answer, whose connection is then closed. The opening of a
        # session is spared.
        self.lose_answer: Callable[[], object] | None = None
        # Each connection is closed after this many bytes from the node.
        self.cut_after: int | None = None
        # Whether answers are swallowed, as if the node hung.
        self.is_silent = False
        # Whether each connection is closed instead of forwarding its next request.
        self.is_down = False
        self.rewrite: Callable[[bytes], bytes] = lambda request: request
        # Entered before a connection is forwarded, and left at its end. It can hold back a handshake of TLS.
        self.gate: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext
        # The chunks that begin a request.
        self.requests: list[bytes] = []
        self.faults = 0
        self.connections = 0
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            caller = self.listener.accept()[0]
            self.connections += 1
            threading.Thread(target=self.forward, args=(caller,), daemon=True).start()

    def forward(self, caller: socket.socket) -> None:
        with self.gate():
            node = socket.create_connection((HOST, self.port))
            for end in (caller, node):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

            threading.Thread(target=self.pump, args=(node, caller, True), daemon=True).start()
            self.pump(caller, node, False)

    def pump(self, source: socket.socket, sink: socket.socket, is_answer: bool) -> None:
        sent = 0
        with contextlib.suppress(OSError):
            while chunk := source.recv(1 << 16):
                if self.fault(chunk, sent, sink) if is_answer else self.is_down:
                    self.faults += 1
                    break
                if not is_answer and b" HTTP/1.1\r\n" in chunk:
                    self.requests.append(chunk)
                    chunk = self.rewrite(chunk)
                if not (is_answer and self.is_silent):
                    sink.sendall(chunk)
                    sent += len(chunk)
        for end in (source, sink):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def fault(self, chunk: bytes, sent: int, caller: socket.socket) -> bool:
        """Returns whether the connection ends at this chunk of an answer."""
        if (
            self.lose_answer
            and chunk.startswith(b"HTTP/1.1 2")
            and not re.match(rb"POST \S*sessions\b", self.requests[-1])
        ):
            meanwhile, self.lose_answer = self.lose_answer, None
            meanwhile()
            return True
        if self.cut_after is not None and sent + len(chunk) > self.cut_after:
            caller.sendall(chunk[: max(self.cut_after - sent, 0)])
            return True
        return False
