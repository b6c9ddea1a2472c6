"""Moves money between two accounts, which open with 100 each: python3 bank.py alice bob 30"""

import sys

import graven

client = graven.Client(["http://localhost:5472", "http://localhost:5482", "http://localhost:5492"])
payer, payee, amount = f"bank/{sys.argv[1]}", f"bank/{sys.argv[2]}", int(sys.argv[3])
with client.lock("bank") as held:
    paying, paid = (int(entry.value) if (entry := client.get(key)) else 100 for key in (payer, payee))
    if not 0 < amount <= paying:
        sys.exit(f"{payer} has {paying}, and cannot pay {amount}")
    # Both balances change or neither, and only while this process still has the lock.
    client.transact(graven.Transaction().held(held).put(payer, str(paying - amount)).put(payee, str(paid + amount)))
print(payer, paying - amount, payee, paid + amount)
