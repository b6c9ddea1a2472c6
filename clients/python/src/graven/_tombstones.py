"""Notices that compaction has removed a tombstone before a read has reached it."""

import contextlib
import warnings

from ._results import Error, Json

MISSED = "compaction has removed an unread tombstone, so a deletion may be missing; read again from the start"


class TombstoneCheck:
    def __init__(self, query: Json, *, strict: bool) -> None:
        self._is_strict = strict
        self._query = query
        # Whether the caller may hold keys from before the read's position.
        self._has_keys = False
        self._version: int | None = None

    def leave_start_to_node(self) -> None:
        """Only the node can check a start that has an offset for each partition."""
        if self._is_strict:
            self._query["strict"] = "true"

    def on_record(self) -> None:
        self._has_keys = True

    def on_response(self, headers: dict[str, str]) -> None:
        """A node cuts a response that has missed a tombstone. The headers of the next one tell why."""
        self._query.pop("strict", None)
        earlier = self._version
        if earlier is None:
            self._has_keys = bool(self._query.get("after")) or self._query.get("from") not in (None, "start", 0, "0")

        self._version = int(headers.get("graven-tombstones-version", earlier or 0))
        end = headers.get("graven-tombstones-end")
        if end is None or not self._has_keys:
            return

        is_error = self._is_strict if earlier is None else self._version > earlier
        if is_error:
            raise Error("conflict", MISSED, details={"tombstones_end": int(end)})
        if earlier is None:
            # Even if warnings are errors, only `strict` makes the read fail.
            with contextlib.suppress(UserWarning):
                warnings.warn(f"graven: {MISSED}", stacklevel=1)
