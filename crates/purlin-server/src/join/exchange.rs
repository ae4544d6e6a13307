//! The messages of a join and their cryptography.

use std::{collections::BTreeMap, fmt, net::SocketAddr};

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce},
    agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral},
    hkdf, hmac,
    rand::SystemRandom,
};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::access::Token;

/// Body of `POST /v1/join`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// The name of the new node. Default: the next unused name of n1, n2, ...
    #[serde(default)]
    pub(crate) name: Option<String>,
    /// The id of the join token. Omitted with the admin token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) token_id: Option<String>,
    /// A fresh X25519 public key, in base64.
    public_key: String,
    /// An HMAC of the name and the key that proves knowledge of the token, in base64.
    proof: String,
}

/// Response to `POST /v1/join`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JoinReply {
    /// A fresh X25519 public key, in base64.
    public_key: String,
    /// The encrypted credentials and settings, in base64.
    sealed: String,
}

/// The credentials and settings of a new node.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JoinGrant {
    /// The name of the new node.
    pub name: String,
    /// The certificates of the authorities that the cluster trusts.
    pub ca_pem: String,
    /// The new node's certificate.
    pub certificate_pem: String,
    /// The new node's private key.
    pub key_pem: String,
    /// The contents of the gossip key file.
    pub gossip_keys: String,
    /// The cluster addresses of all members, the issuing member first.
    pub seeds: Vec<SocketAddr>,
    /// The HTTP addresses of the members that have one, in the same order.
    pub http_addrs: Vec<SocketAddr>,
    /// The cluster-wide configuration keys, with values in TOML.
    pub settings: BTreeMap<String, String>,
    /// With a join token: a token file that holds only the hashes of the member's admin tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_file: Option<String>,
    /// The contents of the member policy and of `oidc.ca_file`, by configuration key. `None`
    /// from an earlier release, which passes on neither these nor `http.loopback` and `[discovery]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<BTreeMap<String, String>>,
}

impl fmt::Debug for JoinGrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinGrant").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Why a join message could not be created or read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The operating system gave no random bytes.
    #[error("the operating system gave no random bytes")]
    NoRandomness,
    /// The message failed authentication.
    #[error("the join message was altered, or its sender has a different token")]
    NotAuthentic,
}

/// The new node's side of one exchange.
#[derive(Debug)]
pub struct JoinAttempt {
    token: Token,
    private_key: EphemeralPrivateKey,
    request: JoinRequest,
}

impl JoinAttempt {
    /// Prepares a request to join as `name`, or under a name that the cluster chooses.
    ///
    /// # Errors
    /// [`JoinError::NoRandomness`].
    pub fn new(token: Token, name: Option<String>) -> Result<Self, JoinError> {
        let (private_key, public_key) = key_pair()?;
        let token_id = token.join_id().map(str::to_owned);
        let mut request = JoinRequest { name, token_id, public_key, proof: String::new() };
        request.proof = BASE64.encode(hmac::sign(token.join_key(), &request.transcript(None)));
        Ok(Self { token, private_key, request })
    }

    /// Returns the request body. Send it without an `Authorization` header.
    #[must_use]
    pub fn request(&self) -> &JoinRequest {
        &self.request
    }

    /// Authenticates and decrypts the reply.
    ///
    /// # Errors
    /// [`JoinError::NotAuthentic`].
    pub fn open(self, reply: &JoinReply) -> Result<JoinGrant, JoinError> {
        let transcript = self.request.transcript(Some(&reply.public_key));
        let (key, nonce) =
            reply_key(&self.token, self.private_key, &reply.public_key, &transcript)?;
        let mut sealed = BASE64.decode(&reply.sealed).map_err(not_authentic)?;
        let json = key.open_in_place(nonce, Aad::empty(), &mut sealed).map_err(not_authentic)?;
        serde_json::from_slice(json).map_err(not_authentic)
    }
}

impl JoinRequest {
    /// Whether a holder of `token` created this request.
    pub(crate) fn is_authentic(&self, token: &Token) -> bool {
        let proof = BASE64.decode(&self.proof).unwrap_or_default();
        hmac::verify(token.join_key(), &self.transcript(None), &proof).is_ok()
    }

