"""Clients that keep running while their cluster returns to a cold copy."""

import shutil
import subprocess
from typing import Any

from nodes import Cluster, wait_for
from scenarios import Case, raises, texts


class Application:
    """One client's writer and readers. Its topic has the record "kept" in the copy."""

    def __init__(self, case: Case) -> None:
        self.case = case
        self.client = case.client()
        self.topic = self.client.topic(case.name)
        self.topic.append("kept")
        self.client.stream(f"idle-{case.name}").append("kept")
        assert texts(self.topic.read(cursor="c", commit="next")) == ["kept"]
        self.readers: list[Any] = []

    def read_lost_records(self) -> None:
        name = self.case.name
        self.topic.append(["lost", "lost"])
        sources = (self.client.stream(name), self.topic, self.client.prefix(name), self.client.log())
        self.readers = [source.read(start=-2, follow=True) for source in sources]
        for reader in self.readers:
            assert texts(reader, 2) == ["lost", "lost"]
        self.idle = self.client.topic(f"idle-{name}").read(follow=True)
        assert texts(self.idle, 1) == ["kept"]

        # The record counts as handled only at the next call, so its commit comes after the return.
        self.consumer = self.topic.read(cursor="c", commit="next", follow=True)
        assert texts(self.consumer, 1) == ["lost"]

        revision = self.client.put(name, "lost").revision
        self.watch = self.client.watch(name, revision - 1)
        assert next(self.watch).text == "lost"

    def check(self) -> None:
        self.topic.append(["new"] * 30)
        self.client.stream(f"idle-{self.case.name}").append("new")
        assert texts(self.idle, 1) == ["new"], "this reader has lost nothing"
        self.idle.leave_loop()

        for reader in self.readers:
            with raises("conflict"):
                texts(reader, 10)
        with raises("trimmed"):
            next(self.watch)

        assert texts(self.consumer, 1) == ["lost"]
        with raises("conflict"):
            next(self.consumer)
        self.consumer.leave_loop()
        assert texts(self.topic.read(cursor="c", commit="next")) == ["new"] * 30

        wide = self.client.topic(f"wide-{self.case.name}")
        wide.create(partitions=2)
        self.client.topic(f"wide-{self.case.name}", 1).append("new")
        assert [texts(wide.read(cursor="c", commit="next")) for _ in range(2)] == [["new"], []]


def restart(cluster: Cluster) -> None:
    cluster.restart("n1")
    wait_for("the node", lambda: cluster.listens("n1"))


def clients_outlive_a_return_to_a_cold_copy(cases: list[Case]) -> None:
    cluster = cases[0].cluster
    data = cluster.dir / "n1/data"
    copy = cluster.dir / "copy"
    applications = [Application(case) for case in cases]

    cluster.kill("n1")
    subprocess.run(["cp", "-a", data, copy], check=True)
    restart(cluster)
    for application in applications:
        application.read_lost_records()

    cluster.kill("n1")
    shutil.rmtree(data)
    copy.rename(data)
    subprocess.run([cluster.program, "recover", "-q", "--cold-copy", f"--config={data.parent}/graven.toml"], check=True)
    restart(cluster)
    for application in applications:
        application.check()
