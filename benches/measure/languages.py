"""The clients for Python and JavaScript, beside those of a NATS that syncs each append.

One process uses the client for asyncio or Node.js, and connects to the leader without TLS. A caller
appends one record at a time. Reading covers the records of that run.
"""

import json
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import product
from pathlib import Path

from bench import Bench, Command, free_ports, in_turn, output, started
from figures import Figures, Row
from peers import HERE, Peers

ROOT = HERE.parents[1]
PYTHON_PACKAGES = ["httptools==0.9.0", "certifi", "nats-py==2.17.0"]
JS_PACKAGE = "nats@2.29.3"
LOADS = {"256": "256 callers", "1": "one caller", "read": "reading"}
ROWS = [
    Row(f"{language}, {what}", "records/s", f"graven {language} {load}", f"peer {language} {load}")
    for language in ("Python", "JavaScript")
    for load, what in LOADS.items()
]
NATS_CONFIG = """server_name: n{node}
listen: 127.0.0.1:{port}
jetstream {{ store_dir: n{node}, sync_interval: always }}
cluster {{ name: c, listen: 127.0.0.1:{route}, routes: [{routes}] }}
"""


def libraries(peers: Peers) -> Path:
    return peers.install(
        "languages",
        [sys.executable, "-m", "venv", "."],
        ["bin/pip", "install", "-q", *PYTHON_PACKAGES],
        ["npm", "install", "--silent", "--no-audit", "--prefix=.", JS_PACKAGE],
    )


@contextmanager
def nats_cluster(bench: Bench, peers: Peers) -> Iterator[str]:
    """Yields the addresses of the servers n0, n1 and n2."""
    bench.settle()
    port = free_ports(6)
    routes = ", ".join(f"nats://127.0.0.1:{port + 3 + node}" for node in range(3))

    with bench.directory() as home, ExitStack() as running:
        log = running.enter_context((home / "log").open("w"))
        for node in range(3):
            config = home / f"{node}.conf"
            config.write_text(NATS_CONFIG.format(node=node, port=port + node, route=port + 3 + node, routes=routes))
            running.enter_context(started([peers.nats_server(), "-c", config], home, log=log))
        yield ",".join(f"nats://127.0.0.1:{port + node}" for node in range(3))


@contextmanager
def graven_cluster(bench: Bench, _: Peers) -> Iterator[str]:
    with bench.cluster() as cluster:
        yield f"http://127.0.0.1:{cluster.http_port}"


def measure(bench: Bench, peers: Peers, figures: Figures) -> None:
    programs: dict[str, Command] = {}
    with figures.attempt(*(row.figure for row in ROWS), *(str(row.reference) for row in ROWS)):
        home = libraries(peers)
        output([ROOT / "tests/clients/build-js", home / "graven"])
        python: Command = ["env", f"PYTHONPATH={ROOT}/clients/python/src", home / "bin/python", "-B"]
        programs["Python"] = [*python, HERE / "language_load.py"]
        programs["JavaScript"] = ["node", shutil.copy(HERE / "language_load.mjs", home)]

    for number, (language, program) in product(range(bench.rounds), programs.items()):
        for system, cluster in in_turn(number, [("graven", graven_cluster), ("peer", nats_cluster)]):
            with figures.attempt(*(f"{system} {language} {load}" for load in LOADS)), cluster(bench, peers) as address:
                for load, rate in json.loads(output([*program, address, str(bench.size(3))])).items():
                    figures.add(f"{system} {language} {load}", rate)
