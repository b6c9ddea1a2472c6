"""A consumer that fetches a stream from the leader with Kafka's protocol."""

from dataclasses import replace
from random import Random

from consumers.consumer import Consumer
from consumers.findings import Disturbance, Findings
from consumers.history import Source
from model import ADMIN
from ports import wire
from rules import Rule, equal


class Fetcher(Consumer):
    def __init__(self, findings: Findings, source: Source, random: Random) -> None:
        super().__init__(findings, source, random)
        self.is_at_start = self.skips_trimmed = False
        self.next = max(self.next, source.first_intact())
        self.wait_ms = random.choice((100, 500, 2000))

    def read(self) -> None:
        self.request = f"Fetch from {self.next} at {self.ports.leader()}, wait {self.wait_ms} ms"
        acknowledged = self.source.acknowledged()
        topics = wire.one(self.source.name, offset=self.next)
        reply = self.ports.kafka(ADMIN, "Fetch", topics=topics, wait=self.wait_ms)
        if not reply.is_done:
            self.on_failure(replace(reply, code="trimmed") if reply.code == "out_of_range" else reply)
            return

        if reply.fields["end"] < acknowledged:
            # A stalled leader may not know of its successor yet.
            problem = f"the high watermark is {reply.fields['end']} after {acknowledged} acknowledged records"
            self.report(Rule.WATERMARK, problem, unless=(Disturbance.STALL,))

        start = self.next
        for record in wire.unbatch(reply.fields["records"]):
            if record.offset >= start:
                entry = self.on_record(record.value.decode())
                equal(record.offset, entry.stream_offset, Rule.WHOLE, f"the offset of record {entry.serial}")
