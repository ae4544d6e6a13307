//! Certificates and keys for a cluster on one machine: tests, examples, development.

use std::{
    fmt,
    fs::{self, File},
    io,
    path::Path,
    sync::Arc,
};

use purlin_core::{Clock as _, ClusterName, NodeName, SystemClock, text};
use purlin_net::{
    Authority, CertError, CertificateSummary, CryptoProvider, GossipKeys, TlsIdentity,
    certs::{self, NODE_VALID_FOR, TIMELESS},
};

/// A certificate is renewed if it expires within this time.
const RENEW_BEFORE_MS: u64 = 30 * 24 * 3600 * 1000;

/// A generated certificate authority and gossip key. They let nodes in one program or on one
/// machine form a cluster without manual certificate setup.
///
/// Encryption and authentication are the same as in production, but any holder of this value can
/// add nodes. Do not use it for clusters that span machines: there, the authority's key should stay
/// on a single machine.
#[derive(Clone)]
pub struct DevAuthority {
    authority: Arc<Authority>,
    gossip_text: Arc<str>,
    is_timeless: bool,
    /// The TLS crypto provider; `None` selects ring.
    crypto: Option<Arc<CryptoProvider>>,
}

impl fmt::Debug for DevAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the gossip key, which is secret.
        f.debug_struct("DevAuthority").field("authority", &self.authority).finish_non_exhaustive()
    }
}

impl DevAuthority {
    /// Creates an in-memory authority that lasts until its last clone is dropped.
    ///
    /// # Errors
    /// [`CertError::Issue`] if the system's random source fails.
    pub fn new() -> Result<Self, CertError> {
        Ok(Self::of(Authority::generate(&dev(), SystemClock::new().wall())?))
    }

    /// Creates an in-memory authority for simulations. Its certificates are valid at any simulated
    /// date, and their handshakes always have the same size.
    ///
    /// # Errors
    /// [`CertError::Issue`] if the system's random source fails.
    pub fn timeless() -> Result<Self, CertError> {
        Ok(Self { is_timeless: true, ..Self::of(Authority::timeless(&dev())?) })
    }

    /// Makes this authority's nodes use `crypto` for TLS instead of ring. For simulations, where
    /// handshakes would otherwise be half of the work.
    #[must_use]
    pub fn with_crypto(self, crypto: CryptoProvider) -> Self {
        Self { crypto: Some(Arc::new(crypto)), ..self }
    }

    fn of(authority: Authority) -> Self {
        let gossip_text = GossipKeys::generate().into();
        Self { authority: Arc::new(authority), gossip_text, is_timeless: false, crypto: None }
    }

    /// Loads the authority in `dir` (`ca.pem`, `ca.key`, `gossip.key`), creating it if it is
    /// missing. Processes that use the same directory can form a cluster.
    ///
    /// # Errors
    /// [`CertError`], naming the file.
    pub fn in_dir(dir: impl AsRef<Path>) -> Result<Self, CertError> {
        let dir = dir.as_ref();
        let refused = |path: &Path| {
            let path = path.to_owned();
            move |error| CertError::Io { path, error }
        };
        fs::create_dir_all(dir).map_err(refused(dir))?;
        // Two processes that start together must not make two authorities.
        let lock_path = dir.join("ca.lock");
        let lock = File::create(&lock_path).map_err(refused(&lock_path))?;
        lock.lock().map_err(refused(&lock_path))?;
        let authority = if dir.join("ca.key").exists() {
            Authority::load(dir)?
        } else {
            let made = Self::new()?;
            made.authority.store(dir)?;
            Authority::load(dir)?
        };
        let gossip_path = dir.join("gossip.key");
        if !gossip_path.exists() {
            certs::write_key(&gossip_path, &GossipKeys::generate())?;
        }
        GossipKeys::from_file(&gossip_path)?;
        let gossip = fs::read(&gossip_path).map_err(refused(&gossip_path))?;
        let gossip_text = text::decode(&gossip)
            .map_err(|error| refused(&gossip_path)(io::Error::other(error)))?
            .into();
        Ok(Self { authority: Arc::new(authority), gossip_text, is_timeless: false, crypto: None })
    }

