"""Detects that the process is a fork of the one that made an object."""

import os

_depth = 0


def process_id() -> int:
    """A number that differs from those of all ancestors, even if the system has reused one's pid.

    The pid covers servers that fork without running Python's hooks.
    """
    return _depth << 32 | os.getpid()


def _on_fork() -> None:
    global _depth
    _depth += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_on_fork)
