"""The trims that a read has been told of, which are no news after a reconnection.

One stream of a topic or a prefix may be trimmed far beyond the first records of the others. A read from the start has
not missed those records. But it resumes by a log offset, and the node then cannot tell them from records that were
trimmed meanwhile. So the client has them reported before its first record, and ignores the same reports later.
"""

from ._results import Json


class KnownTrims:
    def __init__(self) -> None:
        self._is_collecting = False
        # The last report of each such partition or stream.
        self._reports: dict[object, Json] = {}

    def request_earlier_in(self, query: Json) -> None:
        """Changes `query` so that the node reports earlier trims. A read from an offset or a time has missed them."""
        start = "start" if query["from"] is None else str(query["from"])
        if is_set(query) and query["after"] is None and start.startswith(("start", "-")):
            query.update({"from": 0 if start == "start" else start, "skip_trimmed": "true"})
            self._is_collecting = True

    def is_news(self, trimmed: Json) -> bool:
        member = _member(trimmed)
        last = self._reports.get(member)
        is_known = self._is_collecting or (last is not None and _is_same(last, trimmed))
        self._reports[member] = trimmed
        return not is_known

    def on_position(self) -> None:
        self._is_collecting = False

    def on_record(self, line: Json) -> None:
        self._is_collecting = False
        if self._reports:
            self._reports.pop(_member(line), None)


def is_set(query: Json) -> bool:
    """Whether `query` reads a whole topic or a prefix."""
    return "prefix" in query or ("topic" in query and query.get("partition") is None)


def _is_same(one: Json, other: Json) -> bool:
    """A later stream of the same name has another id. Nodes of 0.1.8 send none."""
    ids = {one.get("stream_id"), other.get("stream_id")} - {None}
    return bool(one["to"] == other["to"]) and len(ids) <= 1


def _member(fields: Json) -> object:
    return fields.get("partition", fields.get("stream"))
