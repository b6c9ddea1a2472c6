"""What credentials reach, as docs/install/access.md states it. The model of `rights.py`."""

from dataclasses import dataclass, field

from model import ADMIN, Caller

FAILED = "/failed"


@dataclass
class Row:
    """A stream."""

    creator: Caller
    partitions: int = 1
    # The topic that has this stream as its partition 1 or higher.
    topic: str | None = None
    payloads: list[str] = field(default_factory=list)
    has_dead_letters: bool = False

    def is_for_dead_letters(self) -> bool:
        return self.has_dead_letters or (not self.payloads and self.partitions == 1)


def matches(prefix: str, name: str) -> bool:
    if prefix.endswith("/"):
        return name.startswith(prefix)
    return name.startswith(prefix[:-1]) if prefix.endswith("*") else name == prefix


def names(caller: Caller, name: str, writes: bool) -> bool:
    """Whether the caller's restriction names `name` itself."""
    prefixes = caller.only if writes else caller.only + caller.read
    return caller is ADMIN or any(matches(prefix, name) for prefix in prefixes)


def has_write_role(caller: Caller) -> bool:
    return caller.role in ("append", "admin")


def partition_name(topic: str, number: int) -> str:
    return f"{topic}/{number}" if number else topic


class Streams(dict[str, Row]):
    def covers(self, caller: Caller, name: str, writes: bool) -> bool:
        """Whether the restriction names the stream, or the topic that has it as a partition."""
        topic = self[name].topic if name in self else None
        return names(caller, name, writes) or (topic is not None and names(caller, topic, writes))

    def reaches(self, caller: Caller, name: str, writes: bool) -> bool:
        """Whether the restriction allows the access. The role is a separate condition."""
        if self.covers(caller, name, writes):
            return True
        if not name.endswith(FAILED):
            return False

        source, letters = name.removesuffix(FAILED), self.get(name)
        if self.covers(caller, source, writes):
            return letters is None or letters.is_for_dead_letters() or letters.creator is caller

        # The creator of a dropped topic keeps its dead letters.
        topic, _, number = source.rpartition("/")
        was_partition = source not in self and number.isdigit() and number[0] != "0" and names(caller, topic, writes)
        return was_partition and letters is not None and letters.creator is caller

    def may_read(self, caller: Caller, name: str) -> bool:
        return self.reaches(caller, name, writes=False)

    def may_write(self, caller: Caller, name: str) -> bool:
        return has_write_role(caller) and self.reaches(caller, name, writes=True)

    def may_use_cursor(self, caller: Caller, name: str, cursor: str) -> bool:
        return self.reaches(caller, name, writes=cursor not in caller.cursors)

    def would_adopt(self, caller: Caller, partition: str) -> bool:
        """Whether a new partition would bring the dead letters of an earlier stream into the caller's reach."""
        letters = self.get(partition + FAILED)
        return bool(letters and letters.has_dead_letters) and not self.reaches(caller, partition + FAILED, writes=True)

    def takes_dead_letters(self, source: str, worker: Caller) -> bool:
        """Whether a queue that `worker` has created may store its dead letters."""
        letters, creator = self.get(source + FAILED), self[source].creator
        if letters is None or letters.is_for_dead_letters():
            return True
        return letters.creator is worker or (letters.creator is creator and creator is not ADMIN)

    def grow(self, topic: str, count: int) -> None:
        first = self[topic]
        for number in range(first.partitions, count):
            self[partition_name(topic, number)] = Row(first.creator, topic=topic)
        first.partitions = count

    def drop(self, topic: str) -> None:
        for number in range(self[topic].partitions):
            del self[partition_name(topic, number)]
