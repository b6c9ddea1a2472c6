"""Requests to the HTTP and Kafka ports of a cluster that has `http.plain`."""

import contextlib
from collections.abc import Mapping
from http.client import HTTPConnection
from typing import Any

from nodes import HTTP, KAFKA, PATIENCE_S, Answer, port, wait_for
from ports import wire


def http(node: str, line: str, body: str = "", headers: Mapping[str, str] | None = None) -> Answer:
    method, path = line.split()
    with contextlib.closing(HTTPConnection("127.0.0.1", port(node, HTTP), timeout=PATIENCE_S)) as connection:
        connection.request(method, path, body, {"Content-Type": "text/plain", **(headers or {})})
        response = connection.getresponse()
        return Answer(response.status, response.read())


def must(node: str, line: str, body: str = "", headers: Mapping[str, str] | None = None) -> bytes:
    answer = http(node, line, body, headers)
    assert answer.status < 300, f"{line}: {answer}"
    return answer.body


def kafka(node: str) -> Any:
    return wire.Connection(f"127.0.0.1:{port(node, KAFKA)}")


def await_coordinator(node: str) -> None:
    wait_for("the coordinator", lambda: kafka(node).call("OffsetFetch", group="any")["error"] == 0)
