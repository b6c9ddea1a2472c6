"""A minimal JetStream client for the NATS server on this host.

nats_pipeline.py create                    creates a stream with three replicas, and prints its leader
nats_pipeline.py latency SECONDS PAUSE     prints the median time of one small append, in milliseconds
nats_pipeline.py rate SECONDS              prints the bytes a second with 4 MB in flight
nats_pipeline.py fill MEGABYTES            appends that much
nats_pipeline.py await-replicas            waits until no replica lags
"""

import json
import os
import socket
import statistics
import sys
import time
from typing import Any

# One message is as large as one of graven's batches, because NATS syncs each message.
MESSAGE = os.urandom(128_000)
IN_FLIGHT = 32
WARM_UP_S = 1


class Connection:
    def __init__(self, timeout_s: float = 60) -> None:
        self.socket = socket.create_connection(("127.0.0.1", 4222), timeout_s)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.lines = self.socket.makefile("rb")
        self.inbox = f"answer.{os.getpid()}"
        self.socket.sendall(f'CONNECT {{"verbose":false}}\r\nSUB {self.inbox} 1\r\n'.encode())

    def send(self, subject: str, payload: bytes) -> None:
        self.socket.sendall(f"PUB {subject} {self.inbox} {len(payload)}\r\n".encode() + payload + b"\r\n")

    def receive(self) -> Any:
        for line in self.lines:
            if line.startswith(b"PING"):
                self.socket.sendall(b"PONG\r\n")
            elif line.startswith(b"MSG"):
                answer = json.loads(self.lines.read(int(line.split()[-1]) + 2))
                if "error" in answer:
                    sys.exit(str(answer))
                return answer
        sys.exit("the server has closed the connection")

    def ask(self, subject: str, payload: bytes = b"") -> Any:
        self.send(subject, payload)
        return self.receive()


def create() -> None:
    stream = {"name": "LOG", "subjects": ["log"], "storage": "file", "num_replicas": 3}
    print(Connection(3).ask("$JS.API.STREAM.CREATE.LOG", json.dumps(stream).encode())["cluster"]["leader"])


def latency(seconds: float, pause_s: float) -> None:
    connection = Connection()
    until = time.monotonic() + seconds

    times = []
    while (asked := time.monotonic()) < until:
        connection.ask("log", MESSAGE[:256])
        times.append(time.monotonic() - asked)
        time.sleep(pause_s)
    print(1e3 * statistics.median(times))


def pipeline(messages: float, until: float) -> list[float]:
    """Sends until either limit is reached, and returns the time of each acknowledgement."""
    connection = Connection()
    sent = 0
    acknowledged: list[float] = []

    while True:
        if sent < min(messages, len(acknowledged) + IN_FLIGHT) and time.monotonic() < until:
            connection.send("log", MESSAGE)
            sent += 1
        elif len(acknowledged) < sent:
            connection.receive()
            acknowledged.append(time.monotonic())
        else:
            return acknowledged


def rate(seconds: float) -> None:
    begun = time.monotonic() + WARM_UP_S
    acknowledged = [at for at in pipeline(float("inf"), begun + seconds) if at > begun]
    print(len(acknowledged) * len(MESSAGE) / (acknowledged[-1] - begun))


def await_replicas() -> None:
    connection = Connection()
    while True:
        replicas = connection.ask("$JS.API.STREAM.INFO.LOG")["cluster"]["replicas"]
        if all(replica["current"] and not replica.get("lag") for replica in replicas):
            return
        time.sleep(0.05)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["create"]:
            create()
        case ["latency", duration, pause]:
            latency(float(duration), float(pause))
        case ["rate", duration]:
            rate(float(duration))
        case ["fill", megabytes]:
            pipeline(int(megabytes) * 1e6 / len(MESSAGE), float("inf"))
        case ["await-replicas"]:
            await_replicas()
        case _:
            sys.exit(__doc__)
