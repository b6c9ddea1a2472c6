"""Records, and their JSON in both directions."""

import base64
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from ._results import Json

Data = bytes | bytearray | memoryview | str
Headers = Mapping[str, Data | None] | Iterable[tuple[Data, Data | None]]


@dataclass(frozen=True)
class NewRecord:
    """A record to append, with its own key and headers. They replace those of the call. None is a tombstone."""

    data: Data | None
    key: Data | None = None
    headers: Headers | None = None


Records = Data | NewRecord | Iterable[Data | NewRecord]


class Record:
    """A stored record. `key` and `headers` are decoded as UTF-8; `raw_key` and `raw_headers` have the exact bytes."""

    def __init__(self, line: Json) -> None:
        self.offset: int = line["offset"]
        # Unlike the offset, the id differs for a record of a stream that was dropped or restored.
        self.id: str = line["id"]
        # The time of the append, in milliseconds since 1970.
        self.timestamp: int = line["timestamp"]
        self.data = _decode(line.get("text", line))
        self.is_null: bool = line.get("null", False)
        key = {"base64": line["key_base64"]} if "key_base64" in line else line.get("key")
        self.raw_key = None if key is None else _decode(key)
        self.raw_headers = [
            (_decode(name), None if value is None else _decode(value)) for name, value in line.get("headers", ())
        ]
        self.partition: int | None = line.get("partition")
        self.stream: str | None = line.get("stream")
        self.log_offset: int | None = line.get("log_offset")

    @property
    def position(self) -> str:
        """The value of `after` that resumes this record's read. In a whole topic or a prefix it differs from `id`."""
        return self.id if self.log_offset is None else f"{self.log_offset}-{self.timestamp}"

    @property
    def text(self) -> str:
        """The payload, decoded as UTF-8."""
        return self.data.decode()

    @property
    def key(self) -> str | None:
        return _lossy(self.raw_key)

    @property
    def headers(self) -> list[tuple[str, str | None]]:
        return [(name.decode(errors="replace"), _lossy(value)) for name, value in self.raw_headers]

    def __repr__(self) -> str:
        return f"{type(self).__name__}(offset={self.offset}, key={self.key!r}, data={self.data!r})"


def encode(data: Data) -> str:
    """Encodes bytes, or text as UTF-8, in base64."""
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()


def encode_records(records: Records, key: Data | None, headers: Headers | None) -> list[Json]:
    """Converts records to the lines of `POST /v1/log?format=json`."""
    if isinstance(records, bytes | str) and key is None and not headers:
        return [{"base64": encode(records)}]
    if isinstance(records, Mapping):
        raise TypeError("a record must be bytes or str; encode the mapping first, for example with json.dumps")
    lines, shared_headers = [], _encode_headers(headers or ())
    for item in [records] if isinstance(records, Data | NewRecord) else records:
        record = item if isinstance(item, NewRecord) else NewRecord(item)
        if item is None:
            raise TypeError("a record must be bytes or str; a tombstone is NewRecord(None, key=..)")
        line: Json = {"null": True} if record.data is None else {"base64": encode(record.data)}
        if (own_key := key if record.key is None else record.key) is not None:
            line["key_base64"] = encode(own_key)
        if own_headers := shared_headers if record.headers is None else _encode_headers(record.headers):
            line["headers"] = own_headers
        lines.append(line)
    return lines


def _encode_headers(headers: Headers) -> list[list[Json | None]]:
    pairs = headers.items() if isinstance(headers, Mapping) else headers
    return [[None if part is None else {"base64": encode(part)} for part in (name, value)] for name, value in pairs]


def _decode(value: str | Json) -> bytes:
    return value.encode() if isinstance(value, str) else base64.b64decode(value["base64"])


def _lossy(value: bytes | None) -> str | None:
    return None if value is None else value.decode(errors="replace")
