"""Charges the order on stdin: TAX=19 graven work shop.orders --cursor billing -- python3 pay.py"""
import json, os, sys

from order import append

order = json.load(sys.stdin)
cents = order["cents"] * (100 + int(os.environ["TAX"])) // 100
try:
    # A redelivery has the same key, a correction another amount. A redelivery after five minutes is
    # stored again, which is harmless: readers take the last record of each order.
    append("shop.payments", {"order": order["order"], "cents": cents}, f"{os.environ['GRAVEN_ID']}-{cents}")
except TimeoutError:
    sys.exit(75)  # An outage is not the order's fault, and counts no attempt.
