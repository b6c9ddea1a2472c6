"""A proxy between the nodes and their S3 server, which can refuse one kind of request."""

import contextlib
import threading
from collections.abc import Iterator
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

VERBS = ("PUT", "GET", "LIST", "DELETE")
DENIED = b"<Error><Code>AccessDenied</Code><Message>refused by the test</Message></Error>"


class Proxy(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, server_port: int) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.upstream_port = server_port
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        self.refused_verb = ""
        self.refused_part = ""
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def stop(self) -> None:
        self.shutdown()
        self.server_close()

    @contextlib.contextmanager
    def refusing(self, verb: str, part: str = "") -> Iterator[None]:
        """Refuses the requests with this verb whose paths contain `part`."""
        self.refused_part = part
        self.refused_verb = verb
        try:
            yield
        finally:
            self.refused_verb = ""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Proxy

    def handle(self) -> None:
        self.upstream = HTTPConnection("127.0.0.1", self.server.upstream_port)
        # Nodes are killed in the middle of requests.
        with contextlib.closing(self.upstream), contextlib.suppress(OSError, HTTPException):
            super().handle()

    def do_GET(self) -> None:
        self.forward("LIST" if "list-type=" in self.path else "GET")

    def do_PUT(self) -> None:
        self.forward("PUT")

    def do_DELETE(self) -> None:
        self.forward("DELETE")

    def forward(self, verb: str) -> None:
        length = int(self.headers.get("content-length", 0))
        body = self.rfile.read(length)
        if len(body) < length:
            raise ConnectionResetError
        if verb == self.server.refused_verb and self.server.refused_part in self.path:
            self.answer(403, [], DENIED)
            return

        self.upstream.request(self.command, self.path, body or None, dict(self.headers))
        response = self.upstream.getresponse()
        self.answer(response.status, response.getheaders(), response.read())

    def answer(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in ("content-length", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
