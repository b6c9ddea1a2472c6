"""A MinIO on loopback with one empty bucket. `.ci/run` installs it."""

import contextlib
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

BUCKET, KEY, SECRET = "graven", "graven-test-key", "graven-test-secret"
URL = f"s3://{BUCKET}/test"


def program() -> Path | None:
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    path = Path(os.environ.get("GRAVEN_MINIO") or cache / "graven/minio/bin/minio")
    return path if path.exists() else None


def curl(url: str, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", f"-u{KEY}:{SECRET}", "-Hx-amz-content-sha256: UNSIGNED-PAYLOAD"]
    command = ["curl", "-sf", "--max-time", "60", "--noproxy", "*", *signed, *arguments, url]
    return subprocess.run(command, capture_output=True, check=False)


class Server:
    def __init__(self, home: Path, port: int) -> None:
        self.port, self.endpoint = port, f"http://127.0.0.1:{port}"
        self.credentials, log = home / "credentials", home / "minio.log"
        self.set_secret(SECRET)
        # The server must not look for updates, report to its maker, or open a console port.
        env = dict.fromkeys(("MINIO_UPDATE", "MINIO_CALLHOME_ENABLE", "MINIO_BROWSER"), "off")
        env |= {"HOME": str(home), "MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET}
        command = [str(program()), "server", f"--address=127.0.0.1:{port}", str(home / "objects")]
        with log.open("wb") as out:
            self.process = subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=out, stderr=out)
        deadline = time.monotonic() + 60
        # The line in the log proves that the port is this server's.
        while f"API: {self.endpoint}" not in log.read_text() or curl(f"{self.endpoint}/{BUCKET}", "-XPUT").returncode:
            if self.process.poll() is not None or time.monotonic() > deadline:
                self.stop()
                raise RuntimeError(f"MinIO did not start: {log.read_text()}")
            time.sleep(0.1)

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    @contextlib.contextmanager
    def hanging(self) -> Iterator[None]:
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def keys(self, folder: str) -> list[str]:
        """The first thousand keys in a folder below the prefix."""
        prefix = f"test/{folder}/".replace("/", "%2F")
        listing = curl(f"{self.endpoint}/{BUCKET}?list-type=2&prefix={prefix}")
        listing.check_returncode()
        return re.findall("<Key>([^<]*)</Key>", listing.stdout.decode())

    def download(self, key: str, file: Path) -> None:
        curl(f"{self.endpoint}/{BUCKET}/{key}", f"-o{file}").check_returncode()

    def upload(self, key: str, file: Path) -> None:
        curl(f"{self.endpoint}/{BUCKET}/{key}", f"-T{file}").check_returncode()

    def overwrite(self, key: str) -> None:
        curl(f"{self.endpoint}/{BUCKET}/{key}", "-XPUT", "-drotten").check_returncode()

    def delete(self, key: str) -> None:
        curl(f"{self.endpoint}/{BUCKET}/{key}", "-XDELETE").check_returncode()

    def env(self, endpoint: str | None = None) -> dict[str, str]:
        """The environment of `graven restore`."""
        keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET}
        return keys | {"AWS_ENDPOINT_URL": endpoint or self.endpoint, "AWS_REGION": "us-east-1"}

    def set_secret(self, secret: str) -> None:
        """Changes the secret with which nodes sign. The server refuses all but `SECRET`."""
        new = self.credentials.with_suffix(".new")
        new.write_text(f"AWS_ACCESS_KEY_ID={KEY}\nAWS_SECRET_ACCESS_KEY={secret}\n")
        new.rename(self.credentials)

    def settings(self, endpoint: str | None = None) -> list[str]:
        values = {"url": URL, "endpoint": endpoint or self.endpoint, "credentials": self.credentials}
        return [f"bucket.{key}={value}" for key, value in values.items()]
