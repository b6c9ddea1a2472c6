"""Tells the exception of a signal handler from a failure of the network.

A handler runs inside the socket call that it interrupts. If it raises an `OSError`, such as `TimeoutError`, httpx
reports a failed request. Only the traceback shows the difference.
"""

import functools
import signal
import traceback

import httpx


def handler_exception(error: Exception) -> OSError | None:
    """The `OSError` of a signal handler, if `error` is or wraps one."""
    original: object = error
    if isinstance(error, httpx.TransportError) and error.__cause__ and error.__cause__.args:
        # The cause is an exception of httpcore, which has the original as its argument.
        original = error.__cause__.args[0]
    if not isinstance(original, OSError):
        return None

    handlers = {_code_of(signal.getsignal(number)) for number in signal.valid_signals()}
    frames = traceback.walk_tb(original.__traceback__)
    return original if any(frame.f_code in handlers for frame, _ in frames) else None


def _code_of(handler: object) -> object:
    while isinstance(handler, functools.partial):
        handler = handler.func
    if callable(handler) and not hasattr(handler, "__code__"):
        handler = type(handler).__call__
    return getattr(handler, "__code__", None)
