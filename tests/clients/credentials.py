"""Scenarios of addresses, passwords and authorities, for nodes with TLS."""

import socket
from collections.abc import Callable
from typing import Any

from authorities import Authority
from nodes import HOST, Cluster, wait_for
from remote import ClientError
from scenarios import PATIENCE, SECOND, Case, raises


def error_of(call: Callable[..., object], *arguments: Any) -> ClientError:
    try:
        call(*arguments)
    except ClientError as error:
        return error
    raise AssertionError("no error")


def an_intermediate_may_be_the_authority(case: Case, authority: Authority) -> None:
    url, _ = case.cluster.secure_address()
    token = case.cluster.run("certs", "token", case.name[:20], "--role=append")
    for ca in (authority.root, authority.intermediate):
        case.graven.Client(url, token=token, ca=str(ca), timeout=PATIENCE).stream(case.name).append("a")

    with raises("unauthenticated"):
        case.graven.Client(url, token=token, ca=str(authority.sibling), timeout=PATIENCE).get("key")


def a_wrong_scheme_is_not_retried(case: Case, plain: Cluster) -> None:
    for url, advice in ((case.cluster.urls[0], "with https://"), (plain.secure_address()[0], "use http://")):
        stream = case.client(url).stream(case.name)
        for error in (error_of(stream.append, "a"), error_of(next, stream.read())):
            assert (error.code, error.outcome) == ("usage", "refused") and advice in str(error), error

        # One wrong address does not fail a request that another node can serve.
        assert case.client(url, plain.urls[0]).get(case.name) is None


def a_node_that_is_down_does_not_hide_a_wrong_scheme(case: Case) -> None:
    with socket.socket() as unused:
        unused.bind((HOST, 0))
        down = f"http://{HOST}:{unused.getsockname()[1]}"

        def names_both() -> bool:
            error = error_of(case.client(case.cluster.urls[0], down, down, timeout=SECOND).get, "key")
            assert error.code in ("unavailable", "timeout"), error
            return down in str(error) and "with https://" in str(error)

        wait_for("an error with both causes", names_both)


def a_password_in_the_address_is_sent_and_never_shown(case: Case) -> None:
    url, ca = case.cluster.secure_address()
    token = case.cluster.run("certs", "token", case.name[:20], "--role=append").strip()
    escaped = f"%{ord(token[0]):x}{token[1:]}"
    case.graven.Client(url.replace("//", f"//me:{escaped}@"), ca=ca, timeout=PATIENCE).stream(case.name).append("a")

    wrong = url.replace("//", "//me:secret@")
    for error in (error_of(case.client(wrong).get, "key"), error_of(case.client, f"{wrong}:port")):
        assert url in str(error) and "secret" not in str(error), error


def a_token_may_be_read_from_a_file_with_a_byte_order_mark(case: Case) -> None:
    url, ca = case.cluster.secure_address()
    token = case.cluster.run("certs", "token", case.name[:20], "--role=read").strip()
    assert case.graven.Client(url, token=f"\ufeff{token}\r\n", ca=ca, timeout=PATIENCE).get(case.name) is None

    with raises("usage"):
        case.graven.Client(url, token="\ufeff\r\n", ca=ca)
