"""Records, and their JSON in both directions."""

import base64
import json
from binascii import b2a_base64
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

# The field with a record's key, in the line of an append and in that of a transaction.
APPEND_KEY = b',"key_base64":"%b"'
TRANSACTION_KEY = b',"record_key":{"base64":"%b"}'

_to_json = json.JSONEncoder(separators=(",", ":")).encode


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


def encode(data: Data) -> bytes:
    """Encodes bytes, or text as UTF-8, in base64."""
    return b2a_base64(data.encode() if isinstance(data, str) else data, newline=False)


def encode_line(fields: Json) -> bytes:
    return _to_json(fields).encode()


def encode_records(
    records: Records, key: Data | None, headers: Headers | None, key_field: bytes, target: Json | None = None
) -> list[bytes]:
    """Converts records to lines of JSON, each of which also has the fields of `target`.

    The lines are built from templates, because base64 needs no escapes and a JSON encoder is several times slower.
    """
    if isinstance(records, bytes | str | bytearray | memoryview | NewRecord):
        records = [records]
    elif isinstance(records, Mapping):
        raise TypeError("a record must be bytes or str; encode the mapping first, for example with json.dumps")

    start = encode_line(target)[:-1] + b"," if target else b"{"
    shared_key = b"" if key is None else key_field % encode(key)
    shared_headers = _headers_field(headers) if headers else b""
    plain_start = start + b'"base64":"'
    plain_end = b'"%b%b}' % (shared_key, shared_headers)

    lines = []
    for record in records:
        if isinstance(record, NewRecord):
            data = b'"null":true' if record.data is None else b'"base64":"%b"' % encode(record.data)
            own_key = shared_key if record.key is None else key_field % encode(record.key)
            own_headers = shared_headers if record.headers is None else _headers_field(record.headers)
            lines.append(b"%b%b%b%b}" % (start, data, own_key, own_headers))
        elif record is None:
            raise TypeError("a record must be bytes or str; a tombstone is NewRecord(None, key=..)")
        else:
            lines.append(plain_start + encode(record) + plain_end)
    return lines


def _headers_field(headers: Headers) -> bytes:
    pairs = headers.items() if isinstance(headers, Mapping) else headers
    listed = b",".join([b"[%b,%b]" % (_header_part(name), _header_part(value)) for name, value in pairs])
    return listed and b',"headers":[%b]' % listed


def _header_part(part: Data | None) -> bytes:
    return b"null" if part is None else b'{"base64":"%b"}' % encode(part)


def _decode(value: str | Json) -> bytes:
    return value.encode() if isinstance(value, str) else base64.b64decode(value["base64"])


def _lossy(value: bytes | None) -> str | None:
    return None if value is None else value.decode(errors="replace")
