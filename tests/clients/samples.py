"""The examples and the tutorials, from the tree and from installed packages, and the client in a browser."""

import functools
import http.server
import queue
import re
import shutil
import sqlite3
import subprocess
import sys
import threading
import urllib.parse
from contextlib import closing
from pathlib import Path
from typing import Any

from nodes import HOST, PATIENCE_S, Cluster, wait_for

ROOT = Path(__file__).resolve().parents[2]
# Enough for downloads from a slow mirror.
INSTALL_S = 600


def run(*command: str | Path, cwd: Path, env: dict[str, str] | None = None, status: int = 0) -> str:
    done = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True, timeout=INSTALL_S, check=False)
    assert done.returncode == status, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


def examples(cluster: Cluster, home: Path, env: dict[str, str]) -> None:
    for name in ("jobs.py", "bank.py", "feed.py"):
        text = (ROOT / "examples" / name).read_text()
        assert len(text.splitlines()) <= 20, name
        (home / name).write_text(cluster.with_own_ports(text))
    python = functools.partial(run, sys.executable, cwd=home, env=env)

    assert python("bank.py", "alice", "bob", "30") == "bank/alice 70 bank/bob 130\n"
    python("bank.py", "alice", "bob", "71", status=1)
    assert [cluster.run("key", "get", f"bank/{name}") for name in ("alice", "bob")] == ["70\n", "130\n"]

    def copied() -> list[bytes]:
        with closing(sqlite3.connect(home / "orders.db", timeout=PATIENCE_S)) as db:
            has_table = db.execute("SELECT 1 FROM sqlite_master").fetchone()
            return [data for (data,) in db.execute("SELECT data FROM orders")] if has_table else []

    (home / "orders.txt").write_text("a\nb\n")
    cluster.run("append", "--stream=orders", str(home / "orders.txt"))
    with subprocess.Popen([sys.executable, "feed.py"], cwd=home, env=env) as feed:
        try:
            wait_for("the copy", lambda: copied() == [b"a", b"b"])
        finally:
            feed.kill()
    cluster.run("append", "--stream=orders", str(home / "orders.txt"))
    cluster.run("stream", "close", "orders")
    python("feed.py")
    assert copied() == [b"a", b"b"] * 2

    cluster.run("stream", "create", "jobs", "--partitions=16")
    # On a busy machine the reminder may be due before the other jobs are appended, or after the first run has ended.
    lines = python("jobs.py").splitlines()
    if len(lines) == 2:
        lines.append(f"alice: {cluster.run('read', '--topic=jobs', '--follow', '--count=3').splitlines()[-1]}")
    lines.remove("alice: send a reminder")
    assert lines == ["alice: create the account", "alice: send the invoice"]


def tutorial(cluster: Cluster, home: Path, client: str, interpreter: str | Path, env: dict[str, str] | None) -> None:
    """Runs the programs in the README of `client`, and compares what they print. Only one may run at a time."""
    readme = (ROOT / "clients" / client / "README.md").read_text()
    programs = re.findall(rf"```{client}\n(.*?)```\s+```text\n(.*?)```", readme, re.S)
    assert len(programs) == 2 and len(programs[0][0].splitlines()) <= 10

    file = home / ("tutorial.py" if client == "python" else "tutorial.mjs")
    for program, printed in programs:
        file.write_text(cluster.with_own_ports(program))
        assert run(interpreter, file, cwd=home, env=env) == printed


def tutorials(cluster: Cluster, home: Path, env: dict[str, str], js: Path) -> None:
    (home / "node_modules").mkdir()
    (home / "node_modules/graven").symlink_to(js)
    tutorial(cluster, home, "python", sys.executable, env)
    tutorial(cluster, home, "js", "node", env)


def declarations(js: Path) -> None:
    """The public types must not refer to internal ones, which the compiler strips from the declarations."""
    options = ["--ignoreConfig", "--noEmit", "--strict", "--module", "nodenext"]
    run(js / "node_modules/.bin/tsc", *options, "dist/index.d.ts", cwd=js)


def installs(cluster: Cluster, home: Path) -> None:
    """Installs each client by each command of its README, and Python's from packages too, and runs the tutorials."""
    checkout = home / "graven"
    shutil.copytree(ROOT / "clients", checkout / "clients", ignore=shutil.ignore_patterns("node_modules", "dist"))
    commit = "git init -q && git add . && git -c user.name=test -c user.email=test@localhost commit -qm clients"
    run("sh", "-c", commit, cwd=checkout)
    build = "pip install -q build && python -m build -o . graven/clients/python && pip install graven-*"
    for client, more in (("python", [f"{build}.whl", f"{build}.tar.gz"]), ("js", [])):
        readme = (ROOT / "clients" / client / "README.md").read_text()
        for number, command in enumerate([*readme.split("```sh\n")[1].split("```")[0].splitlines(), *more]):
            (project := home / f"{client}-{number}").mkdir()
            shutil.copytree(checkout, project / "graven")
            begin = f"'{sys.executable}' -m venv v && . v/bin/activate" if client == "python" else "npm init -y"
            run("sh", "-c", f"{begin} && {command}", cwd=project)
            if not (project / "node_modules/graven").is_symlink():
                shutil.rmtree(project / "graven")
            tutorial(cluster, project, client, project / "v/bin/python" if client == "python" else "node", None)


PAGE = """<script type="importmap">{"imports": {"graven": "/dist/index.js"}}</script>
<script type="module">
const lines = [], console = { log: (...words) => lines.push(words.join(" ") + "\\n") };
const report = () => fetch("/report?" + encodeURIComponent(lines.join("")));
onerror = (message) => (lines.push(message), report());
PROGRAM
for await (const record of fruit.read({ follow: true })) break;
report();
</script>"""


def browser(program: Path, home: Path, js: Path) -> None:
    """Runs the tutorial in a page of another origin, with the first node dead."""
    reports: queue.Queue[str] = queue.Queue()

    class Handler(http.server.SimpleHTTPRequestHandler):
        def log_message(self, *_: Any) -> None:
            if self.path.startswith("/report?"):
                reports.put(urllib.parse.unquote(self.path.removeprefix("/report?")))

    server = http.server.ThreadingHTTPServer((HOST, 0), functools.partial(Handler, directory=str(home)))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    origin = f"http://{HOST}:{server.server_port}"
    blocks = dict(re.findall(r"```(\w+)\n(.*?)```", (ROOT / "clients/js/README.md").read_text(), re.S))
    with closing(Cluster(program, home, 3, f'http.origins=["{origin}"]')) as cluster:
        cluster.kill("n1")
        (home / "dist").symlink_to(js / "dist")
        (home / "index.html").write_text(PAGE.replace("PROGRAM", cluster.with_own_ports(blocks["js"])))
        options = ["--headless", "--no-sandbox", "--disable-background-networking", f"--user-data-dir={home}/profile"]
        with subprocess.Popen(["chromium", *options, origin], stderr=subprocess.DEVNULL) as chromium:
            try:
                assert (printed := reports.get(timeout=2 * PATIENCE_S)) == blocks["text"], printed
            finally:
                chromium.terminate()
