"""A cluster as an operator has it: the administrator's directory, and a directory and an address for each host.

The nodes run as a service's user, and all commands as root. The administrator's copies of the settings are outdated
from the beginning: they would keep only a few of the records.
"""

import contextlib
import itertools
import json
import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
import tomllib
from collections.abc import Sequence
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

from nodes import PATIENCE_S, wait_for

SETTINGS = "--set raft.election_ms=1000 --set wal.segment_bytes=64K --set retention.bytes=1M"
SERVICE_USER = 65534
MANUAL = Path(__file__).resolve().parents[2] / "docs"
# These findings describe the test's machine, or the kills of earlier steps.
UNRELATED = {"few_voters", "slow_sync", "socket_buffers", "open_files", "elections", "memory_disk", "disk_space"}
NEW_AUTHORITY = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -addext keyUsage=keyCertSign"


def advised(text: str, start: str) -> str:
    """The first command in `text` that begins with `start`, on a line of its own or between backticks."""
    found = re.search(rf"(?:`|^ *(?:\d\. )?)({start}[^`\n]*)", text, re.MULTILINE)
    assert found, f"`{start}` is not advised: {text}"
    return found[1]


def blocks(page: str, heading: str) -> list[str]:
    """The shell blocks of one section of the manual."""
    section = (MANUAL / page).read_text().split(f"# {heading}\n")[1].split("\n##")[0]
    return re.findall(r"```sh\n(.*?) *```", section, re.DOTALL)


