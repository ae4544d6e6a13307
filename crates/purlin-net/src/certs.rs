//! Certificates: an authority per cluster, and one certificate per node, issued by it.
//!
//! With a shared password, every node could impersonate every other. Here each node has its own
//! key, and its certificate has the node's name as its only DNS name. A connection is refused if
//! that name differs from the name in the handshake. The authority's key allows adding nodes, so
//! keep it only on the machine that issues certificates.
//!
//! Files: `ca.pem` and `ca.key` in the authority's folder, `<node>.pem` and `<node>.key` for a
//! node. Keys are written with mode 0600. A key that other users can read is refused, because it
//! may already have been copied.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use purlin_core::{ClusterName, NodeName, WallTime, text};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PublicKeyData as _, SerialNumber,
};
use rustls::pki_types::{
    PrivateKeyDer,
    pem::{self, PemObject as _},
};

use x509::AuthorityName;

pub(crate) mod crl;
mod x509;

pub use crl::{LIST_BYTES_MAX, RevocationList, Revoke};
pub(crate) use x509::describe_pem_error;
pub use x509::{CertificateSummary, date};

/// Why a certificate or key cannot be made, read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CertError {
    /// A file cannot be read or written.
    #[error("cannot access {}: {error}", path.display())]
    Io {
        /// The path of the file.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
    /// A key file is readable by users other than its owner. Generate a new key, or `chmod 600` the
    /// file if you are sure that no other user has read it.
    #[error("key {} has mode {mode:o}; other users can read it: set mode 600, or 640 if root owns the file", path.display())]
    KeyReadable {
        /// The path of the file.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },
    /// A file holds no certificate or key of the expected form.
    #[error("{} is not usable: {why}", path.display())]
    Malformed {
        /// The path of the file.
        path: PathBuf,
        /// What is wrong with the file's content.
        why: String,
    },
    /// The certificate cannot be issued.
    #[error("cannot issue a certificate: {0}")]
    Issue(String),
    /// The revocation list cannot be signed.
    #[error("cannot revoke: {0}")]
    Revoke(String),
}

/// Validity period of the authority's certificate: ten years. It is long because operators rarely
/// remember how an old cluster was set up.
pub const AUTHORITY_VALID_FOR: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Default validity period of a node's certificate: one year.
pub const NODE_VALID_FOR: Duration = Duration::from_secs(365 * 24 * 3600);

/// Start and length of a validity period that covers every simulated date.
pub const TIMELESS: (WallTime, Duration) =
    (WallTime::from_millis(3_600_000), Duration::from_secs(400 * 365 * 24 * 3600));

/// Certificates are valid from an hour before they are made, for nodes whose clocks lag.
const BACKDATED: Duration = Duration::from_secs(3600);

/// A cluster's certificate authority, with its private key.
#[derive(Debug)]
pub struct Authority {
    name: AuthorityName,
    certificate_pem: String,
    key: KeyPair,
}

/// A certificate and its private key, as PEM.
#[derive(Clone)]
pub struct IssuedCertificate {
    /// The node's certificate.
    pub certificate_pem: String,
    /// Its private key (PKCS #8).
    pub key_pem: String,
}

impl std::fmt::Debug for IssuedCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IssuedCertificate").finish_non_exhaustive()
    }
}

impl Authority {
    /// Makes a new authority for `cluster`, valid from `now` for [`AUTHORITY_VALID_FOR`].
    ///
    /// # Errors
    /// [`CertError::Issue`] if the system's random number generator fails.
    pub fn generate(cluster: &ClusterName, now: WallTime) -> Result<Self, CertError> {
        Self::with_key(cluster, now, AUTHORITY_VALID_FOR, default_key().map_err(issue)?)
    }