    /// Issues a certificate for `name` into `dir` (`node.pem`, `node.key`), unless the existing
    /// certificate has that name and is valid for more than 30 days.
    ///
    /// # Errors
    /// [`CertError`], naming the file; [`CertError::Issue`] for an invalid node name.
    pub fn store_for(&self, name: &str, dir: impl AsRef<Path>) -> Result<(), CertError> {
        let dir = dir.as_ref();
        let now = SystemClock::new().wall();
        let name = NodeName::parse(name).map_err(|error| CertError::Issue(error.to_string()))?;
        let (certificate, key) = (dir.join("node.pem"), dir.join("node.key"));
        let summary = fs::read_to_string(&certificate)
            .ok()
            .and_then(|pem| CertificateSummary::of_pem(&pem).ok());
        let is_good = |summary: CertificateSummary| {
            summary.valid_for_millis(now) > RENEW_BEFORE_MS
                && summary.names.iter().any(|known| known == name.as_str())
        };
        if summary.is_some_and(is_good) && key.exists() {
            return Ok(());
        }
        for old in [&certificate, &key] {
            match fs::remove_file(old) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(CertError::Io { path: old.clone(), error }),
            }
        }
        fs::create_dir_all(dir).map_err(|error| CertError::Io { path: dir.to_owned(), error })?;
        self.authority.issue(&name, now, NODE_VALID_FOR)?.store(&certificate, &key)
    }

    /// Issues a fresh identity for the node or gateway `name`, and returns it with the gossip keys.
    ///
    /// # Errors
    /// [`CertError`] if the certificate cannot be issued.
    pub fn identity(&self, name: &NodeName) -> Result<(TlsIdentity, GossipKeys), CertError> {
        let (from, valid_for) = match self.is_timeless {
            true => TIMELESS,
            false => (SystemClock::new().wall(), NODE_VALID_FOR),
        };
        let issued = self.authority.issue(name, from, valid_for)?;
        let authority = self.authority.certificate_pem();
        let tls = match &self.crypto {
            Some(crypto) => TlsIdentity::from_issued_with(Arc::clone(crypto), authority, &issued)?,
            None => TlsIdentity::from_issued(authority, &issued)?,
        };
        let keys = GossipKeys::parse(&self.gossip_text)
            .expect("the key was generated or validated at construction");
        Ok((tls, keys))
    }
}

fn dev() -> ClusterName {
    ClusterName::parse("dev").expect("dev is a valid name")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_always_yields_the_same_authority() {
        let dir = tempfile::tempdir().unwrap();
        let one = DevAuthority::in_dir(dir.path()).unwrap();
        let other = DevAuthority::in_dir(dir.path()).unwrap();
        assert_eq!(one.authority.certificate_pem(), other.authority.certificate_pem());
        assert_eq!(one.gossip_text, other.gossip_text);
    }

    #[test]
    fn a_stored_certificate_is_replaced_only_if_it_is_unusable() {
        let dir = tempfile::tempdir().unwrap();
        let authority = DevAuthority::in_dir(dir.path()).unwrap();
        let pem = || fs::read_to_string(dir.path().join("node.pem")).unwrap();
        authority.store_for("n1", dir.path()).unwrap();
        let first = pem();
        authority.store_for("n1", dir.path()).unwrap();
        assert_eq!(pem(), first);
        fs::write(dir.path().join("node.pem"), "half").unwrap();
        authority.store_for("n1", dir.path()).unwrap();
        assert_ne!(pem(), first);
        authority.store_for("n2", dir.path()).unwrap();
        assert_eq!(CertificateSummary::of_pem(&pem()).unwrap().names, ["n2"]);
    }
}
