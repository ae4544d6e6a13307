//! Certificate revocation lists (RFC 5280, section 5): reading, verifying and signing them.
//!
//! A standard entry names a serial number, but an authority keeps no record of the certificates
//! that it issued, and a renewal gives a second certificate to the same key. So a list can also
//! revoke a node by name, in a non-critical extension that other tools ignore:
//!
//! ```text
//! RevokedNodes ::= SEQUENCE OF SEQUENCE { name UTF8String, revokedAt INTEGER -- Unix seconds }
//! ```

use std::{
    collections::BTreeMap,
    fmt,
    path::Path,
    time::{Duration, SystemTime},
};

use purlin_core::{NodeName, WallTime, text::hex};
use rcgen::{CertificateRevocationListParams, KeyIdMethod, SigningKey as _};
use ring::digest;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, pem::PemObject as _};
use x509_cert::{
    certificate::Raw,
    crl::{CertificateList, RevokedCert, TbsCertList},
    der::{
        self, DateTime, Decode as _, Encode as _, Tag, Tagged as _,
        asn1::{Any, BitString, ObjectIdentifier, OctetString},
        pem::{LineEnding, encode_string},
    },
    ext::Extension,
    name::Name,
    serial_number::SerialNumber,
    time::Time,
};

use super::{Authority, BACKDATED, CertError, CertificateSummary, describe_pem_error, x509};

/// The maximum size of one list in DER, which is about 25,000 entries.
pub const LIST_BYTES_MAX: usize = 1 << 20;

/// The extension `RevokedNodes`: a random UUID under the arc for identifiers derived from UUIDs.
const REVOKED_NODES: ObjectIdentifier = ObjectIdentifier::new_unwrap(
    "1.2.840.113556.1.8000.2554.32408.36386.57619.16691.41617.16302572.556659",
);

/// The SHA-256 hash of a list's DER.
pub(crate) type ListId = [u8; 32];

/// What [`Authority::revoke`] adds to a list.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Revoke<'a> {
    /// Every certificate that was issued for this node until now, to the second.
    Node(&'a NodeName),
    /// The first certificate of this PEM text.
    Certificate(&'a str),
}

/// A parsed revocation list. Parsing does not verify the signature.
#[derive(Clone)]
pub struct RevocationList {
    der: Vec<u8>,
    id: ListId,
    issuer: Name,
    issued_at: WallTime,
    /// The revocation time of each serial number.
    serials: BTreeMap<Vec<u8>, WallTime>,
    /// The latest revocation time of each node name.
    nodes: BTreeMap<String, WallTime>,
}

impl fmt::Debug for RevocationList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RevocationList({} entries by {})", self.entries(), self.issuer())
    }
}

