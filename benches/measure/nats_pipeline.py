"""A minimal JetStream client for the NATS server on this host.

nats_pipeline.py create                    creates a stream with three replicas, and prints its leader
nats_pipeline.py latency SECONDS PAUSE     prints the median time of one small append, in milliseconds
nats_pipeline.py rate SECONDS              prints the bytes a second with 4 MB in flight
nats_pipeline.py steady SECONDS RATE       appends at random times; prints the rate reached, p50 and p99 as JSON
nats_pipeline.py fill MEGABYTES            appends that much
nats_pipeline.py await-replicas            waits until no replica lags
"""

import bisect
import json
import os
import random
import select
import socket
import statistics
import sys
import time
from typing import Any

# One message is as large as one of graven's batches, because NATS syncs each message.
MESSAGE = os.urandom(128_000)
IN_FLIGHT = 32
# As many as the clients of `graven bench append` have in the same measurement.
STEADY_IN_FLIGHT = 4096
WARM_UP_S = 1
PATIENCE_S = 60


class Connection:
    def __init__(self, timeout_s: float = PATIENCE_S) -> None:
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


def steady(seconds: int, rate: int) -> None:
    """Like `graven bench append --rate`: latency counts from the planned time of each small append."""
    connection = Connection()
    # Messages of one connection are answered in order. Each answer is a line of JSON after its head.
    request = f"PUB log {connection.inbox} 256\r\n".encode() + MESSAGE[:256] + b"\r\n"
    offsets = sorted(second + random.random() for second in range(WARM_UP_S + seconds) for _ in range(rate))
    connection.ask("log", MESSAGE[:256])

    origin = time.monotonic()
    begin, end = origin + WARM_UP_S, origin + WARM_UP_S + seconds
    planned = [origin + offset for offset in offsets]
    answered: list[float] = []
    sent = 0
    unfinished_line = b""

    while (now := time.monotonic()) < end or len(answered) < sent:
        due = min(bisect.bisect(planned, now), len(answered) + STEADY_IN_FLIGHT) if now < end else sent
        if due > sent:
            connection.socket.sendall(request * (due - sent))
            sent = due

        may_send = now < end and sent < min(len(planned), len(answered) + STEADY_IN_FLIGHT)
        pause_s = max(0, planned[sent] - time.monotonic()) if may_send else 0.01
        if select.select([connection.socket], [], [], pause_s)[0]:
            received = connection.socket.recv(1 << 16) or sys.exit("the server has closed the connection")
            lines, _, unfinished_line = (unfinished_line + received).rpartition(b"\n")
            if b'"error"' in lines:
                sys.exit(lines.decode())
            if b"PING" in lines:
                connection.socket.sendall(b"PONG\r\n")
            answered += [time.monotonic()] * lines.count(b'"seq"')
        elif now > end + PATIENCE_S:
            sys.exit(f"{sent - len(answered)} appends were not answered")

    latencies = sorted(1e3 * (at - plan) for plan, at in zip(planned, answered, strict=False) if at >= begin)
    reached = min(rate, sum(begin <= at < end for at in answered) / seconds)
    p50, p99 = latencies[len(latencies) // 2], latencies[len(latencies) * 99 // 100]
    print(json.dumps({"rate": reached, "p50": p50, "p99": p99}))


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
        case ["steady", duration, per_second]:
            steady(int(duration), int(per_second))
        case ["fill", megabytes]:
            pipeline(int(megabytes) * 1e6 / len(MESSAGE), float("inf"))
        case ["await-replicas"]:
            await_replicas()
        case _:
            sys.exit(__doc__)
