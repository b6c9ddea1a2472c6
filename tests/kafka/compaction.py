"""Compacted topics with compressed fetches, as each client reads them."""

from typing import Any

import wire
from delivery import ADAPTERS, CODECS, printed
from harness import equal

KEYS = 40


def fill(test: Any, codec: str) -> tuple[str, list[tuple[int, int, str]]]:
    """Creates a topic whose compaction leaves gaps at its start and between single records. Returns what stays."""
    topic, name = f"{test.prefix}-gaps-{codec}", "uncompressed" if codec == "none" else codec
    configs = [{"name": "cleanup.policy", "value": "compact"}, {"name": "compression.type", "value": name}]
    request = [{"name": topic, "count": 1, "configs": configs}]
    wire.ask(test, topic, lambda it: it.call("CreateTopics", topics=request)["topics"][0]["error"] in (0, 36))
    keys = [*range(KEYS), *range(KEYS), *range(0, KEYS, 2)]
    values = [f"{key}.{'x' * 50}.{offset}" for offset, key in enumerate(keys)]
    lines = "".join(f'{{"key":"{key}","text":"{value}"}}\n' for key, value in zip(keys, values, strict=True))
    test.cluster.graven("append", "--stream", topic, "--format", "json", "--batch", "30", text=lines)
    return topic, [(0, offset, values[offset]) for offset in sorted({key: at for at, key in enumerate(keys)}.values())]


def check_gaps(test: Any, client: str) -> None:
    test.connect(needs_graven=True)
    # kafkajs has no other codecs built in.
    codecs = CODECS[:2] if client == "kafkajs" else CODECS
    topics = [fill(test, codec) for codec in codecs]
    test.cluster.graven("archive", "now")
    for codec, (topic, kept) in zip(codecs, topics, strict=True):
        fetched = wire.only(wire.leader(test, topic).call("Fetch", topics=wire.one(topic, 0, offset=0)))
        # The low byte of the first batch's attributes.
        equal((fetched["error"], fetched["records"][22] & 7), (0, CODECS.index(codec)), f"a fetch with {codec}")
        reader = test.spawn(f"{client}-{codec}", [*ADAPTERS[client](test.work), test.bootstrap, "assign", topic, 1])
        test.wait(f"the records of {topic}", lambda reader=reader, kept=kept: len(reader.lines) >= len(kept))
        reader.finish()
        equal(printed(reader), kept, f"the records of {topic}")
