"""Counts words with Quix Streams, through a repartition topic: count.py BOOTSTRAP INPUT OUTPUT STATE GUARANTEE."""

import sys
from typing import Any

from quixstreams import Application, State


def count(row: dict[str, Any], state: State) -> dict[str, Any]:
    state.set("count", state.get("count", 0) + 1)
    return {**row, "count": state.get("count")}


bootstrap, words, counts, directory, guarantee = sys.argv[1:]
app = Application(
    bootstrap,
    consumer_group=words,
    auto_offset_reset="earliest",
    state_dir=directory,
    processing_guarantee=guarantee,
    # These only shorten the waits for results, and for the end of a killed instance.
    commit_interval=1,
    consumer_extra_config={"session.timeout.ms": 6000},
)
app.dataframe(app.topic(words)).group_by("word").apply(count, stateful=True).to_topic(app.topic(counts))
app.run()
