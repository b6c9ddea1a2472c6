"""An outside authority, made with OpenSSL as docs/install/certificates.md describes."""

import ssl
import subprocess
from pathlib import Path

from nodes import HOST


class Authority:
    """A root, an intermediate, and a certificate of that intermediate for loopback."""

    def __init__(self, home: Path) -> None:
        self.home = home
        signs = ["basicConstraints=critical,CA:TRUE", "keyUsage=critical,keyCertSign"]
        self.root = self.issue("root", None, signs)
        self.intermediate = self.issue("issuing", "root", signs)
        # Another intermediate of the same root, which has signed nothing.
        self.sibling = self.issue("sibling", "root", signs)

        self.chain = self.issue("leaf", "issuing", ["basicConstraints=CA:FALSE", f"subjectAltName=IP:{HOST}"])
        self.chain.write_text(self.chain.read_text() + self.intermediate.read_text())
        self.key = home / "leaf.key"

    def issue(self, name: str, issuer: str | None, extensions: list[str]) -> Path:
        command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc"]
        command += ["-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.crt"]
        if issuer:
            command += ["-CA", f"{issuer}.crt", "-CAkey", f"{issuer}.key"]
        for extension in extensions:
            command += ["-addext", extension]

        subprocess.run(command, cwd=self.home, capture_output=True, check=True)
        return self.home / f"{name}.crt"

    def server_context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.chain, self.key)
        return context
