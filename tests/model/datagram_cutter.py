"""A proxy for QUIC that silences the first connection on which a node has sent a number of bytes."""

import contextlib
import select
import socket
import threading
from dataclasses import dataclass
from typing import Self

from cluster import HOST

DATAGRAM_BYTES_MAX = 1 << 16
Address = tuple[str, int]


@dataclass
class Flow:
    front: socket.socket
    client: Address
    received: int = 0
    is_cut: bool = False


class DatagramCutter:
    def __init__(self, node_ports: list[int], cut_after: int) -> None:
        self.has_cut = False
        self._cut_after = cut_after
        # The sockets that clients send to, each with its node's port.
        self._fronts = {bound_socket(): port for port in node_ports}
        # The proxy's port for each node's port.
        self.ports = {port: front.getsockname()[1] for front, port in self._fronts.items()}
        # By the socket that sends to the node.
        self._flows: dict[socket.socket, Flow] = {}
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._relay)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        for opened in (*self._fronts, *self._flows):
            opened.close()

    def _relay(self) -> None:
        while not self._stop.is_set():
            for ready in select.select([*self._fronts, *self._flows], [], [], 0.02)[0]:
                with contextlib.suppress(OSError):
                    datagram, sender = ready.recvfrom(DATAGRAM_BYTES_MAX)
                    if ready in self._fronts:
                        self._back_of(ready, sender).sendto(datagram, (HOST, self._fronts[ready]))
                    else:
                        self._to_client(self._flows[ready], datagram)

    def _back_of(self, front: socket.socket, client: Address) -> socket.socket:
        for back, flow in self._flows.items():
            if flow.front is front and flow.client == client:
                return back

        back = bound_socket()
        self._flows[back] = Flow(front, client)
        return back

    def _to_client(self, flow: Flow, datagram: bytes) -> None:
        if not flow.is_cut:
            flow.front.sendto(datagram, flow.client)

        flow.received += len(datagram)
        if flow.received > self._cut_after and not self.has_cut:
            flow.is_cut = self.has_cut = True


def bound_socket() -> socket.socket:
    bound = socket.socket(type=socket.SOCK_DGRAM)
    bound.bind((HOST, 0))
    return bound
