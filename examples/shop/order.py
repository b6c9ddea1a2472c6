"""Places an order: python3 order.py NUMBER CUSTOMER CENTS"""
import http.client, itertools, json, sys, time, urllib.request

NODES = ["http://localhost:5472", "http://localhost:5482", "http://localhost:5492"]


def append(stream, record, key):
    """Appends at any node that answers. A repetition with the same key within five minutes is not stored again."""
    headers = {"Content-Type": "application/json", "Idempotency-Key": key}
    for node in itertools.islice(itertools.cycle(NODES), 100):
        try:
            request = urllib.request.Request(f"{node}/v1/stream/{stream}", json.dumps(record).encode(), headers)
            return urllib.request.urlopen(request, timeout=30).close()
        except (OSError, http.client.HTTPException) as error:
            if getattr(error, "code", 503) not in (429, 503):
                raise
            time.sleep(0.2)
    raise TimeoutError("no node has answered")


if __name__ == "__main__":
    number, customer, cents = sys.argv[1:]
    append("shop.orders", {"order": int(number), "customer": customer, "cents": int(cents)}, f"order-{number}")