impl RevocationList {
    /// Reads all lists of a PEM file. A missing or empty file has none.
    ///
    /// # Errors
    /// [`CertError`], naming the file.
    pub fn read(path: &Path) -> Result<Vec<Self>, CertError> {
        let malformed = |why| CertError::Malformed { path: path.to_owned(), why };
        let text = match super::read(path) {
            Err(CertError::Io { error, .. }) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok(Vec::new());
            }
            Err(CertError::Malformed { why, .. }) => {
                return Err(malformed(format!(
                    "{why}; convert a list in DER with `openssl crl -inform DER`"
                )));
            }
            text => text?,
        };
        Self::of_pem(&text).map_err(malformed)
    }

    /// Parses all lists of a PEM text. An empty text has none.
    ///
    /// # Errors
    /// A message that describes why the text cannot be parsed.
    pub fn of_pem(pem: &str) -> Result<Vec<Self>, String> {
        let mut lists = Vec::new();
        for der in CertificateRevocationListDer::pem_slice_iter(pem.as_bytes()) {
            lists.push(Self::of_der(&der.map_err(|error| describe_pem_error(&error))?)?);
        }
        if lists.is_empty() && !pem.trim().is_empty() {
            return Err("it has no section `-----BEGIN X509 CRL-----`".to_owned());
        }
        Ok(lists)
    }

    pub(crate) fn of_der(der: &[u8]) -> Result<Self, String> {
        if der.len() > LIST_BYTES_MAX {
            let bytes = der.len();
            return Err(format!("revocation list of {bytes} bytes exceeds limit {LIST_BYTES_MAX}"));
        }
        Self::decode(der).map_err(|error| format!("the revocation list is malformed: {error}"))
    }

    fn decode(der: &[u8]) -> der::Result<Self> {
        let [signed, ..] = fields_of::<3>(der)?;
        let mut fields: Vec<Any> = Vec::from_der(&signed.to_der()?)?;
        // Version 1, which `openssl ca -gencrl` writes by default, omits the version field.
        if fields.first().is_some_and(|first| first.tag() != Tag::Integer) {
            fields.insert(0, Any::encode_from(&0_u8)?);
        }
        let list = TbsCertList::<Raw>::from_der(&fields.to_der()?)?;
        let mut nodes = BTreeMap::new();
        for extension in list.crl_extensions.iter().flatten() {
            if extension.extn_id == REVOKED_NODES {
                for entry in Vec::<Any>::from_der(extension.extn_value.as_bytes())? {
                    let [name, at] = fields_of(&entry.to_der()?)?;
                    let at = WallTime::from_millis(at.decode_as::<u64>()?.saturating_mul(1000));
                    nodes.insert(name.decode_as::<String>()?, at);
                }
            }
        }
        let serials = list.revoked_certificates.iter().flatten().map(|entry| {
            (entry.serial_number.as_bytes().to_vec(), x509::wall_time(entry.revocation_date))
        });
        let id = digest::digest(&digest::SHA256, der);
        Ok(Self {
            der: der.to_vec(),
            id: *id.as_ref().first_chunk().expect("SHA-256 has 32 bytes"),
            issued_at: x509::wall_time(list.this_update),
            serials: serials.collect(),
            issuer: list.issuer,
            nodes,
        })
    }

    /// Encodes the list as PEM.
    #[must_use]
    pub fn to_pem(&self) -> String {
        encode_string("X509 CRL", LineEnding::LF, &self.der).expect("a list has at most 1 MiB")
    }

    /// The common name of the authority that claims to have signed the list.
    #[must_use]
    pub fn issuer(&self) -> String {
        x509::title(&self.issuer)
    }

    /// When the list was signed.
    #[must_use]
    pub fn issued_at(&self) -> WallTime {
        self.issued_at
    }

    /// The revoked nodes, each with the time of its latest revocation.
    pub fn nodes(&self) -> impl Iterator<Item = (&str, WallTime)> {
        self.nodes.iter().map(|(name, at)| (name.as_str(), *at))
    }

    /// The revoked serial numbers in hexadecimal, each with the time of its revocation.
    pub fn serials(&self) -> impl Iterator<Item = (String, WallTime)> {
        self.serials.iter().map(|(serial, at)| (hex(serial).to_uppercase(), *at))
    }

    /// The number of revoked nodes and serial numbers.
    #[must_use]
    pub fn entries(&self) -> usize {
        self.nodes.len() + self.serials.len()
    }

    /// Returns when the list revoked the first certificate of `pem`, if it did.
    #[must_use]
    pub fn revokes(&self, pem: &str) -> Option<WallTime> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        self.revoked_at(&CertificateId::of(&der)?)
    }

    pub(crate) fn revoked_at(&self, certificate: &CertificateId) -> Option<WallTime> {
        let by_serial = self.serials.get(&certificate.serial);
        let by_serial = by_serial.filter(|_| certificate.issuer == self.issuer);
        let by_name = certificate.names.iter().filter_map(|name| self.nodes.get(name));
        by_name.filter(|at| certificate.issued_at <= **at).chain(by_serial).next().copied()
    }

    /// Whether this list revokes everything that `other` revokes.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        self.issuer == other.issuer
            && other.serials.keys().all(|serial| self.serials.contains_key(serial))
            && other.nodes.iter().all(|(name, at)| self.nodes.get(name) >= Some(at))
    }

    pub(crate) fn id(&self) -> ListId {
        self.id
    }

    pub(crate) fn der(&self) -> &[u8] {
        &self.der
    }

    /// Whether the list has the subject of `authority` as its issuer, and its signature.
    pub(crate) fn is_signed_by(&self, authority: &CertificateDer<'_>) -> bool {
        let Ok(authority) = x509::parse(authority) else { return false };
        let authority = authority.tbs_certificate();
        let key = authority.subject_public_key_info();
        let verify = || -> der::Result<bool> {
            let [signed, algorithm, signature] = fields_of(&self.der)?;
            let (signed, signature) = (signed.to_der()?, signature.decode_as::<BitString>()?);
            // With unused bits, anyone could derive further lists from one signature.
            let Some(signature) = signature.as_bytes() else { return Ok(false) };
            if algorithm.tag() != Tag::Sequence {
                return Ok(false);
            }
            let (key_type, key) = (Any::encode_from(&key.algorithm)?, &key.subject_public_key);
            Ok(crate::tls::ring().signature_verification_algorithms.all.iter().any(|known| {
                *known.signature_alg_id() == *algorithm.value()
                    && *known.public_key_alg_id() == *key_type.value()
                    && known.verify_signature(key.raw_bytes(), &signed, signature).is_ok()
            }))
        };
        *authority.subject() == self.issuer && verify().unwrap_or(false)
    }
}

