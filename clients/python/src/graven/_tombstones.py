"""Notices that compaction has removed a tombstone before a read has reached it.

A node cannot tell a reconnection from a read that resumes, and would refuse both for tombstones that were removed long
ago. So requests have `strict=false`, and the client judges by the headers of each response.
"""

from ._results import Error, Json

MISSED = "compaction has removed an unread tombstone, so a deletion may be missing; read again from the start"


class TombstoneCheck:
    def __init__(self, query: Json, *, strict: bool) -> None:
        self._is_strict = strict
        self._may_skip = "skip_trimmed" in query and not strict
        self._query = query
        # Whether the caller may hold keys from before the read's position.
        self._has_keys = False
        self._version: int | None = None
        self._skipped: Error | None = None
        if "watch" not in query:
            query["strict"] = "false"

    def leave_start_to_node(self) -> None:
        """Only the node can check a start that has an offset for each partition."""
        self._query["strict"] = "true"

    def skips(self, error: Error) -> bool:
        """Whether the read goes on although the node has refused its start with `error`."""
        if not (self._may_skip and self._query.get("strict") == "true" and "tombstones_end" in error.details):
            return False

        self._query["strict"] = "false"
        self._skipped = error
        return True

    def on_record(self) -> None:
        self._has_keys = True

    def on_response(self, headers: dict[str, str]) -> Error | None:
        """Raises if the read has missed a tombstone, or returns that error if the read skips it."""
        earlier = self._version
        self._version = int(headers.get("graven-tombstones-version", earlier or 0))
        if earlier is None and self._on_start():
            return self._skipped

        end = headers.get("graven-tombstones-end")
        if end is None or not self._has_keys or (earlier is not None and self._version <= earlier):
            return None

        missed = Error("conflict", MISSED, details={"tombstones_end": int(end)})
        if not self._may_skip:
            raise missed
        return missed

    def _on_start(self) -> bool:
        """Handles the first response. Returns whether the node has checked the start."""
        query = self._query
        if "offsets" in query:
            query["strict"] = "false"
            self._has_keys = any(map(int, query["offsets"].split(",")))
            return True

        start = str(query.get("from") or "start")
        resumes = start.isdigit() or self._is_strict
        self._has_keys = bool(query.get("after")) or (resumes and start not in ("start", "0"))
        return False
