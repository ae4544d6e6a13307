//! Verifies the JSON Web Tokens of an OpenID Connect provider.
//!
//! Only signatures with a public key are accepted. The token chooses among the provider's keys, but
//! cannot supply a key or use one with an algorithm of another key type.
//!
//! # Source
//! RFC 7515 (signatures), RFC 7517 (keys), RFC 7519 (claims), RFC 8725 (known attacks).

mod keys;
#[cfg(test)]
mod tests;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use purlin_core::WallTime;
use serde_json::{Map, Value};

pub use self::keys::{KeySet, KeySetError};
use crate::{GRANTS_MAX, Permissions, Role};

/// The size limit of a token.
const TOKEN_BYTES_MAX: usize = 16 << 10;

/// The tolerated difference between the clocks of the provider and the node.
const CLOCK_SKEW_MS: u64 = 30_000;

/// The optional claim that lists grants.
const GRANTS_CLAIM: &str = "purlin_grants";

/// The rules for accepting a JWT and choosing its role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    /// The exact value of the claim `iss`.
    pub issuer: String,
    /// A value that the claim `aud` must have.
    pub audience: String,
    /// The claim that selects the role: its name, or a path with dots into nested objects.
    pub roles_claim: String,
    /// Values of that claim, each with its role. The strongest match applies.
    pub roles: Vec<(String, Role)>,
}

/// The holder of a valid token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    /// The claim `sub`.
    pub name: String,
    /// What the subject may do.
    pub permissions: Permissions,
    /// The first moment at which the token is invalid.
    pub expires_at: WallTime,
}

/// Why a token is refused. The text never quotes the token or the policy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JwtError {
    /// The text is not a signed JWT, or exceeds 16 KiB.
    #[error("the token is not a signed JWT of at most 16 KiB")]
    Malformed,
    /// The algorithm is unsupported, or the header has critical extensions.
    #[error("the JWT must use RS256/384/512, PS256/384/512, ES256/384 or EdDSA, without `crit`")]
    Algorithm,
    /// A required claim is missing or has the wrong type.
    #[error("the JWT has no valid claim `{0}`")]
    Claim(&'static str),
    /// Another provider issued the token.
    #[error("the issuer of the JWT is not oidc.issuer")]
    Issuer,
    /// The token is for another service.
    #[error("the audience of the JWT does not include oidc.audience")]
    Audience,
    /// The token has expired.
    #[error("the JWT has expired")]
    Expired,
    /// The token is not valid yet.
    #[error("the JWT is not valid yet: compare the clocks of the provider and the node")]
    Early,
    /// No key has the token's key id and algorithm. The provider may have added one.
    #[error("the provider has no key for the JWT's key id and algorithm")]
    UnknownKey,
    /// The signature is wrong.
    #[error("the signature of the JWT is wrong")]
    Signature,
    /// The token is authentic but has no role.
    #[error(
        "the JWT has no value of oidc.read, oidc.operate or oidc.administer in oidc.roles_claim"
    )]
    NoRole,
}

type Object = Map<String, Value>;

/// Whether `text` has the three parts of a signed JWT.
#[must_use]
pub fn is_jwt(text: &str) -> bool {
    text.split('.').count() == 3
}

impl Policy {
    /// Verifies `token` and returns its subject.
    ///
    /// # Errors
    /// [`JwtError`]. [`JwtError::UnknownKey`] is returned only for a token with a valid issuer,
    /// audience and time, so other tokens cause no fetch of keys.
    pub fn verify(&self, token: &str, keys: &KeySet, now: WallTime) -> Result<Subject, JwtError> {
        let parts = token.rsplit_once('.').filter(|_| token.len() <= TOKEN_BYTES_MAX);
        let (signed, signature) = parts.ok_or(JwtError::Malformed)?;
        let (header, claims) = signed.split_once('.').ok_or(JwtError::Malformed)?;
        let (header, claims) = (object(header)?, object(claims)?);
        let signature = decode(signature).ok_or(JwtError::Malformed)?;
        let algorithm = text(&header, "alg").filter(|it| keys::is_supported(it));
        let algorithm =
            algorithm.filter(|_| !header.contains_key("crit")).ok_or(JwtError::Algorithm)?;
        let expires_at = self.check_claims(&claims, now)?;
        keys.verify(text(&header, "kid"), algorithm, signed.as_bytes(), &signature)?;
        let name =
            text(&claims, "sub").filter(|it| !it.is_empty()).ok_or(JwtError::Claim("sub"))?;
        Ok(Subject { name: name.to_owned(), permissions: self.permissions(&claims)?, expires_at })
    }

