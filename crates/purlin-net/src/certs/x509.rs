//! Parses X.509 certificates: subject, issuer and validity period.
//!
//! This module makes no trust decisions: rustls verifies certificates. The parsed fields are used
//! for display (`purlin cert show`), for expiry warnings, and for issuing certificates under an
//! authority that another tool created.

use std::time::Duration;

use purlin_core::WallTime;
use rcgen::{PublicKeyData as _, SigningKey as _};
use rustls::pki_types::{
    CertificateDer,
    pem::{self, PemObject as _},
};
use x509_cert::{
    certificate::{CertificateInner, Raw},
    der::{
        DateTime, Decode as _, Encode as _,
        asn1::{Any, BitString},
        pem::{LineEnding, encode_string as pem_text},
    },
    ext::pkix::{SubjectAltName, SubjectKeyIdentifier, name::GeneralName},
    name::Name,
    time::Time,
};

/// A certificate parsed without profile checks, such as the length of the serial number. Every
/// certificate that rustls accepts must be readable here too.
pub(super) type Certificate = CertificateInner<Raw>;

/// The subject, issuer, DNS names and validity period of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateSummary {
    /// The subject's common name: the node name or, for an authority, the cluster name. Without a
    /// common name, this is the whole subject, such as `O=SPIRE,C=US`. If the subject is empty, it
    /// is the first alternative name.
    pub subject: String,
    /// The issuer's common name, or its whole name if it has none.
    pub issuer: String,
    /// The DNS names that the certificate is valid for.
    pub names: Vec<String>,
    /// Start of the validity period.
    pub not_before: WallTime,
    /// End of the validity period.
    pub not_after: WallTime,
}

impl CertificateSummary {
    /// Reads the first certificate of a PEM text.
    ///
    /// # Errors
    /// A message that describes why the certificate cannot be parsed.
    pub fn of_pem(pem: &str) -> Result<Self, String> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes())
            .map_err(|error| describe_pem_error(&error).to_owned())?;
        Self::of_der(&der)
    }

    /// Reads a certificate.
    ///
    /// # Errors
    /// A message that describes why the certificate cannot be parsed.
    pub fn of_der(der: &CertificateDer<'_>) -> Result<Self, String> {
        let certificate = parse(der)?;
        let certificate = certificate.tbs_certificate();
        // Treat a malformed extension as having no names. rustls refuses such a certificate.
        let alternatives = certificate.get_extension::<SubjectAltName>().ok().flatten();
        let alternatives = alternatives.map(|(_, names)| names.0).unwrap_or_default();
        let names: Vec<_> = alternatives
            .iter()
            .filter_map(|name| match name {
                GeneralName::DnsName(name) => Some(name.as_str().to_owned()),
                _ => None,
            })
            .collect();
        let uris = alternatives.iter().filter_map(|name| match name {
            GeneralName::UniformResourceIdentifier(uri) => Some(uri.as_str().to_owned()),
            _ => None,
        });
        let subject = match certificate.subject().is_empty() {
            true => names.iter().cloned().chain(uris).next().unwrap_or_default(),
            false => title(certificate.subject()),
        };
        Ok(Self {
            subject,
            issuer: title(certificate.issuer()),
            names,
            not_before: wall_time(certificate.validity().not_before),
            not_after: wall_time(certificate.validity().not_after),
        })
    }

    /// The remaining validity at `now`, in milliseconds; zero once expired.
    #[must_use]
    pub fn valid_for_millis(&self, now: WallTime) -> u64 {
        self.not_after.as_millis().saturating_sub(now.as_millis())
    }
}

/// The fields of an authority's certificate that are needed to issue certificates under it.
#[derive(Debug)]
pub(super) struct AuthorityName {
    /// Its subject, in DER. Verifiers compare the bytes.
    pub(super) subject: Vec<u8>,
    pub(super) certificate: CertificateDer<'static>,
    /// Its subject key identifier, if it has one.
    pub(super) key_id: Option<Vec<u8>>,
    pub(super) not_after: WallTime,
}

impl AuthorityName {
    /// Reads the certificate that belongs to `key` out of a PEM text, which may hold others: the
    /// previous authority, for instance.
    pub(super) fn of_pem(pem: &str, key: &rcgen::KeyPair) -> Result<Self, String> {
        let mut found = 0;
        for der in CertificateDer::pem_slice_iter(pem.as_bytes()) {
            let der = der.map_err(|error| describe_pem_error(&error).to_owned())?;
            let certificate = parse(&der)?;
            let certificate = certificate.tbs_certificate();
            found += 1;
            let public_key = &certificate.subject_public_key_info().subject_public_key;
            if public_key.raw_bytes() != key.der_bytes() {
                continue;
            }
            let key_id = certificate.get_extension::<SubjectKeyIdentifier>().ok().flatten();
            return Ok(Self {
                subject: certificate.subject().to_der().map_err(|error| error.to_string())?,
                certificate: der,
                key_id: key_id.map(|(_, id)| id.0.as_bytes().to_vec()),
                not_after: wall_time(certificate.validity().not_after),
            });
        }
        Err(match found {
            0 => "the file contains no PEM certificate".to_owned(),
            _ => "none of its certificates belongs to the authority's key".to_owned(),
        })
    }

