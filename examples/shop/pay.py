"""Prints the payment for the order on stdin. `graven work --to shop.payments` stores it exactly once."""
import json, os, sys

order = json.load(sys.stdin)
print(json.dumps({"order": order["order"], "cents": order["cents"] * (100 + int(os.environ["TAX"])) // 100}))
