"""No number from outside reaches a panic: the extreme values of each parameter, one at a time.

The parameters come from the OpenAPI document, Kafka's schemas and the help of the commands. The
tables here only make the rest of a request valid, so that the number gets as far as it can. Any
answer is fine. So is none, because many of the numbers ask for a long wait.
"""

import contextlib
import itertools
import json
import os
import re
import struct
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlencode

from plain import await_coordinator, kafka, must

from nodes import HTTP, Cluster, port, shell
from ports import wire

# Sends one request, and describes its failure, if any.
Case = Callable[[], str | None]

WAIT_S = 1
LARGEST = 2**64 - 1
EDGES = (0, 2**32 - 1, 2**63 - 1, LARGEST)
NUMBERS = [str(number) for number in (*EDGES, -1, 2**31 - 1, 2**53 - 1, 2**63, LARGEST - 1, LARGEST + 1)]
DURATIONS = ["0ms", f"{2**32 - 1}s", f"{2**63 - 1}ms", f"{LARGEST}ms"]
TIMES = ["0000-01-01T00:00:00+23:59", "9999-12-31T23:59:59.9999-23:59", f"-{LARGEST}ms"]
POSITIONS = ["-0", f"-{LARGEST}", *(f"@{time}" for time in TIMES)]
IDS = [f"{LARGEST}-{LARGEST}", f"0-{LARGEST}", "0-0"]
SIZES = [f"{2**34 - 1}G"]
OFFSETS = [f"{LARGEST}@1", f"0@{LARGEST}@{LARGEST}", f"{'9' * 16}_{'0' * 16}", f'"{LARGEST}"']
TEXTS = [*map(str, EDGES), str(LARGEST - 1), *DURATIONS, *TIMES, *POSITIONS, *IDS, *SIZES, *OFFSETS]

serial = itertools.count()


def fresh(text: str) -> str:
    """Replaces NEW with a name that no other request uses."""
    return text.replace("NEW", f"new{next(serial)}")


# ---- HTTP and Durable Streams

NOT_NUMERIC = {"name", "stream", "topic", "prefix", "key", "worker", "error", "value", "Idempotency-Key"}
QUEUES = ["stream=s", "topic=t", "topic=t&partition=1"]
SOURCES = ["", "stream=s", "topic=t"]
# The other parameters and headers, by the first pattern that matches the operation.
CONTEXTS = {
    "GET /v1/log": [*SOURCES, "prefix=s"],
    "POST /v1/log": [*SOURCES, "stream=NEW", "stream=s&session=SESSION&sequence=1"],
    "POST /v1/transactions": ["session=SESSION&sequence=1"],
    "POST /v1/work/.*/": ["stream=s&hold=HOLD"],
    "POST /v1/work/": [f"{queue}&cursor=NEW&worker=w" for queue in QUEUES[:2]],
    "POST /v1/cursors/": [f"{queue}&cursor=NEW" for queue in QUEUES],
    ".* /v1/cursors": QUEUES,
    "PUT /v1/stream/": ["name=NEW", f"name=NEW&Stream-Forked-From=/v1/stream/s&Stream-Fork-Offset={0:016}_{0:016}"],
    "POST /v1/stream/": ["", "Producer-Id=NEW&Producer-Epoch=0&Producer-Seq=0"],
    "GET /v1/stream/": ["offset=-1", "offset=-1&live=long-poll"],
    "POST /v1/(locks|elections)": ["name=NEW"],
    "": [""],
}
BODIES = {
    "POST /v1/transactions": [
        '{"stream":"s","text":"x","expect":#}',
        '{"stream":"s","text":"x","in":"#ms"}',
        '{"stream":"s","cursor":"c","offset":#}',
        '{"stream":"s","cursor":"c","offset":1,"expect":#}',
        '{"stream":"s","cursor":"q","hold":#,"ack":[0]}',
        '{"stream":"s","cursor":"q","hold":HOLD,"ack":[#]}',
        '{"key":"k","value":"v","if":#}',
        '{"lock":#}',
    ],
    "POST /v1/keys": ['{"key":"k","value":"v","if":#}'],
    "POST /v1/log?stream=s&format=json": [
        '{"text":"x","kafka":{"timestamp":#}}',
        '{"text":"x","kafka":{"timestamp":-#}}',
    ],
    **{f"PUT /v1/cursors/c?{queue}{mode}": ["#", "-#"] for queue in QUEUES for mode in ("", "&set=true")},
    **{f"POST /v1/work/q/{verb}?stream=s&hold=HOLD": ["[#]"] for verb in ("extend", "ack", "fail", "release")},
}


