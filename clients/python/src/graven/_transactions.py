"""The builder of transactions."""

from datetime import datetime
from typing import Protocol, Self

from ._records import TRANSACTION_KEY, Data, Headers, Records, encode, encode_line, encode_records
from ._requests import Duration, delay_text, position
from ._results import Json


class HasFence(Protocol):
    fence: int


class HasTarget(Protocol):
    _target: Json


class Transaction:
    """Changes that are committed together or not at all. Each method adds lines, and returns the transaction."""

    def __init__(self) -> None:
        self._lines: list[bytes] = []

    def append(
        self,
        stream: str | HasTarget,
        records: Records,
        *,
        key: Data | None = None,
        headers: Headers | None = None,
        at: datetime | None = None,
        delay: Duration | None = None,
    ) -> Self:
        """Appends to an existing stream, or to `client.topic(..)`, where each record's key picks its partition.

        All records of a transaction with `at` or `delay` must have the same target and time.
        """
        target: Json = {"stream": stream} if isinstance(stream, str) else stream._target
        if target.get("partition") is not None:
            target = {"stream": partition_name(target["topic"], target["partition"])}
        shared = _given({**target, "at": position(at), "in": delay_text(delay)})

        self._lines += encode_records(records, key, headers, TRANSACTION_KEY, shared)
        return self

    def expect(self, stream: str, offset: int) -> Self:
        """Requires that the next offset of the stream is `offset`."""
        return self._add(stream=stream, expect=offset)

    def put(self, key: str, value: Data, *, if_revision: int | None = None) -> Self:
        """Sets a key. With `if_revision` it must be at that revision; 0 if it must not exist."""
        return self._add(key=key, base64=encode(value).decode(), **{"if": if_revision})

    def delete(self, key: str, *, if_revision: int | None = None) -> Self:
        self._lines.append(encode_line({**_given({"key": key, "if": if_revision}), "value": None}))
        return self

    def expect_key(self, key: str, revision: int) -> Self:
        """Requires the revision of a key that the transaction does not change."""
        return self._add(key=key, **{"if": revision})

    def advance(self, stream: str, cursor: str, offset: int, *, expect: int | None = None) -> Self:
        """Moves a cursor forward to `offset`. With `expect` it must be at that offset."""
        return self._add(stream=stream, cursor=cursor, offset=offset, expect=expect)

    def held(self, lock: HasFence) -> Self:
        """Requires that the lock is still held."""
        return self._add(lock=lock.fence)

    def _add(self, **fields: object) -> Self:
        self._lines.append(encode_line(_given(fields)))
        return self


def _given(fields: Json) -> Json:
    return {name: value for name, value in fields.items() if value is not None}


def partition_name(topic: str, partition: int | None) -> str:
    return f"{topic}/{partition}" if partition else topic
