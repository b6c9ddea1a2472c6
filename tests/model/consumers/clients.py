"""Consumers that use the clients for Python and JavaScript, whose reconnections are not visible."""

import json
from datetime import timedelta
from random import Random
from typing import Any

from cluster import HOST, HTTP, NODES, port_of
from consumers.consumer import Consumer
from consumers.findings import Findings
from consumers.history import Entry, Source
from languages import remote, reply_of
from rules import PATIENCE_S, Rule, require


class ClientFollower(Consumer):
    moves_itself = True

    def __init__(self, findings: Findings, source: Source, random: Random) -> None:
        super().__init__(findings, source, random)
        self.kind = random.choice(self.world.languages.kinds)
        self.module = self.world.languages.module(self.kind)
        # The id of the record before the start, to use in place of an offset.
        self.after: str | None = None

    def read(self) -> None:
        nodes = sorted(NODES, key=lambda node: node != self.node)
        client = self.module.Client(
            [f"https://{HOST}:{port_of(node, HTTP)}" for node in nodes],
            token=self.world.ports.tokens[self.source.caller],
            ca=str(self.world.cluster.dir / "ca.crt"),
            timeout=timedelta(seconds=PATIENCE_S),
        )
        items = self.open(client)
        try:
            if self.source.kind == "keys":
                for change in items:
                    self.on_line({"revision": change.revision, "value": change.text})
            else:
                for line in items.lines():
                    self.on_line(json.loads(line))
            self.on_closed()
        except remote.ClientError as error:
            reply = reply_of(error)
            require(not reply.is_transient, Rule.CATCHES_UP, f"gives up: {reply}")
            self.on_failure(reply)
        finally:
            items.leave_loop()
            if self.kind != "js":
                client.close()

    def open(self, client: Any) -> Any:
        start = {"after": self.after} if self.after else {"start": self.start_option()}
        self.request = f"{self.kind}, {start}, skip_trimmed={self.skips_trimmed}, first at {self.node}"
        if self.source.kind == "keys":
            return client.watch(self.source.name, self.source.position(self.next))
        source = getattr(client, self.source.kind)(self.source.name) if self.source.name else client.log()
        return source.read(follow=True, skip_trimmed=self.skips_trimmed, **start)

    def may_skip_silently(self, entry: Entry) -> bool:
        return self.skips_trimmed or super().may_skip_silently(entry)