def send_http(line: str, body: str, headers: dict[str, str]) -> str | None:
    method, path = line.split()
    with contextlib.closing(HTTPConnection("127.0.0.1", port("n1", HTTP), timeout=WAIT_S)) as connection:
        try:
            connection.request(method, path, body, {"Content-Type": "text/plain"} | headers)
            response = connection.getresponse()
            if response.getheader("Content-Type") != "text/event-stream":
                response.read()
        except TimeoutError:
            return None
        except (OSError, HTTPException) as error:
            return f"{line} {headers} {body}: {error!r}"
    return f"{line} {headers} {body}: status 500" if response.status == 500 else None


def http_case(operation: str, given: dict[str, str]) -> Case:
    line = operation.format_map({"name": "s", "cursor": "q" if "/work/" in operation else "c"} | given)
    headers = {name: value for name, value in given.items() if name[0].isupper()}
    query = {name: value for name, value in given.items() if name[0].islower() and f"{{{name}}}" not in operation}

    body = "1" if re.match("POST /v1/(log|stream/)|PUT /v1/(cursors|keys)", operation) else ""
    if "transactions" in operation:
        body = '{"stream":"s","text":"x"}'
    return partial(send_http, f"{line}?{urlencode(query)}", body, headers)


def http_parameters() -> Iterator[tuple[str, str, list[str]]]:
    """Each operation with the name and the values of each parameter that may hold a number."""
    document = json.loads(must("n1", "GET /v1/openapi.json"))

    def resolve(item: Any) -> Any:
        if "$ref" not in item:
            return item
        *_, kind, name = item["$ref"].split("/")
        return document["components"][kind][name]

    for path, item in document["paths"].items():
        for method in sorted(item.keys() - {"parameters", "description"}):
            for parameter in map(resolve, item.get("parameters", []) + item[method].get("parameters", [])):
                schema = resolve(parameter["schema"])
                is_name = parameter["in"] == "path" or parameter["name"] in NOT_NUMERIC
                if schema.get("type") == "integer":
                    yield f"{method.upper()} {path}", parameter["name"], NUMBERS
                elif not is_name and schema.get("type") != "boolean" and "enum" not in schema:
                    yield f"{method.upper()} {path}", parameter["name"], TEXTS


def http_cases() -> Iterator[Case]:
    session = json.loads(must("n1", "POST /v1/append-sessions"))["session"]
    hold = re.findall(r'"hold": ?(\d+)', must("n1", "POST /v1/work/q?stream=s&lease=10m").decode())[0]

    def fill(text: str) -> str:
        return fresh(text).replace("SESSION", str(session)).replace("HOLD", hold)

    for line, bodies in BODIES.items():
        for body, number in itertools.product(bodies, NUMBERS):
            yield partial(send_http, fill(line), fill(body).replace("#", number), {})
    for number in NUMBERS:
        yield partial(send_http, "POST /v1/log", "", {"Content-Length": number})

    for operation, name, values in http_parameters():
        contexts = next(contexts for pattern, contexts in CONTEXTS.items() if re.match(pattern, operation))
        if name.lower().replace("-", "") == "lasteventid":
            live = "watch=true" if "/keys" in operation else "live=sse"
            contexts = [f"{context}&{live}" for context in contexts]
        for context, value in itertools.product(contexts, values):
            yield http_case(operation, dict(parse_qsl(fill(context))) | {name: value})


# ---- Kafka


def integer_edges(kind: str) -> tuple[int, ...]:
    half = 1 << 8 * struct.calcsize(kind) - 1
    return -half, -1, 0, half - 1


def usual(kind: Any, given: dict[str, Any], default: Any = 0) -> Any:
    """A valid value of a type of `wire`, with one item in each array."""
    if isinstance(kind, tuple):
        return {name: given.get(name, usual(field, given, value)) for name, field, value in kind}
    if isinstance(kind, list):
        return [usual(kind[0], given, "none" if kind[0] == "s" else 0)]
    return default


def variants(kind: Any, value: Any) -> Iterator[Any]:
    """Copies of `value`, each with one extreme integer."""
    if isinstance(kind, tuple):
        for name, field, _ in kind:
            yield from (value | {name: variant} for variant in variants(field, value[name]))
    elif isinstance(kind, list):
        yield from ([variant] for item in value for variant in variants(kind[0], item))
    elif kind in "bhiq":
        yield from integer_edges(kind)


def send_kafka(api: str, version: int | None, fields: dict[str, Any]) -> None:
    """The node may close the connection of a malformed request, so only its log shows a panic."""
    with contextlib.suppress(OSError):
        connection = kafka("n1")
        connection.socket.settimeout(WAIT_S)
        if api == "CreateTopics":
            fields = fields | {"topics": [topic | {"name": fresh("NEW")} for topic in fields["topics"]]}
        if api == "JoinGroup":
            fields = fields | {"group": fresh("NEW")}
        connection.call(api, version, **fields)


