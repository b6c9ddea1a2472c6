"""Copies the stream `orders` into SQLite. Each record arrives exactly once, however often this is killed."""

import sqlite3

import graven

client = graven.Client(["http://localhost:5472", "http://localhost:5482", "http://localhost:5492"])
db = sqlite3.connect("orders.db")
db.execute("CREATE TABLE IF NOT EXISTS orders (position INTEGER PRIMARY KEY, id TEXT, key TEXT, data BLOB)")
(last,) = db.execute("SELECT id FROM orders ORDER BY position DESC LIMIT 1").fetchone() or (None,)
for record in client.stream("orders").read(after=last, follow=True):
    with db:
        db.execute("INSERT INTO orders VALUES (?, ?, ?, ?)", (record.offset, record.id, record.key, record.data))
