"""Responses of HTTP/1.1, as httptools parses them. No I/O."""

import json
from dataclasses import dataclass
from typing import Any

import httptools

from ._addresses import Address

# A longer head is not a node's, and httptools has no limit of its own.
HEAD_BYTES_MAX = 128 << 10
# The first bytes of an alert of TLS: its content type and major version (RFC 8446, 5.1).
TLS_ALERT = b"\x15\x03"


class ProtocolError(OSError):
    """The other side has sent something else than a whole response."""


class TlsExpectedError(ProtocolError):
    """The other side has answered plain HTTP with an alert of TLS."""


@dataclass(slots=True)
class Response:
    address: Address
    status: int
    # By name, in lower case.
    headers: dict[str, str]
    content: bytes = b""

    @property
    def is_success(self) -> bool:
        return 200 <= self.status < 300

    def json(self) -> Any:
        return json.loads(self.content.decode())


class Parser:
    """The responses of one connection, one at a time. httptools calls the methods `on_..`."""

    def __init__(self, address: Address) -> None:
        self._address = address
        self._parser = httptools.HttpResponseParser(self)
        self.begin()

    def begin(self) -> None:
        """Prepares for the next response."""
        # Set once the head is complete.
        self.response: Response | None = None
        self.is_complete = False
        # Whether the response is complete, and the connection can carry another request.
        self.keeps_alive = False
        self._headers: dict[str, str] = {}
        self._head_bytes = 0
        self._body: list[bytes] = []

    def receive(self, data: bytes) -> None:
        """Takes in bytes of the connection; none at its end."""
        if not data:
            self._on_end()
            return
        if not self.response and not self._head_bytes and data.startswith(TLS_ALERT):
            raise TlsExpectedError("the port expects TLS")

        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as cause:
            self.keeps_alive = False
            # httptools wraps every exception in a callback, also that of a signal handler.
            wrapped = cause.__context__ if isinstance(cause, httptools.HttpParserCallbackError) else None
            if wrapped and not isinstance(wrapped, ProtocolError):
                raise wrapped from None
            if not self.is_complete:
                raise ProtocolError(f"the response is not valid HTTP: {cause}") from cause

        if not self.response:
            self._head_bytes += len(data)
            if self._head_bytes > HEAD_BYTES_MAX:
                raise ProtocolError(f"the head of the response exceeds {HEAD_BYTES_MAX} bytes")

    def take_body(self) -> bytes:
        """The part of the body that has arrived since the last call."""
        body = b"".join(self._body)
        self._body.clear()
        return body

    def on_message_begin(self) -> None:
        if self.is_complete:
            raise ProtocolError("a second response to one request")

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self.response:
            self._headers[name.decode().lower()] = value.decode(errors="replace")

    def on_headers_complete(self) -> None:
        status = self._parser.get_status_code()
        if status >= 200:
            self.response = Response(self._address, status, self._headers)
        else:
            self._headers.clear()

    def on_body(self, body: bytes) -> None:
        self._body.append(body)

    def on_message_complete(self) -> None:
        if self.response:
            self.is_complete = True
            self.keeps_alive = self._parser.should_keep_alive()

    def _on_end(self) -> None:
        # Only a body without a length and without chunks ends with its connection (RFC 9112, 6.3).
        if not self.response or "content-length" in self._headers or "transfer-encoding" in self._headers:
            raise ProtocolError("the connection was closed before the end of the response")
        self.is_complete = True