    /// Creates an authority for simulations, with the validity period [`TIMELESS`]. Use the same
    /// period for the certificates it issues. Their signatures have a fixed length, so the size of
    /// a handshake does not depend on the keys and the simulation stays deterministic.
    ///
    /// # Errors
    /// [`CertError::Issue`] if the system's random number generator fails.
    pub fn timeless(cluster: &ClusterName) -> Result<Self, CertError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).map_err(issue)?;
        Self::with_key(cluster, TIMELESS.0, TIMELESS.1, key)
    }

    fn with_key(
        cluster: &ClusterName,
        now: WallTime,
        valid_for: Duration,
        key: KeyPair,
    ) -> Result<Self, CertError> {
        let mut params = authority_params(cluster.as_str());
        set_validity(&mut params, now, valid_for);
        params.serial_number = Some(serial(&key));
        let certificate_pem = params.self_signed(&key).map_err(issue)?.pem();
        let name = AuthorityName::of_pem(&certificate_pem, &key).map_err(CertError::Issue)?;
        Ok(Self { name, certificate_pem, key })
    }

    /// Reads `ca.pem` and `ca.key` from `dir`. Another tool may have made them; certificates then
    /// name that authority's whole subject as their issuer. `ca.pem` may hold further authorities.
    ///
    /// # Errors
    /// [`CertError`], naming the file.
    pub fn load(dir: &Path) -> Result<Self, CertError> {
        let (certificate_path, key_path) = (dir.join("ca.pem"), dir.join("ca.key"));
        let certificate_pem = read(&certificate_path)?;
        let key = signing_key(&read_key(&key_path)?)
            .map_err(|why| CertError::Malformed { path: key_path, why })?;
        let name = AuthorityName::of_pem(&certificate_pem, &key)
            .map_err(|why| CertError::Malformed { path: certificate_path, why })?;
        Ok(Self { name, certificate_pem, key })
    }

    /// Writes `ca.pem` and `ca.key` (mode 0600) into `dir`, creating the directory if needed.
    ///
    /// # Errors
    /// [`CertError::Io`]; an existing key is never overwritten.
    pub fn store(&self, dir: &Path) -> Result<(), CertError> {
        fs::create_dir_all(dir).map_err(|error| CertError::Io { path: dir.to_owned(), error })?;
        write_key(&dir.join("ca.key"), &self.key.serialize_pem())?;
        write(&dir.join("ca.pem"), &self.certificate_pem)
    }

    /// The authority's certificate, which every node needs.
    #[must_use]
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// When the authority's own certificate expires.
    #[must_use]
    pub fn valid_until(&self) -> WallTime {
        self.name.not_after
    }

    /// Issues a certificate for the node called `node`, valid from `now` for `valid_for`.
    ///
    /// # Errors
    /// [`CertError::Issue`].
    pub fn issue(
        &self,
        node: &NodeName,
        now: WallTime,
        valid_for: Duration,
    ) -> Result<IssuedCertificate, CertError> {
        // The authority may have an RSA key, which cannot be generated here. Node keys need not use
        // the same algorithm, so fall back to the default.
        let key = KeyPair::generate_for(self.key.algorithm())
            .or_else(|_| default_key())
            .map_err(issue)?;
        let mut params = CertificateParams::new(vec![node.as_str().to_owned()]).map_err(issue)?;
        params.distinguished_name.remove(DnType::CommonName);
        params.distinguished_name.push(DnType::CommonName, node.as_str());
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        set_validity(&mut params, now, valid_for);
        params.serial_number = Some(serial(&key));
        let mut issuer = CertificateParams::default();
        issuer.distinguished_name = DistinguishedName::new();
        issuer.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        if let Some(id) = &self.name.key_id {
            issuer.key_identifier_method = KeyIdMethod::PreSpecified(id.clone());
        }
        let unnamed = params.signed_by(&key, &Issuer::new(issuer, &self.key)).map_err(issue)?;
        let certificate = self.name.issue(unnamed.der(), &self.key).map_err(CertError::Issue)?;
        Ok(IssuedCertificate { certificate_pem: certificate, key_pem: key.serialize_pem() })
    }
}

