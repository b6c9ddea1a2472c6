"""The Python client's connections, against scripted servers and proxies on loopback: connections.py SECURE_URL CA

Writes certificates into the current directory.
"""

import asyncio
import contextlib
import os
import random
import select
import socket
import ssl
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock
from urllib.parse import urlsplit

import graven

from authorities import Authority
from nodes import HOST, PATIENCE_S, SEED, wait_for

SECURE_URL, CA = sys.argv[1:]
OUTSIDE = Authority(Path.cwd())
# No name server resolves this name (RFC 6761), so only a proxy can answer for it.
HIDDEN = "node.invalid"
HEAD = b"HTTP/1.1 200 OK\r\ngraven-revision: 1\r\n"
VALUE = HEAD + b"content-length: 5\r\n\r\nvalue"
CHECKS: list[Callable[["Caller"], None]] = []
check = CHECKS.append


class Server:
    """Answers each request with the same bytes, and opens tunnels to the secure node."""

    def __init__(self, answer: bytes, *, closes: bool = False, tls: ssl.SSLContext | None = None) -> None:
        self.answer = answer
        self.closes = closes
        self.heads: list[str] = []
        self.connections: list[socket.socket] = []
        self.listener = socket.create_server((HOST, 0))
        if tls:
            self.listener = tls.wrap_socket(self.listener, server_side=True, do_handshake_on_connect=False)
        self.address = f"{HOST}:{self.listener.getsockname()[1]}"
        self.url = f"{'https' if tls else 'http'}://{self.address}"
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            self.connections.append(self.listener.accept()[0])
            threading.Thread(target=self.serve, args=self.connections[-1:], daemon=True).start()

    def serve(self, caller: socket.socket) -> None:
        with contextlib.suppress(OSError), caller:
            while head := caller.recv(1 << 16):
                self.heads.append(head.decode())
                caller.sendall(self.answer)
                if self.closes:
                    return
                if head.startswith(b"CONNECT"):
                    with socket.create_connection((HOST, urlsplit(SECURE_URL).port)) as node:
                        relay(caller, node)
                    return


def relay(caller: socket.socket, node: socket.socket) -> None:
    """Serves both directions in one thread, because threads cannot share an `SSLSocket`."""
    while True:
        for source in select.select([caller, node], [], [])[0]:
            if not (chunk := source.recv(1 << 16)):
                return
            (node if source is caller else caller).sendall(chunk)


class Caller:
    """Makes calls with one of the two clients. Its event loop runs only during a call."""

    def __init__(self, kind: type[graven.Client | graven.AsyncClient], runner: asyncio.Runner) -> None:
        self.kind = kind
        self.runner = runner

    def connect(self, url: str, **options: Any) -> None:
        self.client = self.kind(url, **{"timeout": PATIENCE_S, **options})

    def finish(self, result: Any) -> Any:
        return self.runner.run(result) if asyncio.iscoroutine(result) else result

    def get(self) -> str:
        return str(self.finish(self.client.get("key")).text)


@contextlib.contextmanager
def raises(text: str, *codes: str) -> Iterator[None]:
    try:
        yield
    except graven.Error as error:
        assert error.code in codes and text in error.message and "secret" not in error.message, error
    else:
        raise AssertionError(f"no error {codes}")


@check
def each_framing_of_a_body_is_read(caller: Caller) -> None:
    chunked = HEAD + b"transfer-encoding: chunked\r\n\r\n2\r\nva\r\n3\r\nlue\r\n0\r\ngraven-revision: x\r\n\r\n"
    interim = b"HTTP/1.1 103 Early Hints\r\ngraven-revision: x\r\n\r\n" + VALUE
    for answer in (VALUE, chunked, interim):
        server = Server(answer)
        caller.connect(server.url)
        assert [caller.get(), caller.get()] == ["value"] * 2
        assert len(server.connections) == 1

    caller.connect(Server(HEAD + b"\r\nvalue", closes=True).url)
    assert caller.get() == "value"


@check
def a_broken_response_is_a_failure(caller: Caller) -> None:
    torn_chunks = HEAD + b"transfer-encoding: chunked\r\n\r\n2\r\nva\r\n"
    long_head = HEAD + b"long: " + b"x" * 1_000_000 + b"\r\ncontent-length: 0\r\n\r\n"
    answers = (VALUE[:-1], torn_chunks, HEAD, long_head, b"SSH-2.0\r\n")
    for answer in answers:
        caller.connect(Server(answer, closes=True).url, timeout=0.3)
        with raises("", "unavailable", "timeout"):
            caller.get()


@check
def a_surplus_response_answers_no_later_request(caller: Caller) -> None:
    server = Server(VALUE + VALUE.replace(b"value", b"stale"))
    caller.connect(server.url)
    assert [caller.get(), caller.get()] == ["value"] * 2
    assert len(server.connections) == 2