/// Splits a sequence of exactly `N` fields.
fn fields_of<const N: usize>(der: &[u8]) -> der::Result<[Any; N]> {
    Vec::<Any>::from_der(der)?.try_into().map_err(|_fields| der::ErrorKind::Failed.into())
}

/// The fields of a certificate by which a list can revoke it.
#[derive(Debug)]
pub(crate) struct CertificateId {
    issuer: Name,
    serial: Vec<u8>,
    pub(crate) names: Vec<String>,
    /// The time of issue, if [`Authority::issue`] set the validity period.
    issued_at: WallTime,
}

impl CertificateId {
    pub(crate) fn of(der: &CertificateDer<'_>) -> Option<Self> {
        let (certificate, summary) =
            (x509::parse(der).ok()?, CertificateSummary::of_der(der).ok()?);
        let certificate = certificate.tbs_certificate();
        let backdated = BACKDATED.as_secs() * 1000;
        Some(Self {
            issuer: certificate.issuer().clone(),
            serial: certificate.serial_number().as_bytes().to_vec(),
            names: summary.names,
            issued_at: WallTime::from_millis(summary.not_before.as_millis() + backdated),
        })
    }
}

impl Authority {
    /// Signs a list that revokes `targets` and every entry of this authority's lists in `lists`.
    /// Returns the lists of other authorities, followed by the new list.
    ///
    /// # Errors
    /// [`CertError::Revoke`], including when another authority issued a target.
    pub fn revoke(
        &self,
        lists: Vec<RevocationList>,
        targets: &[Revoke<'_>],
        now: WallTime,
    ) -> Result<Vec<RevocationList>, CertError> {
        let (own, mut lists): (Vec<_>, Vec<_>) =
            lists.into_iter().partition(|list| list.is_signed_by(&self.name.certificate));
        let now = WallTime::from_millis(now.as_millis() / 1000 * 1000);
        let issued_at = own.iter().map(RevocationList::issued_at).fold(now, WallTime::max);
        let (mut serials, mut nodes) = (BTreeMap::new(), BTreeMap::new());
        let mut add_node = |name: String, at: WallTime| {
            let latest = nodes.entry(name).or_insert(at);
            *latest = at.max(*latest);
        };
        for list in own {
            serials.extend(list.serials);
            list.nodes.into_iter().for_each(|(name, at)| add_node(name, at));
        }
        for target in targets {
            match target {
                Revoke::Node(name) => add_node(name.to_string(), now),
                Revoke::Certificate(pem) => {
                    serials.entry(self.serial_of(pem).map_err(CertError::Revoke)?).or_insert(now);
                }
            }
        }
        let der = self.sign_list(&serials, &nodes, issued_at);
        let der = der.map_err(|error| CertError::Revoke(error.to_string()))?;
        lists.push(RevocationList::of_der(&der).map_err(CertError::Revoke)?);
        Ok(lists)
    }

    /// Returns the serial number of a node certificate that has this authority as its issuer.
    fn serial_of(&self, pem: &str) -> Result<Vec<u8>, String> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes());
        let der = der.map_err(|error| describe_pem_error(&error))?;
        if der == self.name.certificate {
            return Err("it is the authority's own certificate: replace the authority".to_owned());
        }
        let certificate = CertificateId::of(&der).ok_or("the certificate is malformed")?;
        if certificate.issuer.to_der().is_ok_and(|issuer| issuer == self.name.subject) {
            return Ok(certificate.serial);
        }
        Err(format!("another authority issued it: {}", x509::title(&certificate.issuer)))
    }

    fn sign_list(
        &self,
        serials: &BTreeMap<Vec<u8>, WallTime>,
        nodes: &BTreeMap<String, WallTime>,
        issued_at: WallTime,
    ) -> Result<Vec<u8>, Box<dyn std::error::Error>> {
        let since_epoch = |at: WallTime| Duration::from_millis(at.as_millis());
        let key_id = self.name.key_id.clone();
        // rcgen supplies the algorithm, dates and standard extensions. It can write neither every
        // issuer name nor an extension of ours.
        let template = CertificateRevocationListParams {
            this_update: (SystemTime::UNIX_EPOCH + since_epoch(issued_at)).into(),
            next_update: (SystemTime::UNIX_EPOCH + since_epoch(self.valid_until())).into(),
            crl_number: (issued_at.as_millis() + (serials.len() + nodes.len()) as u64).into(),
            issuing_distribution_point: None,
            revoked_certs: Vec::new(),
            key_identifier_method: key_id.map_or(KeyIdMethod::Sha256, KeyIdMethod::PreSpecified),
        };
        let issuer = rcgen::Issuer::new(rcgen::CertificateParams::default(), &self.key);
        let mut list = CertificateList::<Raw>::from_der(template.signed_by(&issuer)?.der())?;
        let signed = &mut list.tbs_cert_list;
        signed.issuer = Name::from_der(&self.name.subject)?;
        for (serial, at) in serials {
            // `SerialNumber::new` would reject or change the unusual numbers of other tools.
            let serial = Any::new(Tag::Integer, serial.as_slice())?.to_der()?;
            signed.revoked_certificates.get_or_insert_default().push(RevokedCert {
                serial_number: SerialNumber::from_der(&serial)?,
                revocation_date: Time::from(DateTime::from_unix_duration(since_epoch(*at))?),
                crl_entry_extensions: None,
            });
        }
        let mut entries = Vec::new();
        for (name, at) in nodes {
            entries
                .push(vec![Any::encode_from(name)?, Any::encode_from(&(at.as_millis() / 1000))?]);
        }
        if !entries.is_empty() {
            let extn_value = OctetString::new(entries.to_der()?)?;
            let extension = Extension { extn_id: REVOKED_NODES, critical: false, extn_value };
            signed.crl_extensions.get_or_insert_default().push(extension);
        }
        list.signature = BitString::from_bytes(&self.key.sign(&signed.to_der()?)?)?;
        Ok(list.to_der()?)
    }
}

#[cfg(test)]
mod tests;