def batches() -> Iterator[bytes]:
    for producer in ((-1, -1, -1), (7, 0, 0)):
        batch = wire.batch([wire.Record(b"a", time=1), wire.Record(b"b", time=2)], *producer)
        at = 0
        # The fields of a batch's header. Its checksum is at byte 17, and covers all that follows.
        for kind in "qiibihiqqqhii":
            for number in integer_edges(kind):
                changed = bytearray(batch)
                struct.pack_into(f">{kind}", changed, at, number)
                changed[17:21] = wire.crc32c(changed[21:])
                yield bytes(changed)
            at += struct.calcsize(kind)
    for time in integer_edges("q"):
        yield wire.batch([wire.Record(b"a", time=0), wire.Record(b"b", time=time)])


def use_setting(name: str, value: str) -> None:
    topic = fresh("NEW")
    with contextlib.suppress(OSError):
        connection = kafka("n1")
        connection.call("CreateTopics", topics=[{"name": topic, "configs": [{"name": name, "value": value}]}])
        connection.call("Produce", topics=wire.one(topic, records=wire.batch([wire.Record(b"a", b"key")])))
        connection.call("DescribeConfigs", resources=[{"name": topic, "keys": None}])


def kafka_cases() -> Iterator[Case]:
    connection = kafka("n1")
    for batch in batches():
        yield partial(send_kafka, "Produce", None, {"topics": wire.one("k", records=batch)})

    for api, schema in wire.APIS.items():
        given: dict[str, Any] = {"name": "k", "group": "g", "key": "g", "data": b"", "configs": [], "assignments": []}
        given["records"] = wire.batch([wire.Record(b"a")])
        if api == "DeleteTopics":
            given["name"] = "none"
        if "Txn" in api or api == "InitProducerId":
            opened = connection.call("InitProducerId", transaction=api)
            given |= {"transaction": api, "producer": opened["producer"], "epoch": opened["epoch"]}
            connection.call("AddOffsetsToTxn", **given)

        for version in sorted({schema.first, schema.usual}):
            kind = wire.parse(iter(schema.request.split()), version)
            yield from (partial(send_kafka, api, version, fields) for fields in variants(kind, usual(kind, given)))

    [topic] = connection.call("DescribeConfigs", resources=[{"name": "k", "keys": None}])["resources"]
    for setting in topic["configs"]:
        if re.fullmatch(r"[-\d.]+", setting["value"] or ""):
            yield from (partial(use_setting, setting["name"], str(number)) for number in integer_edges("q"))


# ---- The command line

COUNTS = ["0", str(2**32 - 1), str(LARGEST)]
# The values for each placeholder of the help. An unknown placeholder gets `COUNTS`.
VALUES = {
    "TIME|AGE": DURATIONS,
    "@TIME": POSITIONS[2:],
    "WHERE": ["0", str(LARGEST), *POSITIONS],
    "ID": IDS,
    "PORT": ["0", "65535"],
    "FENCE": ["0", str(2**63 - 1), str(LARGEST)],
    ".*(NAME|HOST|KEY|ROOT).*|D|DIR|FILE|FORMAT|TEXT|TYPE|STREAM|POINTER|PREFIX|ROLE|CLIENTS|METHOD": [],
    ".*": COUNTS,
}
TARGETS = ["", "--stream s", "--topic t"]
# The other arguments, by the first pattern that matches the command.
ARGUMENTS = {
    "append|read": TARGETS,
    "dev": ["--dir NEW"],
    "stream create": ["NEW"],
    "stream .*": ["k"],
    "cursor list": ["--topic t"],
    "cursor get": [f"NEW {target}" for target in TARGETS[:2]],
    "cursor (advance|set|skip)": ["c 0 --topic t"],
    "cursor .*": ["c --topic t"],
    "work": ["--topic closed --cursor NEW -- true"],
    "key put|elect": ["NEW value -- true"],
    "key delete|snapshot put": ["NEW"],
    "lock": ["NEW -- true"],
    "restore": ["backup --dir NEW --node n1=127.0.0.1:1"],
    "bench (failover|catch-up)": [""],
    "bench fsync": ["--seconds=0.01 --dir=small"],
    "bench (append|http|read)": ["--live --seconds=1"],
    "bench (lock|stream)": ["--live --seconds=0.01"],
    "bench floor": ["--seconds=1"],
    "bench .*": ["--seconds=0.01"],
    ".*": [""],
}
# Positional arguments, values of other forms, and the global option.
LINES = {
    **{f"cursor {verb} q # {target}": COUNTS for verb in ("skip", "retry", "advance") for target in TARGETS[:2]},
    **{f"cursor set c # {target}": VALUES["WHERE"] for target in TARGETS},
    **{f"--timeout=# {line}": DURATIONS for line in ("append", "read", "status", "doctor", "lock NEW -- true")},
    "read --from 1 --count #": COUNTS,
    "key put k v --if #": COUNTS,
    "stream create NEW --expires=#": TIMES,
    "audit --since=#": POSITIONS[2:],
    "init --dir NEW --node n1=127.0.0.1:#": VALUES["PORT"],
    "fence set #": VALUES["FENCE"],
}


