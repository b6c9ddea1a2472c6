"""Tells the exception of a signal handler from a failure of the network.

A handler runs inside the socket call that it interrupts. If it raises an `OSError`, such as `TimeoutError`, only the
traceback shows the difference.
"""

import functools
import signal
import traceback


def is_from_handler(error: OSError) -> bool:
    handlers = {_code_of(signal.getsignal(number)) for number in signal.valid_signals()}
    return any(frame.f_code in handlers for frame, _ in traceback.walk_tb(error.__traceback__))


def _code_of(handler: object) -> object:
    while isinstance(handler, functools.partial):
        handler = handler.func
    if callable(handler) and not hasattr(handler, "__code__"):
        handler = type(handler).__call__
    return getattr(handler, "__code__", None)
