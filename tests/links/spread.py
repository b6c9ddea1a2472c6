"""A cluster of graven whose nodes are spread over the hosts of an emulated network."""

import json
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from hosts import CommandFailed, Host, Network, Word

T = TypeVar("T")
PATIENCE_S = 120


def wait_for(what: str, attempt: Callable[[], T | None], pause_s: float = 0.25) -> T:
    """Repeats `attempt` until its result is true."""
    deadline = time.monotonic() + PATIENCE_S
    while not (result := attempt()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {PATIENCE_S} s for {what}")
        time.sleep(pause_s)
    return result


class Cluster:
    """The nodes n1, n2, .. and a client, each on a host of its own."""

    def __init__(self, program: Path, home: Path, network: Network, timeout: str = "10s") -> None:
        self.program = program
        self.home = home
        self.network = network
        self.timeout = timeout
        # The words before the command that starts a node.
        self.launcher: list[Word] = []
        self.settings = ["wal.segment_bytes=8M"]
        self.client = network.add_host()
        self.hosts: dict[str, Host] = {}
        self.running: dict[str, subprocess.Popen[str]] = {}

    def create(self, count: int, *options: str) -> None:
        self.hosts = {f"n{number}": self.network.add_host() for number in range(1, count + 1)}
        nodes = [f"--node={name}={self.address(name)}" for name in self.hosts]
        settings = [f"--set={setting}" for setting in self.settings]
        self.client.run(self.program, "init", "--dir", self.home, *settings, *nodes, *options)

    def create_newcomer(self, name: str) -> None:
        self.hosts[name] = self.network.add_host()
        self.client.run(self.program, "init", "--dir", self.home, "--join", f"{name}={self.address(name)}")

    def address(self, name: str, port: int = 5470) -> str:
        return f"{self.hosts[name].address}:{port}"

    def start(self, *names: str) -> None:
        for name in names:
            with (self.home / f"{name}.log").open("a") as log:
                config = self.home / name / "graven.toml"
                node = self.hosts[name].start(
                    *self.launcher, self.program, "start", "--config", config, stdout=subprocess.PIPE, stderr=log
                )

            self.running[name] = node
            if not node.stdout or node.stdout.readline() != "ready\n":
                raise CommandFailed(f"{name} did not start")

    def kill(self, name: str) -> None:
        self.running[name].kill()
        self.running.pop(name).wait()

    def command(self, arguments: str) -> list[Word]:
        return [self.program, "--client", self.home / "client.toml", "--timeout", self.timeout, *arguments.split()]

    def run(self, arguments: str, stdin: str = "", check: bool = True) -> str:
        return self.client.run(*self.command(arguments), stdin=stdin, check=check)

    def curl(self, name: str, path: str, *options: str, stdin: str = "") -> str:
        files = [f"--cacert {self.home}/ca.crt", f"--cert {self.home}/client.crt", f"--key {self.home}/client.key"]
        credentials = [word for option in files for word in option.split(" ", 1)]
        url = f"https://{self.address(name, 5472)}{path}"
        return self.client.run("curl", "-sS", "--noproxy", "*", *credentials, *options, url, stdin=stdin)

    def kcat(self, name: str, arguments: str, stdin: str = "") -> str:
        files = {"ca": "ca.crt", "certificate": "client.crt", "key": "client.key"}
        credentials = [f"-Xssl.{kind}.location={self.home / file}" for kind, file in files.items()]
        # Old versions of librdkafka cannot match an IP address against a certificate.
        security = ["-Xsecurity.protocol=ssl", "-Xssl.endpoint.identification.algorithm=none", *credentials]
        return self.client.run(
            "timeout",
            str(PATIENCE_S),
            "kcat",
            "-m30",
            "-b",
            self.address(name, 5473),
            *security,
            *arguments.split(),
            stdin=stdin,
        )

    def status(self) -> dict[str, Any]:
        """The status of each node, by name."""
        return {node["name"]: node for node in json.loads(self.run("status --json", check=False))["nodes"]}

    def findings(self) -> dict[str, str]:
        """The findings of `graven doctor`, by code."""
        findings = json.loads(self.run("doctor --json", check=False))["findings"]
        return {finding["code"]: finding["what"] for finding in findings}

    def leader(self) -> str:
        def find() -> str | None:
            return next((name for name, node in self.status().items() if node["role"] == "leader"), None)

        return wait_for("a leader", find)

    def term(self) -> int:
        return max(int(node["term"] or 0) for node in self.status().values())

    def lead(self, name: str) -> None:
        def attempt() -> bool:
            self.run(f"transfer {name}", check=False)
            return self.leader() == name

        wait_for(f"{name} to lead", attempt)
