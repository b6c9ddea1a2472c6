"""Hosts in network namespaces of their own, joined by a router that runs the link emulator.

The namespaces have no names and no way out. Each ends with its last process, and all processes end with this one.
"""

import itertools
import os
import shutil
import subprocess
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

Word = str | Path
COMMAND_TIMEOUT_S = 900
ENDS_WITH_PARENT = ["setpriv", "--pdeathsig", "KILL"]


class CommandFailed(subprocess.SubprocessError):
    """A command on a host has ended with an error."""


def missing_prerequisite(*programs: str) -> str | None:
    """Why this machine cannot run such hosts, if it cannot."""
    for program in ("ip", "unshare", "nsenter", "setpriv", *programs):
        if not shutil.which(program):
            return f"{program} is not installed"

    probe = ["unshare", "--net", "--mount", "ip", "tuntap", "add", "mode", "tun"]
    if os.geteuid() != 0 or subprocess.run(probe, capture_output=True, check=False).returncode != 0:
        return "root, namespaces and /dev/net/tun are needed"
    return None


class Host:
    def __init__(self, address: str, processes: ExitStack) -> None:
        self.address = address
        self.processes = processes

        hold = ["unshare", "--net", "sh", "-c", "ip link set lo up; echo; exec sleep infinity"]
        self.holder = self._spawn([*ENDS_WITH_PARENT, *hold], stdout=subprocess.PIPE)
        assert self.holder.stdout
        if not self.holder.stdout.readline():
            raise CommandFailed("no network namespace was created")

    def start(self, *command: Word, **options: Any) -> "subprocess.Popen[str]":
        """Starts a process on this host, which is killed when the network closes."""
        return self._spawn(self._inside(command), **options)

    def run(self, *command: Word, stdin: str = "", check: bool = True) -> str:
        done = subprocess.run(
            self._inside(command), input=stdin, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
        )
        if check and done.returncode != 0:
            words = " ".join(map(str, command))
            raise CommandFailed(f"{words} ended with {done.returncode}: {done.stdout[-400:]}{done.stderr[-800:]}")
        return done.stdout

    def sent_bytes(self) -> int:
        devices = Path(f"/proc/{self.holder.pid}/net/dev").read_text()
        return int(devices.partition("eth0:")[2].split()[8])

    def take_address(self, address: str) -> None:
        """Replaces this host's address, without telling its sockets or their peers."""
        self.address = address
        gateway = address.rpartition(".")[0] + ".1"
        steps = ["address flush eth0", f"address add {address}/24 dev eth0", "link set eth0 up"]
        self.run("ip", "-batch", "-", stdin="\n".join([*steps, f"route replace default via {gateway}"]))

    def _inside(self, command: Iterable[Word]) -> list[Word]:
        return [*ENDS_WITH_PARENT, "nsenter", f"--net=/proc/{self.holder.pid}/ns/net", *command]

    def _spawn(self, command: Iterable[Word], **options: Any) -> "subprocess.Popen[str]":
        process = self.processes.enter_context(subprocess.Popen(list(command), text=True, **options))
        self.processes.callback(process.kill)
        return process


class Network:
    def __init__(self, emulator: Path, processes: ExitStack) -> None:
        self.processes = processes
        self.hosts: list[Host] = []

        self.router = Host("", processes)
        forward = "cd /proc/sys/net/ipv4; echo 1 >ip_forward; echo 0 >conf/default/rp_filter"
        self.router.run("sh", "-ec", forward)
        self.emulator = self.router.start(emulator, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._await_confirmation()

    def add_host(self) -> Host:
        """A new host, with perfect links to all others."""
        number = len(self.hosts) + 1
        host = Host(f"10.0.{number}.2", self.processes)
        self.hosts.append(host)

        steps = [
            f"link add h{number} type veth peer name eth0 netns {host.holder.pid}",
            f"address add 10.0.{number}.1/24 dev h{number}",
            f"link set h{number} up",
        ]
        self.router.run("ip", "-batch", "-", stdin="\n".join(steps))
        host.take_address(host.address)
        return host

    def link(self, hosts: Iterable[Host], **properties: float) -> None:
        """Sets the links between each two of `hosts`. `src/lib.rs` lists the properties."""
        words = " ".join(f"{name}={value}" for name, value in properties.items())
        for one, other in itertools.combinations(hosts, 2):
            print(one.address, other.address, words, file=self.emulator.stdin, flush=True)
            self._await_confirmation()

    def _await_confirmation(self) -> None:
        assert self.emulator.stdout
        if self.emulator.stdout.readline() != "ok\n":
            raise CommandFailed("the link emulator has ended")