class Installation:
    def __init__(self, program: Path) -> None:
        # The service's user may be unable to reach the directory of the build.
        Path().chmod(0o755)
        Path("bin").mkdir()
        shutil.copy(program, "bin/graven")
        self._path = f"{Path('bin').resolve()}:{os.environ['PATH']}"
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self.serials = itertools.count(2)
        self.names: list[str] = []
        # The outside authority that signs now; `None` for graven's own.
        self.authority: str | None = None
        self.acknowledged = ""
        self.token = ""

    def create(self, nodes: int, settings: str = SETTINGS) -> None:
        self.names = [f"n{number + 1}" for number in range(nodes)]
        addresses = " ".join(f"--node {name}={self.new_host()}:5470" for name in self.names)
        self.must(f"graven init --dir cluster {addresses} {settings} {self.authority_option()}")
        self.sign("cluster/client")
        for name in self.names:
            self.ship(name)
            self.must(f"sed -i 's/^bytes = .*/bytes = \"100G\"/' hosts/{name}/graven.toml")
            self.start(name)
        self.must("cp -a cluster outdated")
        self.token = self.patiently("graven certs token app --role read").strip()

    def new_host(self) -> str:
        serial = next(self.serials)
        return f"127.0.{serial // 200}.{serial % 200 + 2}"

    def run(self, line: str, data: str = "") -> subprocess.CompletedProcess[str]:
        environment = {"PATH": self._path, "GRAVEN_CLIENT": "cluster/client.toml"}
        return subprocess.run(
            ["sh", "-ec", line], env=environment, input=data, capture_output=True, text=True, timeout=300, check=False
        )

    def must(self, line: str, data: str = "") -> str:
        """Returns stdout and stderr."""
        done = self.run(line, data)
        assert done.returncode == 0, f"{line}: exit {done.returncode}: {done.stderr}"
        return done.stdout + done.stderr

    def patiently(self, line: str) -> str:
        """Runs a command of graven that may meet an election."""
        return self.must(f"{line} --timeout 60s")

    def type(self, block: str, directory: str = ".") -> str:
        """Runs a block of the manual. All hosts share `hosts`, and their home is the working directory."""
        block = re.sub(r"scp \S+ log-\w+: && (.*) \S+\.tar\.gz", r"\1", block)
        block = re.sub(r"(log-[\w$]+:)?/var/lib/graven", "hosts", block)
        block = block.replace("scp ", "cp ").replace("-R graven:", f"-R {SERVICE_USER}:{SERVICE_USER}")

        said = ""
        for part in re.split(r"(?m)^ *(systemctl .*)$", block):
            if not part.startswith("systemctl"):
                said += self.must(f"cd {directory}; {part}")
            elif part.startswith(("systemctl start", "systemctl enable --now")):
                self.start(part.split("@")[1])
            elif (name := part.split("@")[1]) in self._processes:
                self.stop(name)
        return said

    # ---- Certificates

    def new_authority(self) -> str:
        name = f"root{next(self.serials)}"
        self.must(f"{NEW_AUTHORITY} -subj /CN={name} -days 900 -keyout {name}.key -out {name}.crt")
        issuing = f"-subj /CN={name}-issuing -days 800 -keyout {name}-issuing.key -out {name}-issuing.crt"
        self.must(f"{NEW_AUTHORITY} {issuing} -CA {name}.crt -CAkey {name}.key")
        return name

    def authority_option(self) -> str:
        return f"--authority {self.authority}.crt" if self.authority else ""

    def sign(self, holder: str) -> None:
        if self.authority:
            issuer = f"{self.authority}-issuing"
            options = f"-copy_extensions copy -days 90 -CA {issuer}.crt -CAkey {issuer}.key"
            self.must(f"openssl x509 -req -in {holder}.csr {options} -out signed")
            self.must(f"cat signed {issuer}.crt >{holder}.crt")

    def deliver(self, name: str, *files: str) -> None:
        for file in files:
            shutil.chown(shutil.copy(file, f"hosts/{name}"), SERVICE_USER, SERVICE_USER)
        self._processes[name].send_signal(signal.SIGHUP)

    def deliver_certificate(self, name: str) -> None:
        self.sign(f"cluster/{name}/node")
        self.deliver(name, f"cluster/{name}/node.key", f"cluster/{name}/node.crt")

    # ---- Hosts

    def ship(self, name: str, directory: str = "cluster") -> None:
        self.sign(f"{directory}/{name}/node")
        shutil.copytree(f"{directory}/{name}", f"hosts/{name}")
        shutil.rmtree(f"{directory}/{name}/data")
        self.must(f"chown -R {SERVICE_USER}:{SERVICE_USER} hosts/{name}")

    def install(self, name: str, directory: str = "cluster") -> None:
        self.ship(name, directory)
        self.start(name)

    def start(self, name: str, user: int = SERVICE_USER, wrapper: Sequence[str] = ()) -> None:
        assert not (refusal := self.try_start(name, user, wrapper)), f"{name} did not start: {refusal}"

    def try_start(
        self, name: str, user: int = SERVICE_USER, wrapper: Sequence[str] = ()
    ) -> subprocess.CompletedProcess[str] | None:
        """Returns the exit status and the output of a node that does not start."""
        command = [*wrapper, "bin/graven", "start", f"--config=hosts/{name}/graven.toml"]
        log = Path(f"{name}.log")
        with log.open("ab") as output:
            begin = output.tell()
            process = subprocess.Popen(
                command, env={}, stdout=subprocess.PIPE, stderr=output, user=user, group=user, extra_groups=[]
            )
        if process.stdout and process.stdout.readline() == b"ready\n":
            self._processes[name] = process
            return None

        process.communicate()
        return subprocess.CompletedProcess(command, process.returncode, stderr=log.read_bytes()[begin:].decode())

    def process(self, name: str) -> subprocess.Popen[bytes]:
        return self._processes[name]

    def stop(self, *names: str, how: signal.Signals = signal.SIGTERM) -> None:
        for name in names:
            self._processes[name].send_signal(how)
        for name in names:
            self._processes.pop(name).communicate()

    def close(self) -> None:
        self.stop(*self._processes, how=signal.SIGKILL)

    def host(self, name: str, port: str = "client") -> str:
        advertised = tomllib.loads(Path(f"hosts/{name}/graven.toml").read_text())["advertise"]
        return str(advertised.get(port, advertised["client"]).split(":")[0])

    # ---- What must hold after each procedure

    def findings(self) -> list[dict[str, Any]]:
        found = json.loads(self.run("graven doctor --json").stdout)["findings"]
        return [finding for finding in found if finding["level"] != "note" and finding["code"] not in UNRELATED]

    def healthy(self) -> set[str]:
        """The nodes that `status` calls ok, which lets an operator stop another one."""
        return set(re.findall(r"(?m)^(\S+) +\S+ +ok ", self.run("graven status").stdout))

    def append(self, count: int) -> None:
        records = "".join(f"{os.urandom(250).hex()}\n" for _ in range(count))
        self.must("graven append --stream s --batch 20 --timeout 60s", records)
        self.acknowledged += records

    def check(self) -> None:
        self.append(10)
        with contextlib.suppress(AssertionError):
            wait_for("a quiet doctor", lambda: not self.findings(), 60)
        assert not (findings := self.findings()), f"doctor is not quiet: {findings}"
        wait_for("status to agree with doctor", lambda: self.healthy() == set(self.names), 20)
        # A negated test would also match a file that its node deletes meanwhile.
        foreign = self.run("find hosts -mindepth 2 -user root").stdout
        assert not foreign, f"these files do not belong to the service: {foreign}"

        members = json.loads(self.patiently("graven member list --json"))["members"]
        addresses = {member["name"]: member["address"] for member in members}
        assert addresses == {name: f"{self.host(name)}:5471" for name in self.names}, f"outdated: {addresses}"
        for name in self.names:
            read = self.patiently(f"graven read -q --stream s --linearizable --node {name}")
            assert read == self.acknowledged, f"{name} has other records than the acknowledged ones"
            self.check_ports(name)

        self.patiently("rm -rf new-backup; graven backup new-backup")
        self.patiently(f"graven backup {'--update' if Path('nightly/manifest.toml').exists() else ''} nightly")

    def check_ports(self, name: str) -> None:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations("cluster/ca.crt")
        with contextlib.closing(HTTPSConnection(self.host(name), 5472, timeout=PATIENCE_S, context=tls)) as http:
            http.request("GET", "/v1/status", headers={"authorization": f"Bearer {self.token}"})
            assert (status := http.getresponse().status) != 401, f"{name} answers the token with {status}"

        tls.load_cert_chain("cluster/client.crt", "cluster/client.key")
        host = self.host(name, "kafka")
        tls.wrap_socket(socket.create_connection((host, 5473), PATIENCE_S), server_hostname=host).close()
