"""Lets schemathesis look for responses that contradict `/v1/openapi.json`."""

import json
import re
import sys
import urllib.request
from pathlib import Path
from typing import Any

from nodes import Cluster
from samples import run

SCHEMATHESIS = "schemathesis==4.32.5"
CHECKS = ("not_a_server_error", "status_code", "content_type", "response_headers", "response_schema")
# Names that exist, so that requests get beyond 404.
NAMES = {"stream": ["s", "t"], "topic": ["t"], "name": ["s", "t", "w"], "cursor": ["w"], "partition": [0, 1]}

# Keeps requests from waiting or from dropping those names, and lets schemathesis write and check lines of JSON.
HOOKS = """
import json
import jsonschema_rs
import schemathesis

DOCUMENT = json.load(open("openapi.json"))

@schemathesis.hook
def before_call(context, case, options):
    query, path = case.query or {}, case.operation.path
    for name in ("wait", "watch"):
        query.pop(name, None)
    if path.startswith("/v1/keys"):
        (case.headers or {}).pop("Last-Event-ID", None)
    if "live" in query and path == "/v1/log":
        query["until"] = "end"
    else:
        query.pop("live", None)
    if path == "/v1/stream/{name}" and case.path_parameters.get("name") in ("s", "t"):
        (case.headers or {}).pop("Stream-Closed", None)
        if case.method == "DELETE":
            case.path_parameters["name"] = "other"
    if path == "/v1/cursors/{cursor}" and case.method == "PUT" and len(query) < 3:
        case.query, case.body = {"topic" if query else "stream": "t", "set": "true"}, "start"

@schemathesis.serializer("application/x-ndjson")
def line(context, value):
    return value if isinstance(value, bytes) else json.dumps(value).encode()

@schemathesis.check
def lines_conformance(context, response, case):
    if response.headers.get("content-type") == ["application/x-ndjson"] and case.operation.path != "/v1/stream/{name}":
        operation = DOCUMENT["paths"][case.operation.path][case.operation.method]
        schema = operation["responses"]["200"]["content"]["application/x-ndjson"]["x-line"]
        for text in response.content.split(b"\\n")[:-1]:
            try:
                jsonschema_rs.validate({**schema, "components": DOCUMENT["components"]}, json.loads(text))
            except ValueError as error:
                raise AssertionError(str(error)) from None
"""


def tighten(part: Any) -> None:
    """Changes the document so that a status or a field that it does not name is a failure."""
    for item in part.values() if isinstance(part, dict) else part if isinstance(part, list) else ():
        tighten(item)
    if not isinstance(part, dict):
        return
    if part.get("type") == "object" and "properties" in part:
        part.setdefault("additionalProperties", False)
    if part.get("in") in ("query", "path") and part["name"] in NAMES:
        part["schema"] = {"anyOf": [{"enum": NAMES[part["name"]]}, part["schema"]]}
    if "operationId" in part:
        part["responses"]["405"] = part["responses"].pop("default")
        if lines := part["responses"].get("200", {}).get("content", {}).get("application/x-ndjson"):
            lines["x-line"] = lines.pop("schema")


def fuzz(cluster: Cluster, home: Path) -> None:
    def call(method: str, path: str, body: bytes | None = None) -> Any:
        with urllib.request.urlopen(urllib.request.Request(cluster.urls[0] + path, body, method=method)) as response:
            return json.loads(response.readline())

    cluster.run("stream", "create", "t", "--partitions=2", "--keep=1d", "--ttl=1d")
    for target in ("stream=s", "topic=t", "stream=orders"):
        call("POST", f"/v1/log?{target}&format=json", b'{"text":"a","key":"k","headers":[["h",null]]}\n' * 50)
        call("POST", f"/v1/work/w?{target}")
    call("PUT", "/v1/keys/s", b"\xff")
    call("POST", "/v1/locks/s?ttl=1h")
    call("POST", "/v1/elections/s?ttl=1h&value=v")

    with urllib.request.urlopen(f"{cluster.urls[0]}/v1/openapi.json") as response:
        document = json.load(response)
    tighten(document)
    (home / "openapi.json").write_text(json.dumps(document))
    (home / "hooks.py").write_text(HOOKS)
    (home / "schemathesis.toml").write_text('hooks = "hooks.py"\n')
    run("sh", "-c", f"'{sys.executable}' -m venv v && v/bin/pip install -q {SCHEMATHESIS}", cwd=home)
    checks = ",".join([CHECKS[0], *(f"{name}_conformance" for name in (*CHECKS[1:], "lines"))])
    options = [f"--url={cluster.urls[0]}", f"--checks={checks}", "--phases=examples,coverage,fuzzing"]
    options += ["--max-examples=50", "--suppress-health-check=all", "--no-color"]
    printed = run(home / "v/bin/schemathesis", "run", "openapi.json", *options, cwd=home)
    print("schemathesis:", *re.findall(r"\d+ generated.*", printed))
