"""A client for graven, the replicated log: streams, topics, work queues, transactions, keys and locks.

`Client` blocks, `AsyncClient` is for asyncio. Both fail over between nodes, and store a retried write once.
"""

from ._asyncio import AsyncClient, AsyncHeld, AsyncReading, AsyncStream, AsyncTask
from ._blocking import Client, Held, Reading, Stream, Task
from ._records import NewRecord, Record
from ._results import Ack, Committed, Entry, Error, Listing, Offsets
from ._transactions import Transaction

__all__ = [
    "Ack",
    "AsyncClient",
    "AsyncHeld",
    "AsyncReading",
    "AsyncStream",
    "AsyncTask",
    "Client",
    "Committed",
    "Entry",
    "Error",
    "Held",
    "Listing",
    "NewRecord",
    "Offsets",
    "Reading",
    "Record",
    "Stream",
    "Task",
    "Transaction",
]
