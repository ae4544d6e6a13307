//! Classifies and explains the certificates that a handshake refuses. No I/O.

use rustls::{AlertDescription, CertificateError, Error};

/// Why this node refused a peer's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum CertificateFault {
    /// Its validity period has ended.
    Expired,
    /// Its validity period has not begun.
    NotYetValid,
    /// It is self-signed, or no trusted authority signed it.
    UnknownAuthority,
    /// It is not for the node that the peer claims to be.
    WrongName,
    /// A revocation list revokes it.
    Revoked,
    /// It is missing, malformed, or not for both server and client authentication.
    Unusable,
}

impl CertificateFault {
    pub(crate) const ALL: [Self; 6] = [
        Self::Expired,
        Self::NotYetValid,
        Self::UnknownAuthority,
        Self::WrongName,
        Self::Revoked,
        Self::Unusable,
    ];

    /// A short word for metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Expired => "expired",
            Self::NotYetValid => "not_yet_valid",
            Self::UnknownAuthority => "unknown_authority",
            Self::WrongName => "wrong_name",
            Self::Revoked => "revoked",
            Self::Unusable => "unusable",
        }
    }

    /// Returns `None` if `error` is not about the peer's certificate.
    pub(crate) fn of(error: &Error) -> Option<Self> {
        let error = match error {
            Error::InvalidCertificate(error) => error,
            Error::NoCertificatesPresented => return Some(Self::Unusable),
            _ => return None,
        };
        Some(match error {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => Self::Expired,
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                Self::NotYetValid
            }
            // The signature is bad if another authority has the same name.
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                Self::UnknownAuthority
            }
            // `openssl req -x509` marks a self-signed certificate as an authority.
            CertificateError::Other(other)
                if other.0.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity) =>
            {
                Self::UnknownAuthority
            }
            _ => Self::Unusable,
        })
    }
}

/// Describes a failed TLS handshake, with the remedy if a certificate caused it.
pub(crate) fn explain(error: &Error) -> String {
    let advice = match (CertificateFault::of(error), error) {
        (Some(CertificateFault::Expired), _) => {
            "the peer's certificate has expired: renew it with `purlin cert renew`"
        }
        (Some(CertificateFault::NotYetValid), _) => {
            "the peer's certificate is not valid yet: check the clocks of this node and the issuer"
        }
        (Some(CertificateFault::UnknownAuthority), _) => {
            "the peer's certificate is self-signed or of another authority: compare tls.ca on both nodes"
        }
        (Some(_), _) => "the peer needs a certificate for server and client authentication",
        (
            None,
            Error::AlertReceived(
                AlertDescription::BadCertificate
                | AlertDescription::CertificateExpired
                | AlertDescription::CertificateUnknown
                | AlertDescription::DecryptError
                | AlertDescription::UnknownCA
                | AlertDescription::UnsupportedCertificate,
            ),
        ) => "the peer refused this node's certificate: its log has the reason",
        (None, _) => return error.to_string(),
    };
    format!("{advice} ({error})")
}