    /// Encrypts `grant` for the creator of this request.
    pub(crate) fn seal(&self, token: &Token, grant: &JoinGrant) -> Result<JoinReply, JoinError> {
        let (private_key, public_key) = key_pair()?;
        let transcript = self.transcript(Some(&public_key));
        let (key, nonce) = reply_key(token, private_key, &self.public_key, &transcript)?;
        let mut sealed = serde_json::to_vec(grant).expect("a grant is plain data");
        key.seal_in_place_append_tag(nonce, Aad::empty(), &mut sealed)
            .expect("a grant is far below the cipher's size limit");
        Ok(JoinReply { public_key, sealed: BASE64.encode(sealed) })
    }

    /// Encodes the public values of the exchange unambiguously. The proof covers them without the
    /// member's key, so it never equals the secret salt of the reply.
    fn transcript(&self, member_key: Option<&str>) -> Vec<u8> {
        serde_json::to_vec(&(&self.name, &self.public_key, member_key)).expect("strings are JSON")
    }
}

fn key_pair() -> Result<(EphemeralPrivateKey, String), JoinError> {
    let private = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new())
        .map_err(|_unspecified| JoinError::NoRandomness)?;
    let public = private.compute_public_key().expect("every X25519 key has a public key");
    Ok((private, BASE64.encode(public)))
}

/// Derives the key of the reply. It seals one message, so the nonce is constant.
fn reply_key(
    token: &Token,
    private_key: EphemeralPrivateKey,
    peer_key: &str,
    transcript: &[u8],
) -> Result<(LessSafeKey, Nonce), JoinError> {
    let peer_key = UnparsedPublicKey::new(&X25519, BASE64.decode(peer_key).map_err(not_authentic)?);
    let salt =
        hkdf::Salt::new(hkdf::HKDF_SHA256, hmac::sign(token.join_key(), transcript).as_ref());
    let secret = agree_ephemeral(private_key, &peer_key, |shared| salt.extract(shared))
        .map_err(not_authentic)?;
    let key = secret.expand(&[b"reply"], &CHACHA20_POLY1305).expect("HKDF can produce 32 bytes");
    Ok((LessSafeKey::new(key.into()), Nonce::assume_unique_for_key([0; NONCE_LEN])))
}

fn not_authentic<E>(_: E) -> JoinError {
    JoinError::NotAuthentic
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(letter: &str) -> Token {
        Token::new(&letter.repeat(32)).unwrap()
    }

    fn attempt() -> JoinAttempt {
        JoinAttempt::new(token("a"), Some("n4".to_owned())).unwrap()
    }

    #[test]
    fn the_requester_can_open_its_grant() {
        let (attempt, grant) = (attempt(), JoinGrant { name: "n4".into(), ..JoinGrant::default() });
        assert!(attempt.request().is_authentic(&token("a")));
        let reply = attempt.request().seal(&token("a"), &grant).unwrap();
        assert_eq!(attempt.open(&reply), Ok(grant));
    }

    #[test]
    fn an_altered_request_is_not_authentic() {
        for altered in [
            JoinRequest { name: None, ..attempt().request },
            JoinRequest { public_key: attempt().request.public_key, ..attempt().request },
            JoinRequest { proof: String::new(), ..attempt().request },
        ] {
            assert!(!altered.is_authentic(&token("a")), "{altered:?}");
        }
    }

    #[test]
    fn a_reply_sealed_with_another_token_is_refused() {
        let attempt = attempt();
        let reply = attempt.request().seal(&token("b"), &JoinGrant::default()).unwrap();
        assert_eq!(attempt.open(&reply), Err(JoinError::NotAuthentic));
    }

    #[test]
    fn the_token_does_not_open_a_recorded_exchange() {
        let request = attempt().request;
        let reply = request.seal(&token("a"), &JoinGrant::default()).unwrap();
        assert_eq!(JoinAttempt { request, ..attempt() }.open(&reply), Err(JoinError::NotAuthentic));
    }
}