    fn check_claims(&self, claims: &Object, now: WallTime) -> Result<WallTime, JwtError> {
        if text(claims, "iss") != Some(&self.issuer) {
            return Err(JwtError::Issuer);
        }
        if !strings(claims.get("aud")).contains(&self.audience.as_str()) {
            return Err(JwtError::Audience);
        }
        let expires_ms = millis(claims, "exp")?.ok_or(JwtError::Claim("exp"))?;
        let expires_at = WallTime::from_millis(expires_ms.saturating_add(CLOCK_SKEW_MS));
        if now >= expires_at {
            return Err(JwtError::Expired);
        }
        match millis(claims, "nbf")? {
            Some(from) if from.saturating_sub(CLOCK_SKEW_MS) > now.as_millis() => {
                Err(JwtError::Early)
            }
            _ => Ok(expires_at),
        }
    }

    fn permissions(&self, claims: &Object) -> Result<Permissions, JwtError> {
        let values = match find(claims, &self.roles_claim) {
            // RFC 8693, section 4.2: scopes are separated by spaces. Entra ID names the claim `scp`.
            Some(Value::String(scopes)) if matches!(&*self.roles_claim, "scope" | "scp") => {
                scopes.split(' ').collect()
            }
            claim => strings(claim),
        };
        let held = self.roles.iter().filter(|(value, _)| values.contains(&value.as_str()));
        let role = held.map(|(_, role)| *role).max().ok_or(JwtError::NoRole)?;
        let Some(claim) = claims.get(GRANTS_CLAIM) else {
            return Ok(Permissions { role, grants: Vec::new() });
        };
        // An empty list is refused, because permissions without grants cover the whole API.
        match strings(Some(claim)).into_iter().map(str::parse).collect::<Result<Vec<_>, _>>() {
            Ok(grants) if (1..=GRANTS_MAX).contains(&grants.len()) => {
                Ok(Permissions { role, grants })
            }
            _ => Err(JwtError::Claim(GRANTS_CLAIM)),
        }
    }
}

fn decode(part: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(part).ok()
}

fn object(part: &str) -> Result<Object, JwtError> {
    decode(part).and_then(|json| serde_json::from_slice(&json).ok()).ok_or(JwtError::Malformed)
}

fn text<'a>(object: &'a Object, name: &str) -> Option<&'a str> {
    object.get(name)?.as_str()
}

/// Finds a claim by its whole name, which may be a URL with dots, or else by its path. Any name in
/// the path may have dots.
fn find<'a>(claims: &'a Object, path: &str) -> Option<&'a Value> {
    claims.get(path).or_else(|| {
        path.match_indices('.')
            .find_map(|(at, _)| find(claims.get(&path[..at])?.as_object()?, &path[at + 1..]))
    })
}

/// Reads a claim that is one string or a list of strings.
fn strings(claim: Option<&Value>) -> Vec<&str> {
    match claim {
        Some(Value::String(text)) => vec![text],
        Some(Value::Array(items)) => items.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    }
}

/// Reads a time in seconds, which may have a fraction.
fn millis(claims: &Object, name: &'static str) -> Result<Option<u64>, JwtError> {
    let read = |value: &Value| {
        let time = std::time::Duration::try_from_secs_f64(value.as_f64()?).ok()?;
        u64::try_from(time.as_millis()).ok()
    };
    claims.get(name).map(|value| read(value).ok_or(JwtError::Claim(name))).transpose()
}
