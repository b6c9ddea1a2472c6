"""The trims that precede a read of a topic or a prefix.

One stream may be trimmed far beyond the first records of the others. A read from the start has not missed those
records. But it resumes by a log offset, and the node then cannot tell them from records that were trimmed meanwhile.
So the client has them reported before its first record, and ignores the same reports later.
"""

from ._results import Error, Json


class EarlierTrims:
    def __init__(self) -> None:
        self._original: Json = {}
        self._is_collecting = False
        # The first offset of each such partition or stream.
        self._firsts: dict[object, int] = {}

    def request_in(self, query: Json) -> None:
        """Changes `query` so that the node reports them. A read from an offset has missed them, and stays as it is."""
        is_set = "prefix" in query or ("topic" in query and query.get("partition") is None)
        start = "start" if query["from"] is None else str(query["from"])
        if is_set and query["after"] is None and start.startswith(("start", "-", "@")):
            self._original = {name: query.get(name) for name in ("from", "skip_trimmed")}
            query.update({"from": 0 if start == "start" else start, "skip_trimmed": "true"})
            self._is_collecting = True

    def withdraw_from(self, query: Json, error: Error) -> bool:
        """Restores `query` if `error` may be from a node before 0.1.5, which refuses `skip_trimmed`."""
        if not self._is_collecting or error.code != "usage":
            return False
        query.update(self._original)
        self._is_collecting = False
        return True

    def absorbs(self, trimmed: Json) -> bool:
        if self._is_collecting:
            self._firsts[_member(trimmed)] = trimmed["to"]
        return bool(self._firsts.get(_member(trimmed)) == trimmed["to"])

    def on_position(self) -> None:
        self._is_collecting = False

    def on_record(self, line: Json) -> None:
        self._is_collecting = False
        if self._firsts:
            self._firsts.pop(_member(line), None)


def _member(fields: Json) -> object:
    return fields.get("partition", fields.get("stream"))