def matching(table: dict[str, list[str]], text: str) -> list[str]:
    return next(values for pattern, values in table.items() if re.fullmatch(pattern, text))


def command_lines(cluster: Cluster, command: str = "") -> Iterator[str]:
    text = cluster.must(f"{command} --help").decode().split("Global options:")[0]
    if subcommands := re.findall(r"^  (?!help )([a-z-]+)  ", text.split("Options:")[0], re.MULTILINE):
        for subcommand in subcommands:
            yield from command_lines(cluster, f"{command} {subcommand}".strip())
        return

    for option, placeholder in re.findall(r"^ {2,6}(?:-\w, )?(--[a-z-]+) <(.*?)>", text, re.MULTILINE):
        for rest, value in itertools.product(matching(ARGUMENTS, command), matching(VALUES, placeholder)):
            yield f"{command} {option}={value} {re.sub(f'{option}=[^ ]*', '', rest)}"


def run_command(cluster: Cluster, line: str) -> str | None:
    command = [str(cluster.program), *fresh(line).split()]
    environment = os.environ | {"GRAVEN_CLIENT": "cluster/client.toml", "TMPDIR": os.getcwd(), "RUST_BACKTRACE": "0"}
    log = Path(fresh("stderr-NEW"))
    with log.open("wb") as errors:
        process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=errors, env=environment, process_group=0
        )

    has_crashed = False
    try:
        process.communicate(b"record\n", 2 * WAIT_S)
        has_crashed = process.returncode < 0
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, 9)
        process.wait()
    said = log.read_text()
    return f"graven {line}: {said[:300]}" if has_crashed or "panicked" in said else None


def command_cases(cluster: Cluster) -> Iterator[Case]:
    lines = [line.replace("#", value) for line, values in LINES.items() for value in values]
    # The benchmarks come last, because they fill the log.
    for line in sorted([*command_lines(cluster), *lines], key=lambda line: line.startswith("bench")):
        is_heavy = re.match("bench (?!fsync)", line)
        if not is_heavy or os.environ.get("GRAVEN_LONG") == "1":
            yield partial(run_command, cluster, line)


def report_cases(cluster: Cluster) -> Iterator[Case]:
    """Requests that compute with the numbers that the node has stored."""
    for path in ("metrics", "v1/streams?details=true", "v1/topics", "v1/groups", "v1/groups/g", "v1/cursors"):
        yield partial(send_http, f"GET /{path}", "", {})
    for line in ("stream list", "stream info k", "cursor list", "space", "audit", "doctor", "archive now"):
        yield partial(run_command, cluster, line)


def extreme_numbers(cluster: Cluster) -> None:
    cluster.launch("http.plain=true", nodes=1)
    await_coordinator("n1")
    for name in ("s", "k", "closed"):
        must("n1", f"PUT /v1/stream/{name}", "record")
    cluster.must("stream close closed")
    cluster.must("stream create t --partitions 2")
    cluster.must("append --topic t --partition 1", b"a\nb\n")
    cluster.must("backup backup")
    # `bench fsync` takes as much of its disk as it may.
    shell("mkdir small && mount -t tmpfs -o size=128M none small")

    failures: list[str] = []
    ways = {
        "HTTP": http_cases(),
        "Kafka": kafka_cases(),
        "commands": command_cases(cluster),
        "reports": report_cases(cluster),
    }
    for way, cases in ways.items():
        with ThreadPoolExecutor(8) as pool:
            results = list(pool.map(lambda case: case(), list(cases)))
        print(f"{way}: {len(results)} cases")
        failures += filter(None, results)
        if cluster.processes["n1"].poll() is not None:
            failures.append(f"the node has ended during the cases for {way}")
            cluster.start("n1")
            await_coordinator("n1")

    failures += sorted(set(re.findall(r"panicked at .*\n.*", Path("n1.log").read_text())))
    assert not failures, "\n".join(failures)
    cluster.must("append --stream s", b"record\n")
