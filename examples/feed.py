"""Copies the stream `orders` into SQLite. Each record arrives exactly once, however often this is killed."""

import sqlite3

import graven

client = graven.Client(["http://localhost:5472", "http://localhost:5482", "http://localhost:5492"])
db = sqlite3.connect("orders.db")
db.execute("CREATE TABLE IF NOT EXISTS orders (id TEXT PRIMARY KEY, key TEXT, data BLOB)")


def store(records: list[graven.Record]) -> None:
    with db:  # After a crash, a record can come again. Its id is then already in the table.
        db.executemany("INSERT OR IGNORE INTO orders VALUES (?, ?, ?)", [(r.id, r.key, r.data) for r in records])


client.stream("orders").consume("sqlite", store, batch=500)
