"""Places an order: python3 order.py NUMBER CUSTOMER CENTS"""

import json
import sys

import graven

client = graven.Client(["http://localhost:5472", "http://localhost:5482", "http://localhost:5492"])
number, customer, cents = sys.argv[1:]
order = json.dumps({"order": int(number), "customer": customer, "cents": int(cents)})
try:
    # Both changes or neither, and only if no order has this number.
    once = graven.Transaction().put(f"shop.order/{number}", customer, if_revision=0)
    client.transact(once.append("shop.orders", order))
except graven.Error as error:
    if "revision" not in error.details:  # Otherwise an earlier click has placed it.
        raise