impl Authority {
    /// Renews the node certificate `certificate_pem`. The new certificate is for the same node and
    /// key pair, and is valid from `now` for `valid_for`. The node's private key is not needed.
    ///
    /// # Errors
    /// [`CertError::Issue`], including when the certificate does not name exactly one node.
    pub fn renew(
        &self,
        certificate_pem: &str,
        now: WallTime,
        valid_for: Duration,
    ) -> Result<String, CertError> {
        let summary = CertificateSummary::of_pem(certificate_pem).map_err(CertError::Issue)?;
        let node = match &summary.names[..] {
            [name] => NodeName::parse(name).map_err(|error| CertError::Issue(error.to_string()))?,
            names => {
                let names = names.len();
                let why = format!("a node certificate must have one DNS name, found {names}");
                return Err(CertError::Issue(why));
            }
        };
        let issued = self.issue(&node, now, valid_for)?.certificate_pem;
        self.name.issue_for(&issued, certificate_pem, &self.key).map_err(CertError::Issue)
    }
}

impl IssuedCertificate {
    /// Writes the certificate and the key (mode 0600).
    ///
    /// # Errors
    /// [`CertError::Io`]; an existing key is never overwritten.
    pub fn store(&self, certificate: &Path, key: &Path) -> Result<(), CertError> {
        write_key(key, &self.key_pem)?;
        write(certificate, &self.certificate_pem)
    }
}

/// Generates a P-256 key, which is as strong as the key exchange (X25519). rcgen's default, P-384,
/// makes a handshake several times as expensive.
fn default_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Reads an authority's private key.
fn signing_key(pem: &str) -> Result<KeyPair, String> {
    match PrivateKeyDer::from_pem_slice(pem.as_bytes()) {
        Ok(PrivateKeyDer::Pkcs8(key)) => KeyPair::try_from(&key).map_err(|error| error.to_string()),
        Ok(_) => Err("the private key in it is not PKCS #8: convert it with \
                      `openssl pkcs8 -topk8 -nocrypt`"
            .to_owned()),
        Err(error) => Err(describe_key_error(pem, &error)),
    }
}

/// Describes why a PEM private key cannot be read, without quoting the key.
pub(crate) fn describe_key_error(pem: &str, error: &pem::Error) -> String {
    if pem.contains("-----BEGIN ENCRYPTED PRIVATE KEY-----") {
        return "the private key in it needs a passphrase: store it without one, \
                with `openssl pkcs8 -topk8 -nocrypt`"
            .to_owned();
    }
    describe_pem_error(error).to_owned()
}