    /// Makes this authority the issuer of `certificate` (DER), signs that again with `key`, and
    /// returns it as PEM.
    ///
    /// rcgen's own names hold one attribute of each type; the authorities of many companies have
    /// several, as in `DC=shop,DC=example`.
    pub(super) fn issue(&self, certificate: &[u8], key: &rcgen::KeyPair) -> Result<String, String> {
        sign_with(certificate, ISSUER, &self.subject, key)
    }

    /// Reissues the first certificate in `pem` with the public key of the first certificate in
    /// `owner`.
    pub(super) fn issue_for(
        &self,
        pem: &str,
        owner: &str,
        key: &rcgen::KeyPair,
    ) -> Result<String, String> {
        let read = |pem: &str| {
            CertificateDer::from_pem_slice(pem.as_bytes())
                .map_err(|error| describe_pem_error(&error).to_owned())
        };
        let owner = parse(&read(owner)?)?;
        let public_key = owner.tbs_certificate().subject_public_key_info().to_der();
        let public_key = public_key.map_err(|error| error.to_string())?;
        sign_with(&read(pem)?, PUBLIC_KEY, &public_key, key)
    }
}

/// Field positions in `TBSCertificate ::= SEQUENCE { version, serialNumber, signature, issuer,
/// validity, subject, subjectPublicKeyInfo, … }`.
pub(super) const ISSUER: usize = 3;
#[cfg(test)]
pub(super) const SUBJECT: usize = 5;
const PUBLIC_KEY: usize = 6;

/// Puts `value` (DER) into a field of `certificate` (DER), signs that with `key` and returns it as
/// PEM.
pub(super) fn sign_with(
    certificate: &[u8],
    field: usize,
    value: &[u8],
    key: &rcgen::KeyPair,
) -> Result<String, String> {
    let faulty = |error: x509_cert::der::Error| error.to_string();
    // Certificate ::= SEQUENCE { tbsCertificate, signatureAlgorithm, signature }
    let mut certificate = Vec::<Any>::from_der(certificate).map_err(faulty)?;
    let signed = certificate[0].to_der().map_err(faulty)?;
    let mut signed = Vec::<Any>::from_der(&signed).map_err(faulty)?;
    signed[field] = Any::from_der(value).map_err(faulty)?;
    let signed = signed.to_der().map_err(faulty)?;
    let signature = key.sign(&signed).map_err(|error| error.to_string())?;
    let signature = BitString::from_bytes(&signature).and_then(|bits| bits.to_der());
    certificate[0] = Any::from_der(&signed).map_err(faulty)?;
    certificate[2] = signature.and_then(|der| Any::from_der(&der)).map_err(faulty)?;
    let certificate = certificate.to_der().map_err(faulty)?;
    pem_text("CERTIFICATE", LineEnding::LF, &certificate).map_err(|error| error.to_string())
}

/// Describes a PEM error with a fixed text. The parser's own errors quote input lines, and a line
/// of a private key must not reach a log.
pub(crate) fn describe_pem_error(error: &pem::Error) -> &'static str {
    match error {
        pem::Error::IllegalSectionStart { .. } => {
            "`-----BEGIN ...-----` is not on a separate line: the file has lost its line breaks"
        }
        pem::Error::MissingSectionEnd { .. } => {
            "the line `-----END ...-----` is missing: the file is truncated or has lost its line breaks"
        }
        pem::Error::Base64Decode(_) => "the text between BEGIN and END is not valid base64",
        pem::Error::NoItemsFound => "the file has no PEM section of the expected type",
        _ => "the file is not in PEM format",
    }
}

pub(super) fn parse(der: &CertificateDer<'_>) -> Result<Certificate, String> {
    Certificate::from_der(der).map_err(|error| format!("the certificate is malformed: {error}"))
}

/// The common name, or the whole name in the form of RFC 4514.
pub(super) fn title(name: &Name) -> String {
    match name.common_name() {
        Ok(Some(common)) => common.value().into_owned(),
        _ => name.to_string(),
    }
}

/// Formats `at` as a UTC date and time, such as `2026-11-20 05:43:26Z`.
#[must_use]
pub fn date(at: WallTime) -> String {
    match DateTime::from_unix_duration(Duration::from_millis(at.as_millis())) {
        Ok(date) => date.to_string().replace('T', " "),
        Err(_) => "after the year 9999".to_owned(),
    }
}

pub(super) fn wall_time(time: Time) -> WallTime {
    let millis = time.to_unix_duration().as_millis();
    WallTime::from_millis(u64::try_from(millis).expect("a date has at most four digits of year"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn hostile_der_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            drop(CertificateSummary::of_der(&CertificateDer::from(bytes)));
        }
    }

    #[test]
    fn dates_are_formatted_in_utc() {
        let at = |seconds: u64| date(WallTime::from_millis(seconds * 1000));
        assert_eq!(at(951_782_400), "2000-02-29 00:00:00Z");
        assert_eq!(at(1_763_617_920), "2025-11-20 05:52:00Z");
        assert_eq!(date(WallTime::from_millis(u64::MAX)), "after the year 9999");
    }
}
