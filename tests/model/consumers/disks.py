"""Slow and hung disks."""

import contextlib
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from cluster import Cluster

# Longer than any phase. The hang ends when the tracer does.
HANG_S = 600


def can_delay_syncs() -> bool:
    probe = ["strace", "-o/dev/null", "true"]
    return bool(shutil.which("strace")) and subprocess.run(probe, capture_output=True, check=False).returncode == 0


@contextlib.contextmanager
def delayed_syncs(cluster: Cluster, node: str, seconds: float) -> Iterator[None]:
    fault = f"--inject=fdatasync:delay_enter={round(seconds * 1e6)}"
    command = ["strace", "-o/dev/null", f"-p{log_thread(cluster.running[node].pid)}", "--trace=fdatasync", fault]
    with subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *command], stderr=subprocess.PIPE) as tracer:
        try:
            assert tracer.stderr
            if b"attached" not in (line := tracer.stderr.readline()):
                raise OSError(f"strace cannot attach to {node}: {line.decode()}")
            yield
        finally:
            tracer.kill()


def log_thread(pid: int) -> str:
    for task in Path(f"/proc/{pid}/task").iterdir():
        # Other threads may end meanwhile.
        with contextlib.suppress(OSError):
            if (task / "comm").read_text() == "graven-log\n":
                return task.name
    raise LookupError(f"process {pid} has no thread that writes the log")
