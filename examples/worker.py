"""A worker of the queue `billing` in the stream `orders`: python3 worker.py NODE ..."""
import http.client, itertools, json, sys, time, urllib.request, uuid
nodes, worker = sys.argv[1:] or ["http://localhost:5472"], uuid.uuid4()

def post(path, query, body=b""):
    while True:
        try:
            return urllib.request.urlopen(f"{nodes[0]}/v1/work/billing{path}?stream=orders&{query}", body, 30).read()
        except (OSError, http.client.HTTPException) as error:
            if (status := getattr(error, "code", 503)) == 409: return b""  # Another worker has the record by now.
            if status not in (429, 503): raise
            nodes.append(nodes.pop(0)); time.sleep(0.2)

for take in itertools.count(1):
    for task in map(json.loads, post("", f"wait=20s&worker={worker}&take={take}").splitlines()):
        print(task["text"], flush=True)  # Handle the record here.
        post("/ack", f"hold={task['hold']}", json.dumps([task["offset"]]).encode())
