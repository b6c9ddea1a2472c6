"""Places an order: python3 order.py NUMBER CUSTOMER CENTS"""
import http.client, itertools, json, sys, time, urllib.request

NODES = ["http://localhost:5472", "http://localhost:5482", "http://localhost:5492"]

number, customer, cents = sys.argv[1:]
order = {"order": int(number), "customer": customer, "cents": int(cents)}
# Both lines or neither, and only if no order has this number.
lines = [
    {"key": f"shop.order/{number}", "value": customer, "if": 0},
    {"stream": "shop.orders", "text": json.dumps(order)},
]
for node in itertools.islice(itertools.cycle(NODES), 100):
    try:
        urllib.request.urlopen(f"{node}/v1/transactions", "\n".join(map(json.dumps, lines)).encode(), 30).close()
        break
    except (OSError, http.client.HTTPException) as error:
        status = getattr(error, "code", 503)
        if status == 409 and "revision" in json.load(error)["error"]["details"]:
            break  # An earlier attempt or click has placed it.
        if status not in (429, 503):
            raise
        time.sleep(0.2)
else:
    sys.exit("no node has answered")
