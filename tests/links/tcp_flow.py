"""A bulk flow of the kernel's TCP: tcp_flow.py receive|send ADDRESS

The receiver prints `ready`, and then for each line on stdin the bytes that it has received so far.
"""

import socket
import sys
import threading

# The hosts have namespaces of their own, so this port is free.
PORT = 5000
CHUNK_BYTES = 64 << 10


def send(address: str) -> None:
    with socket.socket() as connection:
        # The kernel's default may be BBR, which ignores losses. Every kernel has Reno.
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"cubic")
        except OSError:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")

        connection.connect((address, PORT))
        while True:
            connection.sendall(bytes(CHUNK_BYTES))


def receive(address: str) -> None:
    listener = socket.create_server((address, PORT))
    total = 0

    def count() -> None:
        nonlocal total
        connection = listener.accept()[0]
        while chunk := connection.recv(CHUNK_BYTES):
            total += len(chunk)

    threading.Thread(target=count, daemon=True).start()
    print("ready", flush=True)
    for _ in sys.stdin:
        print(total, flush=True)


if __name__ == "__main__":
    {"send": send, "receive": receive}[sys.argv[1]](sys.argv[2])