@check
def a_connection_that_the_node_has_closed_is_not_used(caller: Caller) -> None:
    server = Server(VALUE)
    caller.connect(server.url)
    caller.get()
    server.connections[0].shutdown(socket.SHUT_RDWR)

    # An attempt on the closed connection would make the outcome unknown.
    body = b'{"error": {"code": "conflict", "message": "no", "outcome": "refused", "details": {}}}'
    server.answer = b"HTTP/1.1 409 Conflict\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body)
    try:
        caller.finish(caller.client.stream("name").create())
    except graven.Error as error:
        assert (error.code, error.outcome) == ("conflict", "refused"), error
    else:
        raise AssertionError("no error")


@check
def the_head_has_what_the_address_says_and_nothing_injected(caller: Caller) -> None:
    server = Server(VALUE)
    caller.connect(f"http://:a%40b@{server.address}/behind/")
    caller.get()
    assert server.heads[0].startswith(f"GET /behind/v1/keys/key HTTP/1.1\r\nhost: {server.address}\r\n")
    assert "\r\nauthorization: Basic OmFAYg==\r\n" in server.heads[0]

    with raises("content-type", "usage"):
        caller.finish(caller.client.stream("name").create(content_type="a\r\nstream-compact: true"))
    for url in ("localhost:5472", "http://", "http://a b", "http://localhost:port", "ftp://localhost"):
        with raises("not the address", "usage"):
            caller.connect(url)
    assert len(server.heads) == 1


@check
def a_proxy_of_the_environment_is_used_except_for_loopback(caller: Caller) -> None:
    proxy = Server(VALUE)
    with mock.patch.dict(os.environ, HTTP_PROXY=f"http://me:secret@{proxy.address}"):
        for url in (Server(VALUE).url, Server(VALUE).url.replace(HOST, "localhost"), f"http://{HIDDEN}:5472"):
            caller.connect(url)
            assert caller.get() == "value"

    [head] = proxy.heads
    assert head.startswith(f"GET http://{HIDDEN}:5472/v1/keys/key HTTP/1.1\r\n")
    assert "\r\nproxy-authorization: Basic bWU6c2VjcmV0\r\n" in head

    with mock.patch.dict(os.environ, ALL_PROXY=f"socks5://me:secret@{proxy.address}"):
        with raises("NO_PROXY", "usage"):
            caller.connect(f"http://{HIDDEN}")
        for exempt in (HIDDEN, ".invalid", "other, *"):
            with mock.patch.dict(os.environ, NO_PROXY=exempt):
                caller.connect(f"http://{HIDDEN}")


@check
def tls_passes_through_a_tunnel(caller: Caller) -> None:
    proxy = Server(b"HTTP/1.1 200 Connection established\r\n\r\n")
    any_name = ssl.create_default_context(cafile=CA)
    any_name.check_hostname = False

    with mock.patch.dict(os.environ, HTTPS_PROXY=proxy.url):
        caller.connect(f"https://{HIDDEN}", ca=any_name, token="unknown")
        with raises("token", "unauthenticated"):
            caller.get()
        assert proxy.heads == [f"CONNECT {HIDDEN}:443 HTTP/1.1\r\nhost: {HIDDEN}:443\r\n\r\n"]

        caller.connect(f"https://{HIDDEN}", ca=CA)
        with raises("check `ca`", "unauthenticated"):
            caller.get()

        for status, code in ((407, "unauthenticated"), (403, "forbidden")):
            proxy.answer = b"HTTP/1.1 %d No\r\ncontent-length: 0\r\n\r\n" % status
            with raises(f"HTTP {status}", code):
                caller.get()

        proxy.answer = b"HTTP/1.1 502 Bad Gateway\r\ncontent-length: 0\r\n\r\n"
        caller.connect(f"https://{HIDDEN}", ca=CA, timeout=1)
        with raises(f"through the proxy {proxy.address}", "unavailable", "timeout"):
            caller.get()


@check
def a_proxy_with_https_forwards_requests_if_it_is_trusted(caller: Caller) -> None:
    proxy = Server(VALUE, tls=OUTSIDE.server_context())
    with mock.patch.dict(os.environ, HTTP_PROXY=f"https://me:secret@{proxy.address}"):
        caller.connect(f"http://{HIDDEN}")
        with raises("check SSL_CERT_FILE", "unauthenticated"):
            caller.get()

        with mock.patch.dict(os.environ, SSL_CERT_FILE=str(OUTSIDE.root)):
            caller.connect(f"http://{HIDDEN}")
        assert caller.get() == "value"

    [head] = proxy.heads
    assert head.startswith(f"GET http://{HIDDEN}/v1/keys/key HTTP/1.1\r\n")
    assert "\r\nproxy-authorization: Basic bWU6c2VjcmV0\r\n" in head


