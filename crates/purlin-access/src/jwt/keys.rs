//! A provider's public keys.

use ring::signature::{
    self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use serde_json::Value;

use super::{JwtError, Object, decode, text};

/// The most keys that are tried for one token. It bounds the work for a token without a key id.
const KEYS_MAX: usize = 32;

const RSA: [(&str, &RsaParameters); 6] = [
    ("RS256", &signature::RSA_PKCS1_2048_8192_SHA256),
    ("RS384", &signature::RSA_PKCS1_2048_8192_SHA384),
    ("RS512", &signature::RSA_PKCS1_2048_8192_SHA512),
    ("PS256", &signature::RSA_PSS_2048_8192_SHA256),
    ("PS384", &signature::RSA_PSS_2048_8192_SHA384),
    ("PS512", &signature::RSA_PSS_2048_8192_SHA512),
];

/// Each curve with its only algorithm.
const CURVES: [(&str, &str, &dyn VerificationAlgorithm); 3] = [
    ("P-256", "ES256", &signature::ECDSA_P256_SHA256_FIXED),
    ("P-384", "ES384", &signature::ECDSA_P384_SHA384_FIXED),
    ("Ed25519", "EdDSA", &signature::ED25519),
];

/// The signing keys of a JSON Web Key Set. The default has none.
#[derive(Debug, Clone, Default)]
pub struct KeySet(Vec<Key>);

/// The document is not a JSON Web Key Set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the response is not a JSON object with a list `keys`")]
pub struct KeySetError;

#[derive(Debug, Clone)]
struct Key {
    id: Option<String>,
    /// The only algorithm for this key, if the provider names one.
    algorithm: Option<String>,
    public: PublicKey,
}

#[derive(Debug, Clone)]
enum PublicKey {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    Curve { algorithm: &'static str, key: UnparsedPublicKey<Vec<u8>> },
}

pub(super) fn is_supported(algorithm: &str) -> bool {
    RSA.iter().any(|it| it.0 == algorithm) || CURVES.iter().any(|it| it.1 == algorithm)
}

impl KeySet {
    /// Parses a key set. Skips symmetric keys, encryption keys and unknown key types.
    ///
    /// # Errors
    /// [`KeySetError`].
    pub fn parse(json: &[u8]) -> Result<Self, KeySetError> {
        let document: Value = serde_json::from_slice(json).unwrap_or_default();
        let keys = document["keys"].as_array().ok_or(KeySetError)?.iter();
        Ok(Self(keys.filter_map(|key| Key::parse(key.as_object()?)).collect()))
    }

    pub(super) fn verify(
        &self,
        id: Option<&str>,
        algorithm: &str,
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), JwtError> {
        let named = self.0.iter().filter(|key| id.is_none() || key.id.as_deref() == id);
        let mut results =
            named.filter_map(|key| key.verify(algorithm, message, signature)).take(KEYS_MAX);
        match results.next() {
            Some(first) if first || results.any(|is_valid| is_valid) => Ok(()),
            Some(_) if id.is_some() => Err(JwtError::Signature),
            // Without a key id, a new key of the provider looks like a wrong signature.
            _ => Err(JwtError::UnknownKey),
        }
    }
}

impl Key {
    fn parse(key: &Object) -> Option<Self> {
        if text(key, "use").is_some_and(|it| it != "sig") {
            return None;
        }
        let bytes = |name| decode(text(key, name)?.trim_end_matches('='));
        // Some providers add a leading zero byte, which ring refuses.
        let number = |name| Some(bytes(name)?.into_iter().skip_while(|it| *it == 0).collect());
        let curve = |point: Vec<u8>| {
            let (_, algorithm, verifier) =
                CURVES.into_iter().find(|it| Some(it.0) == text(key, "crv"))?;
            Some(PublicKey::Curve { algorithm, key: UnparsedPublicKey::new(verifier, point) })
        };
        let public = match text(key, "kty")? {
            "RSA" => PublicKey::Rsa(RsaPublicKeyComponents { n: number("n")?, e: number("e")? }),
            // 4 marks an uncompressed point.
            "EC" => curve([vec![4], bytes("x")?, bytes("y")?].concat())?,
            "OKP" => curve(bytes("x")?)?,
            _ => return None,
        };
        let owned = |name| text(key, name).map(str::to_owned);
        Some(Self { id: owned("kid"), algorithm: owned("alg"), public })
    }

    /// Returns whether the signature is valid, or `None` if this key is not for `wanted`.
    fn verify(&self, wanted: &str, message: &[u8], signature: &[u8]) -> Option<bool> {
        if self.algorithm.as_ref().is_some_and(|it| it != wanted) {
            return None;
        }
        match &self.public {
            PublicKey::Rsa(key) => {
                let (_, parameters) = RSA.into_iter().find(|it| it.0 == wanted)?;
                Some(key.verify(parameters, message, signature).is_ok())
            }
            PublicKey::Curve { algorithm, key } => {
                (*algorithm == wanted).then(|| key.verify(message, signature).is_ok())
            }
        }
    }
}
