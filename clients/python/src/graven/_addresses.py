"""The address of a node: the way to reach it, and the head of its requests. No I/O."""

import base64
import functools
import ipaddress
import os
import re
import ssl
import urllib.request
from collections.abc import Mapping
from dataclasses import dataclass, field
from urllib.parse import SplitResult, quote, unquote, urlsplit

import certifi

from ._results import Error, Json

# A node refuses a longer head.
HEAD_BYTES_MAX = 64 << 10
_PORTS = {"http": 80, "https": 443}
_UNRESERVED = re.compile(r"[\w.~-]*", re.ASCII)
_HEADER_VALUE = re.compile(r"[\t -~]*")


@dataclass
class Endpoint:
    host: str
    port: int
    # The time of the last failure to connect, for each IP address of the host that has not worked since.
    failed_at: dict[str, float] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Address:
    def __init__(self, text: str, token: str | None, tls: ssl.SSLContext | None) -> None:
        """Without `tls`, an address with https trusts the public authorities."""
        try:
            url = urlsplit(text)
            self.node = _endpoint(url)
        except ValueError:
            shown = re.sub(r"^(\w+://)?.*@", r"\1", text)
            raise Error("usage", f"{shown!r} is not the address of a node, such as http://localhost:5472") from None

        self.tls = (tls or _public_authorities(*_authority_paths())) if url.scheme == "https" else None
        host = str(self.node).removesuffix(f":{_PORTS[url.scheme]}")
        self._origin = f"{url.scheme}://{host}"
        self._prefix = quote(url.path.rstrip("/"), safe="/%:@!$&'()*+,;=")
        self._headers = f"host: {host}\r\nuser-agent: graven-python\r\n"
        if credentials := _basic_credentials(url) or (token and f"Bearer {token}"):
            self._headers += f"authorization: {credentials}\r\n"

        # The node, or a proxy.
        self.first_hop = self.node
        # Set for a proxy with https.
        self.proxy_tls: ssl.SSLContext | None = None
        # The request that makes a proxy open a tunnel to the node.
        self.tunnel_request: bytes | None = None
        if proxy := _proxy_for(url.scheme, self.node):
            self._use_proxy(proxy)

    def __str__(self) -> str:
        return self._origin if self.first_hop is self.node else f"{self._origin} through the proxy {self.first_hop}"

    def head(self, method: str, path: str, query: Json, headers: Mapping[str, str], body_bytes: int) -> bytes:
        """Encodes the head of a request. Leaves out parameters that are None."""
        try:
            search = "&".join([f"{name}={_parameter(value)}" for name, value in query.items() if value is not None])
        except ValueError as cause:
            raise Error("usage", f"the request cannot be sent: {cause}") from cause

        head = f"{method} {self._prefix}{path}{search and '?'}{search} HTTP/1.1\r\n{self._headers}"
        for name, value in headers.items():
            if not _HEADER_VALUE.fullmatch(value):
                raise Error("usage", f"the request cannot be sent: its {name} {value!r} is not printable ASCII")
            head += f"{name}: {value}\r\n"
        head += "\r\n" if method == "GET" else f"content-length: {body_bytes}\r\n\r\n"

        if len(head) > HEAD_BYTES_MAX:
            raise Error("usage", f"the request cannot be sent: its names and options exceed {HEAD_BYTES_MAX} bytes")
        return head.encode()

    def _use_proxy(self, text: str) -> None:
        try:
            url = urlsplit(text if "://" in text else f"http://{text}")
            self.first_hop = _endpoint(url)
        except ValueError:
            # The proxy's URL may have a password, so the message does not repeat it.
            problem = f"the environment's proxy for {self._origin} is not of the form http[s]://HOST:PORT"
            raise Error("usage", f"{problem}; change it, or add {self.node.host} to NO_PROXY") from None

        if url.scheme == "https":
            self.proxy_tls = _proxy_authorities(*_authority_paths())

        credentials = _basic_credentials(url)
        login = f"proxy-authorization: {credentials}\r\n" if credentials else ""
        if self.tls:
            self.tunnel_request = f"CONNECT {self.node} HTTP/1.1\r\nhost: {self.node}\r\n{login}\r\n".encode()
        else:
            self._prefix = self._origin + self._prefix
            self._headers += login


def trusting(file: str | os.PathLike[str] | None, directory: str | None = None) -> ssl.SSLContext:
    """A context that trusts these authorities. They may be intermediates, as Python allows by itself from 3.13 on."""
    context = ssl.create_default_context(cafile=file, capath=directory)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def _endpoint(url: SplitResult) -> Endpoint:
    host = (url.hostname or "").encode("idna").decode()
    if url.scheme not in _PORTS or not re.fullmatch(r"[!-~]+", host) or url.query or url.fragment:
        raise ValueError(url)
    return Endpoint(host, url.port or _PORTS[url.scheme])


def _basic_credentials(url: SplitResult) -> str | None:
    if not url.username and not url.password:
        return None
    login = f"{unquote(url.username or '')}:{unquote(url.password or '')}"
    return f"Basic {base64.b64encode(login.encode()).decode()}"


def _proxy_for(scheme: str, node: Endpoint) -> str | None:
    """The proxy that the environment names. A proxy would take a loopback address for its own."""
    if _is_loopback(node.host):
        return None

    proxies = urllib.request.getproxies()
    proxy = proxies.get(scheme) or proxies.get("all")
    if not proxy or urllib.request.proxy_bypass(str(node)):
        return None

    # urllib finds neither an IPv6 address without brackets, nor `*` in a list.
    exempt = {name.strip().lower() for name in proxies.get("no", "").split(",")}
    return proxy if exempt.isdisjoint(["*", node.host]) else None


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return f".{host}".endswith(".localhost")


def _authority_paths() -> tuple[str | None, str | None]:
    return os.environ.get("SSL_CERT_FILE") or None, os.environ.get("SSL_CERT_DIR") or None


# Loading takes tens of milliseconds, so all addresses share the result.
@functools.lru_cache(maxsize=1)
def _public_authorities(file: str | None, directory: str | None) -> ssl.SSLContext:
    return _load_authorities(file, directory)


@functools.lru_cache(maxsize=1)
def _proxy_authorities(file: str | None, directory: str | None) -> ssl.SSLContext:
    """A proxy is no part of the cluster: `ca` does not apply, and it is shown no client certificate."""
    context = _load_authorities(file, directory)
    context.load_default_certs()
    if file or directory:
        context.load_verify_locations(certifi.where())
    return context


def _load_authorities(file: str | None, directory: str | None) -> ssl.SSLContext:
    try:
        return trusting(file or (None if directory else certifi.where()), directory)
    except OSError as cause:
        raise Error("usage", f"cannot load the authorities in {file or directory or 'certifi'}: {cause}") from cause


def _parameter(value: object) -> str:
    if isinstance(value, int):
        return str(value).lower()
    text = str(value)
    return text if _UNRESERVED.fullmatch(text) else quote(text, safe="")
