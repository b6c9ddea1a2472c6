"""The results of requests, and their error."""

import base64
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, Self

Json = dict[str, Any]
Outcome = Literal["refused", "unknown"]


class Error(Exception):
    """A failed request. The `outcome` is "refused" if it did not and will not happen, "unknown" if it may have."""

    def __init__(self, code: str, message: str, outcome: Outcome = "refused", details: Json | None = None) -> None:
        # Passing all arguments lets the error be pickled.
        super().__init__(code, message, outcome, details)
        self.code, self.message, self.outcome, self.details = code, message, outcome, details or {}

    def __str__(self) -> str:
        return f"{self.message} ({self.code}, {self.outcome})"

    @property
    def is_temporary(self) -> bool:
        """Whether the same request may succeed later, or at another node."""
        return self.code in ("unavailable", "timeout", "damaged")


class Offsets(NamedTuple):
    """The offsets of the first and the last appended record."""

    first: int
    last: int


@dataclass(frozen=True)
class Ack:
    """The result of an append. `first` and `last` are None if it was scheduled, or went to several partitions."""

    first: int | None
    last: int | None
    partitions: dict[int, Offsets]
    scheduled: int

    @classmethod
    def _parse(cls, answer: Json) -> Self:
        partitions = {it["partition"]: Offsets(it["first"], it["last"]) for it in answer.get("partitions", ())}
        return cls(answer.get("first"), answer.get("last"), partitions, answer.get("scheduled", 0))


@dataclass(frozen=True)
class Committed:
    """The result of a transaction. With `repeated`, it was trimmed before a retry, and the other fields are empty."""

    streams: dict[str, Offsets]
    revision: int
    repeated: bool

    @classmethod
    def _parse(cls, answer: Json) -> Self:
        streams = {name: Offsets(it["first"], it["last"]) for name, it in answer.get("streams", {}).items()}
        return cls(streams, answer.get("revision", 0), answer.get("repeated", False))


@dataclass(frozen=True)
class Entry:
    """A key with its value. In a watch, a deleted key has `deleted` and an empty value."""

    key: str
    value: bytes
    revision: int
    deleted: bool = False

    @property
    def text(self) -> str:
        """The value, decoded as UTF-8."""
        return self.value.decode()

    @classmethod
    def _parse(cls, line: Json) -> Self:
        value = base64.b64decode(line["base64"]) if "base64" in line else line.get("value", "").encode()
        return cls(line["key"], value, line["revision"], line.get("deleted", False))


@dataclass(frozen=True)
class Listing:
    """The keys with a prefix. A watch after `revision` misses no later change."""

    entries: list[Entry]
    revision: int