@check
def tls_passes_through_a_proxy_with_https(caller: Caller) -> None:
    proxy = Server(b"HTTP/1.1 200 Connection established\r\n\r\n", tls=OUTSIDE.server_context())
    admin = ssl.create_default_context(cafile=CA)
    admin.check_hostname = False
    admin.load_cert_chain(Path(CA).with_name("client.crt"), Path(CA).with_name("client.key"))
    # Several records of TLS in each direction.
    value = os.urandom(30_000).hex()

    with mock.patch.dict(os.environ, HTTPS_PROXY=proxy.url, SSL_CERT_FILE=str(OUTSIDE.root)):
        caller.connect(f"https://{HIDDEN}", ca=admin)
        caller.finish(caller.client.put("key", value))
        assert [caller.get() for _ in range(10)] == [value] * 10
        assert len(proxy.connections) < 10, "tunnels are reused"

        socket.socket.shutdown(proxy.connections[-1], socket.SHUT_RDWR)
        assert caller.get() == value

        caller.connect(f"https://{HIDDEN}", ca=CA)
        with raises("check `ca`", "unauthenticated"):
            caller.get()


@check
def a_refused_client_certificate_is_not_retried(caller: Caller) -> None:
    foreign = ssl.create_default_context(cafile=CA)
    foreign.load_cert_chain(OUTSIDE.chain, OUTSIDE.key)
    caller.connect(SECURE_URL, ca=foreign)

    with raises("refuses the client's certificate", "unauthenticated"):
        caller.get()
    with raises("refuses the client's certificate", "unauthenticated"):
        caller.finish(caller.client.stream("name").append("a"))


@check
def a_context_that_cannot_trust_its_intermediate_gets_advice(caller: Caller) -> None:
    context = ssl.create_default_context(cafile=OUTSIDE.intermediate)
    context.verify_flags &= ~ssl.VERIFY_X509_PARTIAL_CHAIN
    caller.connect(Server(VALUE, tls=OUTSIDE.server_context()).url, ca=context)
    with raises("VERIFY_X509_PARTIAL_CHAIN", "unauthenticated"):
        caller.get()

    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    assert caller.get() == "value"


def a_dead_address_of_a_name_is_not_tried_first_again() -> None:
    print(f"GRAVEN_SEED={SEED}", flush=True)
    dice = random.Random(SEED)
    server = Server(HEAD + b"\r\nvalue", closes=True)
    hosts = [f"127.0.0.{number}" for number in range(2, dice.randint(5, 8))]
    alive: list[str] = []
    failed: list[str] = []
    real_connect = socket.socket.connect

    def resolve(name: str, port: int, *_: object, **__: object) -> list[Any]:
        found = dice.sample(hosts, len(hosts)) if name == HIDDEN else [name]
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, port)) for host in found]

    def connect(caller: socket.socket, address: tuple[str, int]) -> None:
        if address[0] not in alive:
            failed.append(address[0])
            raise TimeoutError("timed out")
        real_connect(caller, server.listener.getsockname())

    client = graven.Client(f"http://{HIDDEN}", timeout=PATIENCE_S)
    with mock.patch("socket.getaddrinfo", resolve), mock.patch("socket.socket.connect", connect):
        for _ in range(10):
            alive[:] = dice.sample(hosts, dice.randint(1, 2))
            failed.clear()
            assert all(client.get("key") for _ in range(5))
            assert len(failed) == len(set(failed)), failed


def an_interrupt_within_the_parser_ends_the_call() -> None:
    client = graven.Client(Server(VALUE).url, timeout=1)
    with mock.patch("graven._responses.Parser.on_body", side_effect=KeyboardInterrupt):
        try:
            client.get("key")
        except KeyboardInterrupt:
            return
    raise AssertionError("the call has returned")


def closing_the_client_ends_a_waiting_call() -> None:
    # Without a length, the end of the connection would look like the end of the value.
    server = Server(HEAD + b"\r\nval")
    client = graven.Client(server.url, timeout=PATIENCE_S)
    with ThreadPoolExecutor() as pool:
        call = pool.submit(client.get, "key")
        wait_for("the request", lambda: server.heads)
        client.close()
        with raises("closed", "usage"):
            call.result()


def idle_threads_end() -> None:
    client = graven.Client(Server(HEAD + b'content-length: 12\r\n\r\n{"first": 7}').url, timeout=PATIENCE_S)
    assert client.stream("name").append("a", idempotency_key="key").first == 7
    wait_for("the thread to end", lambda: all(thread.name != "graven" for thread in threading.enumerate()))


def main() -> None:
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            del os.environ[name]

    for kind in (graven.Client, graven.AsyncClient):
        for function in CHECKS:
            print(kind.__name__, function.__name__, flush=True)
            with asyncio.Runner() as runner:
                function(Caller(kind, runner))

    a_dead_address_of_a_name_is_not_tried_first_again()
    an_interrupt_within_the_parser_ends_the_call()
    closing_the_client_ends_a_waiting_call()
    idle_threads_end()


main()
