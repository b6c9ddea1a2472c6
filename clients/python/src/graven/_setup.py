"""Failed connections that no retry cures, because an address or a certificate is wrong. No I/O."""

import re
import ssl

from ._connections import ConnectError, ProxyError, TunnelRefusedError
from ._responses import TlsExpectedError
from ._results import Error

# OpenSSL's names of failures. In TLS 1.3 the refusal of a client's certificate arrives only at the first read, but the
# node has read no request.
_CERTIFICATE_REFUSED = re.compile(r"ALERT_(\w*CERTIFICATE|UNKNOWN_CA|ACCESS_DENIED|DECRYPT_ERROR)")
_NOT_TLS = re.compile(r"WRONG_VERSION_NUMBER|PACKET_LENGTH_TOO_LONG|RECORD_LAYER_FAILURE")
_NO_AGREEMENT = re.compile(r"ALERT_(PROTOCOL_VERSION|HANDSHAKE_FAILURE)")
# The code of a chain that ends at a trusted intermediate, in a context that demands a root.
_UNABLE_TO_GET_ISSUER = 2


class SetupError(Error):
    """A connection cannot be made with the client's settings."""


def fails_every_request(error: Error) -> bool:
    """Whether the error has nothing to do with the content of its request."""
    return isinstance(error, SetupError) or error.code == "unauthenticated"


def diagnose(failure: Exception, message: str) -> SetupError | None:
    """Adds a code and advice to the message of a failed attempt. Returns None if a retry may help."""
    is_unsent = isinstance(failure, ConnectError)
    cause = failure.__cause__ if is_unsent else failure
    peer = "proxy" if isinstance(failure, ProxyError) else "node"
    reason = str(cause) if isinstance(cause, ssl.SSLError) else ""

    if is_unsent and isinstance(cause, ssl.SSLCertVerificationError):
        setting = "SSL_CERT_FILE" if isinstance(failure, ProxyError) else "`ca`"
        advice = f"check {setting} and the {peer}'s address"
        if getattr(cause, "verify_code", None) == _UNABLE_TO_GET_ISSUER:
            advice += "; an SSLContext trusts an intermediate only with VERIFY_X509_PARTIAL_CHAIN"
        return SetupError("unauthenticated", f"{message}; {advice}")
    if _CERTIFICATE_REFUSED.search(reason):
        advice = f"the {peer} refuses the client's certificate: check its expiry and its authority"
        return SetupError("unauthenticated", f"{message}; {advice}")

    if isinstance(cause, TlsExpectedError):
        return SetupError("usage", f"{message}; begin its address with https://")
    if is_unsent and _NOT_TLS.search(reason):
        return SetupError("usage", f"{message}; the {peer}'s port has no TLS: check it, or use http://")
    if is_unsent and _NO_AGREEMENT.search(reason):
        return SetupError("usage", f"{message}; the {peer} refuses the client's versions or settings of TLS")

    if isinstance(cause, TunnelRefusedError) and cause.status == 407:
        return SetupError("unauthenticated", f"{message}; check the user and password in the proxy's address")
    if isinstance(cause, TunnelRefusedError) and cause.status == 403:
        return SetupError("forbidden", f"{message}; allow the node's port there, or add the node to NO_PROXY")
    return None
