"""The long checks: applications in common frameworks, sustained load, and a crowd of short processes."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from nodes import HOST, PATIENCE_S, Cluster, wait_for
from samples import run

PACKAGES = ["httptools", "certifi", "gunicorn", "fastapi", "uvicorn", "celery"]
REQUESTS = 200
LOAD_S = 600
KILL_EVERY_S = 20
PROCESSES = 10_000

# Each application uses its client before the framework forks or starts its event loop.
PYTHON_APPLICATIONS = """
import asyncio, os, celery, fastapi, graven
urls = os.environ["URLS"].split()
client, async_client = graven.Client(urls), graven.AsyncClient(urls)
client.put("started", "")
asyncio.run(async_client.put("started", ""))

def wsgi(request, respond):
    ack = client.stream("gunicorn").append(request["PATH_INFO"][1:])
    respond("200 OK", [])
    return [str(ack.first).encode()]

asgi = fastapi.FastAPI()
@asgi.get("/{text}")
async def append(text: str):
    return (await async_client.stream("fastapi").append(text)).first

folders = {"data_folder_in": "broker", "data_folder_out": "broker"}
queue = celery.Celery(broker="filesystem://", broker_transport_options=folders, worker_prefetch_multiplier=0)
@queue.task
def store(text):
    client.stream("celery").append(text)
"""
EXPRESS = """
import express from "express";
const { Client } = await import(process.env.INDEX);
const stream = new Client(process.env.URLS.split(" ")).stream("express");
const append = async (request, response) => response.json((await stream.append(request.params.text)).first);
express().get("/:text", append).listen({ fd: Number(process.argv[2]) });
"""
# Each append reaches most partitions of the topic. With a key for each, the table would be full in two minutes.
PYTHON_LOAD = """
import itertools, os, time, graven
topic = graven.Client(os.environ["URLS"].split(), timeout=120).topic("load")
for number in itertools.takewhile(lambda _: not os.path.exists("stop"), itertools.count()):
    texts = [f"python {number} {key}" for key in range(100)]
    topic.append([graven.NewRecord(text, key=text) for text in texts])
    print(*texts, sep="\\n")
    time.sleep(0.1)
"""
JS_LOAD = """
import { existsSync } from "node:fs";
const { Client } = await import(process.env.INDEX);
const topic = new Client(process.env.URLS.split(" "), { timeout: 120_000 }).topic("load");
for (let number = 0; !existsSync("stop"); number++) {
  const texts = Array.from({ length: 100 }, (_, key) => `js ${number} ${key}`);
  await Promise.all(texts.map((text) => topic.append(text, { key: text })));
  console.log(texts.join("\\n"));
  await new Promise((resume) => setTimeout(resume, 100));
}
"""
# The other caller's session is idle throughout, and must still recognise a retry afterwards.
CROWD = """
import json, os, ssl, sys, urllib.request, graven
url, ca, crowd_token, other_token, count = sys.argv[1:]
def post(path, body):
    request = urllib.request.Request(url + path, body, {"authorization": f"Bearer {other_token.strip()}"})
    return json.load(urllib.request.urlopen(request, timeout=60, context=ssl.create_default_context(cafile=ca)))
session = post("/v1/append-sessions", b"")["session"]
append = lambda: post(f"/v1/log?stream=other&session={session}&sequence=1", b"once")
assert append()["first"] == 0

stream = graven.Client(url, ca=ca, token=crowd_token).stream("crowd")
stream.append("parent")
for number in range(int(count)):
    if os.fork() == 0:
        os._exit(stream.append("child").first != number + 1)
    assert os.wait()[1] == 0
