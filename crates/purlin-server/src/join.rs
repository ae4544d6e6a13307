//! The exchange by which a new node gets its credentials over plain HTTP.
//!
//! Both sides know a token, and neither sends it. It is the admin token, or a join token that admits
//! one node once.
//!
//! 1. The new node sends a fresh X25519 public key and the name that it wants, authenticated by an
//!    HMAC-SHA256 under a key derived from the token.
//! 2. The member replies with its own fresh public key and a [`JoinGrant`] sealed with
//!    ChaCha20-Poly1305. HKDF derives that key from the X25519 secret, the token and both messages.
//!
//! Only a holder of the token can produce either message. The reply to a replayed request is
//! unreadable without the original private key. A token that leaks later does not reveal a recorded
//! exchange. A recording does allow offline guessing, so the token must be random.

pub(crate) mod credential;
mod exchange;
pub(crate) mod issuer;

pub use self::exchange::{JoinAttempt, JoinError, JoinGrant, JoinReply, JoinRequest};