fn authority_params(cluster: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.remove(DnType::CommonName);
    params.distinguished_name.push(DnType::CommonName, cluster);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn set_validity(params: &mut CertificateParams, now: WallTime, valid_for: Duration) {
    let now = SystemTime::UNIX_EPOCH + Duration::from_millis(now.as_millis());
    params.not_before = (now - BACKDATED).into();
    params.not_after = (now + valid_for).into();
}

/// Derives a random serial number from the public key. The first byte is never zero, because DER
/// drops leading zeros and the length must be fixed.
fn serial(key: &KeyPair) -> SerialNumber {
    let mut serial = [0; 16];
    let key = key.der_bytes();
    serial.copy_from_slice(&key[key.len() - 16..]);
    serial[0] = serial[0] & 0x3f | 0x40;
    SerialNumber::from_slice(&serial)
}

fn issue(error: rcgen::Error) -> CertError {
    CertError::Issue(error.to_string())
}

pub(crate) fn read(path: &Path) -> Result<String, CertError> {
    let bytes = fs::read(path).map_err(|error| CertError::Io { path: path.to_owned(), error })?;
    text::decode(&bytes)
        .map_err(|error| CertError::Malformed { path: path.to_owned(), why: error.to_string() })
}

/// Reads a secret file and refuses it if other users can access it. A file owned by root may be
/// group-readable, because that is how orchestrators pass a secret to an unprivileged process.
pub(crate) fn read_key(path: &Path) -> Result<String, CertError> {
    #[cfg(unix)]
    {
        use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
        let metadata =
            fs::metadata(path).map_err(|error| CertError::Io { path: path.to_owned(), error })?;
        let mode = metadata.permissions().mode() & 0o777;
        let is_for_group = metadata.uid() == 0 && mode & 0o037 == 0;
        if mode & 0o077 != 0 && !is_for_group {
            return Err(CertError::KeyReadable { path: path.to_owned(), mode });
        }
    }
    read(path)
}

fn write(path: &Path, text: &str) -> Result<(), CertError> {
    fs::write(path, text).map_err(|error| CertError::Io { path: path.to_owned(), error })
}

/// Replaces the file at `path` atomically and durably.
pub(crate) fn replace(path: &Path, text: &str) -> Result<(), CertError> {
    purlin_store::disk::replace(&purlin_store::RealDisk, path, text.as_bytes())
        .map_err(|error| CertError::Io { path: path.to_owned(), error })
}

/// Creates a new file that only its owner can read, and writes `text` to it.
///
/// # Errors
/// [`CertError::Io`] when it exists or cannot be written.
pub fn write_key(path: &Path, text: &str) -> Result<(), CertError> {
    use std::io::Write as _;
    let mut options = fs::OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    {
        use std::os::unix::fs::OpenOptionsExt as _;
        options.mode(0o600);
    }
    options
        .open(path)
        .and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()))
        .map_err(|error| CertError::Io { path: path.to_owned(), error })
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::CertificateDer;

    use super::*;

    fn now() -> WallTime {
        WallTime::from_millis(1_763_617_920_000)
    }

    fn shop() -> Authority {
        Authority::generate(&ClusterName::parse("shop").unwrap(), now()).unwrap()
    }

    #[test]
    fn a_stored_authority_issues_certificates_like_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let first = shop();
        first.store(dir.path()).unwrap();
        let again = Authority::load(dir.path()).unwrap();
        assert_eq!(again.certificate_pem(), first.certificate_pem());
        let issued = again.issue(&NodeName::parse("n1").unwrap(), now(), NODE_VALID_FOR).unwrap();
        let summary = CertificateSummary::of_pem(&issued.certificate_pem).unwrap();
        assert_eq!((summary.subject.as_str(), summary.issuer.as_str()), ("n1", "shop"));
        assert_eq!(summary.names, ["n1"]);
        assert_eq!(summary.not_before.as_millis(), now().as_millis() - 3_600_000);
        assert_eq!(
            summary.not_after.as_millis(),
            now().as_millis() + u64::try_from(NODE_VALID_FOR.as_millis()).unwrap()
        );
    }

    #[test]
    fn certificates_repeat_an_authority_with_several_attributes_of_one_type() {
        use x509_cert::{der::Encode as _, name::Name};

        let (dir, made) = (tempfile::tempdir().unwrap(), shop());
        let name: Name = "CN=Root,DC=shop,DC=example".parse().unwrap();
        let name = name.to_der().unwrap();
        let mut pem = made.certificate_pem().to_owned();
        for field in [x509::SUBJECT, x509::ISSUER] {
            let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
            pem = x509::sign_with(&der, field, &name, &made.key).unwrap();
        }
        fs::write(dir.path().join("ca.pem"), &pem).unwrap();
        write_key(&dir.path().join("ca.key"), &made.key.serialize_pem()).unwrap();
        let authority = Authority::load(dir.path()).unwrap();
        let node = NodeName::parse("n1").unwrap();
        let issued = authority.issue(&node, now(), NODE_VALID_FOR).unwrap();
        let identity = crate::TlsIdentity::from_issued(&pem, &issued).unwrap();
        assert_eq!(identity.faults(now()), Vec::<String>::new());
        assert_eq!(identity.summary().issuer, "Root");
    }

    #[test]
    fn a_renewed_certificate_fits_the_key_that_the_node_has() {
        let authority = shop();
        let node = NodeName::parse("n1").unwrap();
        let first = authority.issue(&node, now(), Duration::from_secs(3600)).unwrap();
        let renewed = authority.renew(&first.certificate_pem, now(), NODE_VALID_FOR).unwrap();
        let renewed = IssuedCertificate { certificate_pem: renewed, key_pem: first.key_pem };
        let identity = crate::TlsIdentity::from_issued(authority.certificate_pem(), &renewed);
        let summary = identity.unwrap().summary();
        assert_eq!(summary.names, ["n1"]);
        assert!(summary.valid_for_millis(now()) > 24 * 3_600_000);
        let of_authority = authority.renew(authority.certificate_pem(), now(), NODE_VALID_FOR);
        assert!(of_authority.unwrap_err().to_string().contains("one DNS name"));
    }

    #[test]
    fn timeless_certificates_are_interchangeable_between_simulations() {
        let authority = Authority::timeless(&ClusterName::parse("sim").unwrap()).unwrap();
        let issue = || {
            let name = NodeName::parse("n1").unwrap();
            authority.issue(&name, TIMELESS.0, TIMELESS.1).unwrap().certificate_pem
        };
        for _ in 0..300 {
            let pem = issue();
            assert_eq!(pem.len(), issue().len());
            let summary = CertificateSummary::of_pem(&pem).unwrap();
            assert_eq!(summary.not_before, WallTime::from_millis(0));
            assert!(summary.valid_for_millis(WallTime::from_millis(4_102_444_800_000 * 2)) > 0);
        }
    }

    #[test]
    fn a_second_authority_never_overwrites_the_first() {
        let dir = tempfile::tempdir().unwrap();
        shop().store(dir.path()).unwrap();
        let before = fs::read_to_string(dir.path().join("ca.key")).unwrap();
        assert!(matches!(shop().store(dir.path()), Err(CertError::Io { .. })));
        assert_eq!(fs::read_to_string(dir.path().join("ca.key")).unwrap(), before);
    }

    #[cfg(unix)]
    #[test]
    fn a_key_file_must_be_private() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        shop().store(dir.path()).unwrap();
        let key = dir.path().join("ca.key");
        assert_eq!(fs::metadata(&key).unwrap().permissions().mode() & 0o777, 0o600);
        fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
        let refused = Authority::load(dir.path()).unwrap_err();
        assert!(matches!(refused, CertError::KeyReadable { mode: 0o644, .. }), "{refused}");
    }

    #[test]
    fn a_damaged_private_key_is_never_quoted() {
        let secret = "MHcCAQEEIIrYSSNQFaA2Hwf1duRSxKtLYX5CB04fSeQ6tF1aY";
        for text in [
            format!("-----BEGIN PRIVATE KEY-----{secret}-----END PRIVATE KEY-----"),
            format!("-----BEGIN PRIVATE KEY-----\n{secret}"),
            format!("-----BEGIN PRIVATE KEY-----\n{secret}!\n-----END PRIVATE KEY-----\n"),
            secret.to_owned(),
        ] {
            let fault = signing_key(&text).unwrap_err();
            assert!(!fault.contains("MHcC") && !fault.contains("77, 72"), "{fault}");
        }
    }

    #[test]
    fn damaged_files_are_refused_by_name() {
        let dir = tempfile::tempdir().unwrap();
        shop().store(dir.path()).unwrap();
        fs::write(dir.path().join("ca.pem"), "not a certificate").unwrap();
        let refused = Authority::load(dir.path()).unwrap_err().to_string();
        assert!(refused.contains("ca.pem"), "{refused}");
    }
}