assert append()["first"] == 0
assert stream.append("parent").first == int(count) + 1
"""


class Applications:
    def __init__(self, cluster: Cluster, home: Path, env: dict[str, str], js: Path) -> None:
        self.cluster = cluster
        self.home = home
        self.env = {**env, "URLS": " ".join(cluster.urls), "INDEX": (js / "dist/index.js").as_uri()}

    @contextlib.contextmanager
    def started(self, name: str, command: list[str], *fds: int) -> Iterator["subprocess.Popen[bytes]"]:
        with (self.home / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(
                command, cwd=self.home, env=self.env, stdout=log, stderr=log, pass_fds=fds, start_new_session=True
            )
        try:
            yield process
            process.terminate()
            process.wait(PATIENCE_S)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        assert "Traceback" not in (self.home / f"{name}.log").read_text(), name

    def stored(self, topic: str) -> list[str]:
        return self.cluster.run("read", "--topic", topic).splitlines()

    def serve(self, name: str, command: str) -> None:
        """Checks that each request to a web application gets the offset of its own record."""
        with socket.create_server((HOST, 0)) as listener:

            def append(number: int) -> int:
                url = f"http://{HOST}:{listener.getsockname()[1]}/{number}"
                with urllib.request.urlopen(url, timeout=PATIENCE_S) as response:
                    return int(response.read())

            fd = listener.fileno()
            with self.started(name, command.format(fd=fd).split(), fd), ThreadPoolExecutor(8) as pool:
                offsets = list(pool.map(append, range(REQUESTS)))
        assert dict(enumerate(self.stored(name))) == {offset: str(number) for number, offset in enumerate(offsets)}

    def frameworks(self) -> None:
        (self.home / "app.py").write_text(PYTHON_APPLICATIONS)
        (self.home / "asgi.py").write_text("import sys, app, uvicorn\nuvicorn.run(app.asgi, fd=int(sys.argv[1]))")
        (self.home / "app.mjs").write_text(EXPRESS)
        (self.home / "broker").mkdir()
        run(sys.executable, "-m", "venv", "v", cwd=self.home)
        run("v/bin/pip", "install", "-q", *PACKAGES, cwd=self.home)
        run("npm", "install", "--silent", "--no-audit", "--prefix=.", "express", cwd=self.home)

        self.serve("gunicorn", "v/bin/gunicorn --preload --workers=3 --threads=2 --bind=fd://{fd} app:wsgi")
        self.serve("fastapi", "v/bin/python asgi.py {fd}")
        self.serve("express", "node app.mjs {fd}")

        self.cluster.run("stream", "create", "celery")
        enqueue = f"import app\nfor number in range({REQUESTS}): app.store.delay(str(number))"
        run("v/bin/python", "-c", enqueue, cwd=self.home, env=self.env)
        with self.started("celery", ["v/bin/celery", "--app=app.queue", "worker", "--concurrency=3"]):
            wait_for("Celery's tasks", lambda: len(self.stored("celery")) >= REQUESTS)
        assert sorted(map(int, self.stored("celery"))) == list(range(REQUESTS))

    def load(self) -> None:
        """Kills leaders under two writers. Neither may fail, and each record is stored once."""
        self.cluster.run("stream", "create", "load", "--partitions=256")
        with (
            self.started("python", [sys.executable, "-c", PYTHON_LOAD]) as python,
            self.started("js", ["node", "--input-type=module", "-e", JS_LOAD]) as js,
        ):
            for _ in range(LOAD_S // KILL_EVERY_S):
                time.sleep(KILL_EVERY_S)
                if leader := self.cluster.json("status")["leader"]:
                    self.cluster.kill(leader)
                    time.sleep(1)
                    self.cluster.restart(leader)
            (self.home / "stop").touch()
            assert python.wait(PATIENCE_S) == js.wait(PATIENCE_S) == 0

        written = [line for name in ("python", "js") for line in (self.home / f"{name}.log").read_text().splitlines()]
        assert sorted(written) == sorted(self.stored("load"))
        print(f"load: {len(written)} records, each stored once")


def crowd(secured: Cluster, env: dict[str, str]) -> None:
    tokens = [secured.run("certs", "token", name, "--role=append").strip() for name in ("crowd", "other")]
    subprocess.run(
        [sys.executable, "-c", CROWD, *secured.secure_address(), *tokens, str(PROCESSES)], env=env, check=True
    )
