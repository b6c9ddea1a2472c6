//! TLS alerts, with which one side of a handshake says why it refuses the other side.

use quinn::ConnectionError;

use super::verifier::sentence;

/// The TLS alert that ended a connection.
pub(crate) struct Alert {
    number: u64,
    /// Whether this side sent the alert.
    pub(crate) is_ours: bool,
    pub(crate) sentence: String,
}

impl Alert {
    /// Extracts the TLS alert from a connection error; `None` if the connection ended for another
    /// reason.
    pub(crate) fn of(error: &ConnectionError) -> Option<Alert> {
        let (code, is_ours, sentence) = match error {
            ConnectionError::TransportError(error) => (u64::from(error.code), true, sentence(&error.reason)),
            ConnectionError::ConnectionClosed(close) => {
                (u64::from(close.error_code), false, sentence(&String::from_utf8_lossy(&close.reason)))
            }
            _ => return None,
        };
        // RFC 9001, 4.8: QUIC reports a TLS alert as the error code 0x100 plus the alert's number.
        let number = code.checked_sub(0x100).filter(|number| *number < 0x100)?;
        Some(Alert { number, is_ours, sentence })
    }

    /// Whether the sender of the alert refused the other side's certificate.
    pub(crate) fn is_about_certificate(&self) -> bool {
        CERTIFICATE_ALERTS.contains(&self.number)
    }

    /// Whether the two sides have no protocol (ALPN name) in common.
    #[cfg(feature = "peer")]
    pub(crate) fn is_no_common_protocol(&self) -> bool {
        self.number == 120
    }
}

/// The TLS alert numbers that mean a refused certificate. In order: bad, unsupported, revoked,
/// expired and unknown certificate; unknown_ca; access_denied; decrypt_error (a signature that does
/// not match the certificate); certificate_required.
const CERTIFICATE_ALERTS: [u64; 9] = [42, 43, 44, 45, 46, 48, 49, 51, 116];
