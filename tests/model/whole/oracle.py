"""Decides whether a reader got all that it asked for, or an error that is true.

| the reader | by default | unless it says |
|---|---|---|
| names a topic of several partitions as a stream | `usage` | partition 0 |
| follows a stream that then becomes such a topic | `conflict` | partition 0 |
| ends by itself, and no leader can say where | `unavailable` | |
| meets a trim of records that it asked for; the beginning and `-N` mean what remains | `trimmed` | `skip_trimmed` |
| starts at a time, and a trim has deleted later records | `trimmed` | `skip_trimmed` |
| resumes at a position, and a tombstone was removed meanwhile | `conflict` | `skip_trimmed` |
| resumes after a record that this history lacks | `conflict` | |

With `skip_trimmed`, the gap is still reported. The verdict depends only on the order of events and on what the reader
has delivered, so it is the same whether or not an event has overtaken the reader.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise

from whole.history import DELETED_KEY, TOMBSTONE, Record, Removal
from whole.reads import COMMAND, HTTP, Answer, Read, Source, Start

TRIMS = (Removal.LOG_TRIM, Removal.STREAM_TRIM)
# The errors of a read whose stream or topic was dropped.
GONE = frozenset(("not_found", "conflict", "trimmed"))


@dataclass(frozen=True)
class Fault:
    kind: str
    details: str = ""


@dataclass(frozen=True)
class Refusal:
    """A reason for which a read must fail, and the codes that fit."""

    reason: str
    codes: frozenset[str]


class Oracle:
    def __init__(self, read: Read) -> None:
        self.read = read
        self.history = read.history
        self.is_of_topic = read.source not in (Source.LOG, Source.PREFIX)
        # These are taken at the reader's start, so an oracle is made at that moment.
        self.refusals = list(self.refusals_at_start())

    def refusals_at_start(self) -> Iterator[Refusal]:
        """The reasons for which the read must fail before it delivers anything."""
        read = self.read
        if read.is_leaderless and not read.follows:
            yield Refusal("no leader can say where it ends", frozenset(["unavailable"]))
        if read.source is Source.STREAM and self.history.partitions > 1:
            yield Refusal("it names a topic as a stream", frozenset(["usage"]))
        if self.is_of_topic and not self.history.partitions:
            yield Refusal("its source was dropped", GONE)

        if read.start is Start.AFTER and read.anchor:
            if read.anchor.is_removed(Removal.ROLLBACK):
                yield Refusal("it resumes after a record that this history lacks", frozenset(["conflict"]))
            if read.anchor.is_removed(Removal.DROP) and self.is_of_topic:
                yield Refusal("it resumes after a record of a dropped stream", GONE)

    def refusals_meanwhile(self) -> Iterator[Refusal]:
        """The reasons for which a follower must end, and any other read may."""
        read = self.read
        if read.source is Source.STREAM and self.is_during(self.history.splits):
            yield Refusal("its stream has become a topic", frozenset(["conflict"]))
        if self.is_of_topic and self.is_during(self.history.drops):
            yield Refusal("its source was dropped meanwhile", GONE)
        if read.loses_cluster:
            yield Refusal("its cluster was replaced", frozenset(["unauthenticated", "unavailable", "timeout"]))

    def is_during(self, moments: list[int]) -> bool:
        return any(moment > self.read.began for moment in moments)

    def source_records(self) -> list[Record]:
        """The records that the source had or got since the read began, even if they are trimmed."""
        causes = (Removal.ROLLBACK, Removal.DROP) if self.is_of_topic else (Removal.ROLLBACK,)
        covered = (record for record in self.history.records if self.read.covers(record.stream))
        return [record for record in covered if not record.is_removed(*causes, before=self.read.began)]

    def asked_for(self) -> list[Record]:
        """The records that the read may deliver, in order."""
        read = self.read
        records = self.source_records()
        if read.start is Start.TIME:
            return [record for record in records if record.timestamp >= read.number]
        if read.anchor:
            first = read.anchor.moment + (read.start is Start.AFTER)
            return [record for record in records if record.moment >= first]
        if read.start is Start.END:
            return [record for record in records if record.moment > read.began]

        # The log may show the removed records of its streams for as long as it has them.
        causes = [Removal.LOG_TRIM] if read.source is Source.LOG else list(Removal)
        return [record for record in records if not record.is_removed(*causes, before=read.began)]

    def is_before_start(self, record: Record, asked: list[Record]) -> bool:
        """Whether the record may lie before a start that depends on the moment."""
        read = self.read
        if read.start not in (Start.LAST, Start.END) or record.moment > read.opened:
            return False
        earlier = [other for other in asked if other.moment < read.opened]
        if read.is_single:
            # In one stream, `-N` goes back N offsets.
            return read.start is Start.END or record.offset <= earlier[-1].offset - read.number
        return read.start is Start.END or record not in earlier[-read.number :]

    def losses(self, record: Record) -> list[Removal]:
        """The removals of a record that are a loss for this reader, if it has not got the record."""
        if self.read.source is Source.LOG:
            # The gaps that streams leave in the log are no loss.
            return [cause for cause in record.removals if cause in (Removal.LOG_TRIM, Removal.ROLLBACK)]

        is_earlier = record.is_removed(Removal.COMPACTION, before=self.read.began)
        is_deletion = record.label == TOMBSTONE and (self.read.resumes or not is_earlier)
        return [cause for cause in record.removals if cause is not Removal.COMPACTION or is_deletion]

    def may_pass(self, record: Record, cause: Removal, got: list[Record]) -> bool:
        """Whether the reader need not be told of this loss."""
        read = self.read
        if cause is Removal.ROLLBACK:
            # A reader that has seen nothing of the old history reads the new one.
            return not any(other.is_removed(Removal.ROLLBACK) for other in got)
        if cause is Removal.COMPACTION:
            # A reader that cannot have the key misses no deletion.
            value = next(other for other in self.history.records if other.key == DELETED_KEY)
            return value not in got and not self.resumes_after(value)

        # The time of the log's trim concerns only the readers of the log, and a drop leaves no time.
        has_time = (cause is Removal.STREAM_TRIM or read.source is Source.LOG) and record not in self.history.untimed
        return read.start is Start.TIME and not has_time and record.is_removed(cause, before=read.began)

    def resumes_after(self, value: Record) -> bool:
        read = self.read
        asked = self.asked_for()
        earlier = [record for record in self.source_records() if record.stream == value.stream and record not in asked]
        if read.start is Start.CURSOR and not read.is_single:
            # A log offset before all that remains of a partition sets its cursor to the beginning.
            return any(not record.is_removed(Removal.COMPACTION) for record in earlier)
        return read.resumes and value in earlier

    def true_errors(self, missed: list[Record]) -> set[str]:
        """The codes that tell of a loss among the `missed` records."""
        causes = {cause for record in missed for cause in self.losses(record)}
        codes = {"conflict"} if Removal.ROLLBACK in causes else set()
        if not self.read.skips_trimmed:
            codes |= {"trimmed"} if causes & {*TRIMS, Removal.DROP} else set()
            codes |= {"conflict"} if Removal.COMPACTION in causes else set()
        return codes

    def judge(self, answer: Answer) -> Iterator[Fault]:
        read = self.read
        asked = self.asked_for()
        if self.refusals:
            yield from self.judge_refusal(answer, asked)
            return

        by_label = {record.label: record for record in asked}
        if strangers := [label for label in answer.labels if label not in by_label]:
            yield Fault("delivers a record that it did not ask for", f"{strangers[:5]}")
            return
        got = [by_label[label] for label in answer.labels]
        if any(earlier.moment >= later.moment for earlier, later in pairwise(got)):
            yield Fault("repeats or reorders records")
        if read.start is Start.LAST and sum(record.moment < read.began for record in got) > read.number:
            yield Fault("delivers more than the last N records")

        lost = [record.removals[Removal.ROLLBACK] for record in got if record.is_removed(Removal.ROLLBACK)]
        if lost and got[-1].moment > lost[0]:
            yield Fault("goes on in a history that lacks its last record")
            return

        # A read that ends by itself has asked for nothing after its start. A client that resumes reads to a new end.
        has_end = not read.follows and read.port in (COMMAND, HTTP)
        wanted = [record for record in asked if not self.is_before_start(record, asked)]
        missed = [record for record in wanted if record not in got and not (has_end and record.moment > read.opened)]
        if has_end and answer.error == "conflict":
            # A replay reads on to a later end if compaction has passed its own, and so needs the later tombstones.
            missed += [record for record in wanted if record.label == TOMBSTONE and record not in got]
        if answer.count is not None and not answer.error:
            yield from self.judge_count(answer.count, asked, [it for it in missed if it.moment < read.began])
            missed = [record for record in missed if record.removals]

        yield from self.judge_gaps(answer, got, missed)
        yield from self.judge_end(answer, got, missed)

    def judge_refusal(self, answer: Answer, asked: list[Record]) -> Iterator[Fault]:
        codes = {code for refusal in self.refusals for code in refusal.codes} | self.true_errors(asked)
        codes |= {code for refusal in self.refusals_meanwhile() for code in refusal.codes}
        reason = self.refusals[0].reason
        if answer.labels or not answer.error:
            yield Fault(f"is not refused, although {reason}")
        elif answer.error not in codes:
            yield Fault(f"gets {answer.error}, although {reason}")

    def judge_count(self, count: int, asked: list[Record], wanted: list[Record]) -> Iterator[Fault]:
        """The format `none` is read while nothing happens, and tells only the number of records."""
        kept = [record for record in wanted if not record.removals]
        if not len(kept) <= count <= len(asked):
            yield Fault("counts other records than it asked for", f"{count} instead of {len(kept)}")

    def judge_gaps(self, answer: Answer, got: list[Record], missed: list[Record]) -> Iterator[Fault]:
        """Checks the records that the reader has left behind."""
        read = self.read
        end = got[-1].moment if got else 0
        if not answer.error:
            end = max(end, read.began)
        passed = [record for record in missed if record.moment < end]

        if kept := [record for record in passed if not record.removals]:
            yield Fault("lacks records that exist", f"{kept[:5]}")

        is_told = answer.error or (read.skips_trimmed and answer.reports != [])
        for record in passed:
            causes = self.losses(record)
            # One harmless removal is enough to explain the gap.
            is_harmless = len(causes) < len(record.removals) or any(self.may_pass(record, it, got) for it in causes)
            if causes and not is_harmless and not is_told:
                way = "with skip_trimmed, reports no" if read.skips_trimmed else "succeeds despite a"
                is_earlier = record.is_removed(*causes, before=read.began)
                when = f"before its start ({read.start.value})" if is_earlier else "that overtakes it"
                yield Fault(f"{way} loss by {causes[0].value} {when}", f"{record}")
                break

    def judge_end(self, answer: Answer, got: list[Record], missed: list[Record]) -> Iterator[Fault]:
        """Checks that the reader ends if it must, and that what it is told is true."""
        read = self.read
        refusals = list(self.refusals_meanwhile())
        if read.follows and refusals and answer.error in ("", "hangs"):
            yield Fault(f"goes on, although {refusals[0].reason}")
            return

        # A browser resumes with a bare position, and thereby asks for all records after it.
        for count in answer.resumed_after:
            position = got[count - 1].moment if count else 0
            missed = missed + [it for it in self.source_records() if it.moment > position and it not in got]

        codes = self.true_errors(missed) | {code for refusal in refusals for code in refusal.codes}
        has_lost_cursor = read.start is Start.CURSOR and self.is_during(self.history.rollbacks)
        if has_lost_cursor or any(record.is_removed(Removal.ROLLBACK) for record in got):
            codes.add("conflict")
        # An HTTP response that has begun can fail only by being cut.
        if codes or answer.is_disturbed or any(record.removals for record in missed):
            codes.add("cut")

        if answer.error == "hangs":
            yield Fault("neither gets to its end nor fails")
        elif answer.error and answer.error not in codes:
            yield Fault(f"gets {answer.error} instead of {' or '.join(sorted(codes - {'cut'})) or 'its records'}")
        if answer.reports and not any(self.losses(record) for record in missed):
            yield Fault("is told of a gap that it does not have", answer.reports[0])
