"""Charges the order on stdin: TAX=19 graven work shop.orders --cursor billing -- python3 pay.py"""
import json, os, sys

from order import append

order = json.load(sys.stdin)
cents = order["cents"] * (100 + int(os.environ["TAX"])) // 100
try:
    # A redelivery has the same key, and is not stored again. A correction has another amount.
    append("shop.payments", {"order": order["order"], "cents": cents}, f"{os.environ['GRAVEN_ID']}-{cents}")
except TimeoutError:
    sys.exit(75)  # An outage is not the order's fault, and counts no attempt.
