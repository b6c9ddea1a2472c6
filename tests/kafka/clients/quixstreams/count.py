"""Counts words with Quix Streams, through a repartition topic: count.py BOOTSTRAP INPUT OUTPUT STATE_DIRECTORY."""

import sys
from typing import Any

from quixstreams import Application, State


def count(row: dict[str, Any], state: State) -> dict[str, Any]:
    state.set("count", state.get("count", 0) + 1)
    return {**row, "count": state.get("count")}


bootstrap, words, counts, directory = sys.argv[1:]
# The short interval of commits only shortens the waits.
app = Application(bootstrap, consumer_group=words, auto_offset_reset="earliest", state_dir=directory, commit_interval=1)
app.dataframe(app.topic(words)).group_by("word").apply(count, stateful=True).to_topic(app.topic(counts))
app.run()
