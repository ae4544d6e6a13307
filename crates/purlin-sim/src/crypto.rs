//! A cheap TLS crypto provider. Real handshakes would take half of a simulation's CPU time.
//!
//! The wire protocol is unchanged: rustls performs the handshake, certificates are issued, signed
//! and checked, and records are encrypted. There are two shortcuts. A signature that this thread
//! has already created or verified is not verified again. The key exchange offers no secrecy, which
//! is acceptable because a simulation has no eavesdroppers.

use std::{
    cell::RefCell,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::{Arc, LazyLock},
};

use rustls::{
    Error, NamedGroup, PeerMisbehaved, SignatureAlgorithm, SignatureScheme,
    crypto::{
        ActiveKeyExchange, CryptoProvider, KeyProvider, SharedSecret, SupportedKxGroup,
        WebPkiSupportedAlgorithms,
        ring::{self, cipher_suite::TLS13_AES_128_GCM_SHA256},
    },
    pki_types::{
        AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm,
        SubjectPublicKeyInfoDer,
    },
    sign::{Signer, SigningKey},
};

/// Size of the per-thread signature cache. A new signature may evict an older signature, which is
/// then verified normally.
const SIGNATURES_MAX: usize = 4 << 10;
/// Length of a raw public key, which is the tail of its `SubjectPublicKeyInfo`.
const KEY_BYTES: usize = 32;

#[expect(deprecated, reason = "the provider that nodes use")]
static RING: LazyLock<CryptoProvider> = LazyLock::new(ring::default_provider);

thread_local! {
    static VERIFIED: RefCell<Vec<u64>> = const { RefCell::new(Vec::new()) };
}

/// Returns the TLS provider for simulated nodes. It supports only Ed25519, the key type of
/// `DevAuthority::timeless`.
pub(crate) fn provider() -> CryptoProvider {
    CryptoProvider {
        cipher_suites: vec![TLS13_AES_128_GCM_SHA256],
        kx_groups: vec![&XorKeyExchange],
        signature_verification_algorithms: WebPkiSupportedAlgorithms {
            all: &[&CachedEd25519],
            mapping: &[(SignatureScheme::ED25519, &[&CachedEd25519])],
        },
        secure_random: RING.secure_random,
        key_provider: &CachedEd25519,
    }
}

/// Returns the hash of a signed message and its slot in the cache.
fn fingerprint(key: &[u8], message: &[u8], signature: &[u8]) -> (u64, usize) {
    let mut hasher = DefaultHasher::new();
    (key, message, signature).hash(&mut hasher);
    let fingerprint = hasher.finish();
    let at = fingerprint % u64::try_from(SIGNATURES_MAX).expect("the value fits");
    (fingerprint, usize::try_from(at).expect("below SIGNATURES_MAX"))
}

fn cache_signature((fingerprint, at): (u64, usize)) {
    VERIFIED.with_borrow_mut(|known| {
        known.resize(SIGNATURES_MAX, 0);
        known[at] = fingerprint;
    });
}

/// ring's Ed25519 with a cache of valid signatures.
#[derive(Debug)]
struct CachedEd25519;

fn ed25519() -> &'static dyn SignatureVerificationAlgorithm {
    let known = RING.signature_verification_algorithms.mapping;
    let found = known.iter().find(|(scheme, _)| *scheme == SignatureScheme::ED25519);
    found.expect("ring has Ed25519").1[0]
}

impl SignatureVerificationAlgorithm for CachedEd25519 {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let fingerprint = fingerprint(public_key, message, signature);
        if VERIFIED.with_borrow(|known| known.get(fingerprint.1) == Some(&fingerprint.0)) {
            return Ok(());
        }
        ed25519().verify_signature(public_key, message, signature)?;
        cache_signature(fingerprint);
        Ok(())
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        ed25519().public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        ed25519().signature_alg_id()
    }
}

impl KeyProvider for CachedEd25519 {
    fn load_private_key(&self, der: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        let key = RING.key_provider.load_private_key(der)?;
        let public =
            key.public_key().ok_or(Error::General("the private key has no public key".into()))?;
        let start = public.len().saturating_sub(KEY_BYTES);
        let public = public[start..].into();
        Ok(Arc::new(CachingKey { key, public }))
    }
}

#[derive(Debug)]
struct CachingKey {
    key: Arc<dyn SigningKey>,
    public: Arc<[u8]>,
}

impl SigningKey for CachingKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let signer = self.key.choose_scheme(offered)?;
        Some(Box::new(CachingSigner { signer, public: Arc::clone(&self.public) }))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        self.key.public_key()
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        self.key.algorithm()
    }
}

#[derive(Debug)]
struct CachingSigner {
    signer: Box<dyn Signer>,
    public: Arc<[u8]>,
}

impl Signer for CachingSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature = self.signer.sign(message)?;
        cache_signature(fingerprint(&self.public, message, &signature));
        Ok(signature)
    }

    fn scheme(&self) -> SignatureScheme {
        self.signer.scheme()
    }
}

/// An insecure XOR key exchange with the name and key sizes of X25519.
#[derive(Debug)]
struct XorKeyExchange;

struct KeyShare([u8; KEY_BYTES]);

impl SupportedKxGroup for XorKeyExchange {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let mut share = [0; KEY_BYTES];
        RING.secure_random.fill(&mut share)?;
        Ok(Box::new(KeyShare(share)))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

impl ActiveKeyExchange for KeyShare {
    fn complete(self: Box<Self>, theirs: &[u8]) -> Result<SharedSecret, Error> {
        if theirs.len() != KEY_BYTES {
            return Err(PeerMisbehaved::InvalidKeyShare.into());
        }
        let both: Vec<u8> = self.0.iter().zip(theirs).map(|(ours, theirs)| ours ^ theirs).collect();
        Ok(SharedSecret::from(&both[..]))
    }

    fn pub_key(&self) -> &[u8] {
        &self.0
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

#[cfg(test)]
mod tests {
    use purlin_core::{ClusterName, NodeName};
    use purlin_net::{Authority, certs::TIMELESS};
    use rustls::pki_types::pem::PemObject as _;

    use super::*;

    #[test]
    fn the_cache_accepts_no_invalid_signature() {
        let authority = Authority::timeless(&ClusterName::parse("sim").unwrap()).unwrap();
        let name = NodeName::parse("n1").unwrap();
        let issued = authority.issue(&name, TIMELESS.0, TIMELESS.1).unwrap();
        let der = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).unwrap();
        let key = CachedEd25519.load_private_key(der).unwrap();
        let envelope = key.public_key().unwrap();
        let public = &envelope[envelope.len() - KEY_BYTES..];
        let signer = key.choose_scheme(&[SignatureScheme::ED25519]).unwrap();
        let signature = signer.sign(b"hello").unwrap();
        let verify = |key: &[u8], message| CachedEd25519.verify_signature(key, message, &signature);
        for _ in 0..2 {
            assert!(verify(public, b"hello").is_ok());
            assert!(verify(public, b"hullo").is_err());
            assert!(verify(&[7; KEY_BYTES], b"hello").is_err());
            // Clear the cache, so that the second round really verifies the signature.
            VERIFIED.with_borrow_mut(Vec::clear);
        }
    }
}
