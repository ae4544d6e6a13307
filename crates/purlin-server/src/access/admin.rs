//! The admin token, and the file that holds it.

use std::{
    fmt,
    path::{Path, PathBuf},
    time::Duration,
};

use purlin_access::{Digest, token};
use purlin_core::text;
use ring::{hkdf, hmac};
use tokio::sync::watch;

use super::reloader::Reloader;

/// The minimum length of a token: 128 bits in base64. Shorter tokens are too easy to guess.
pub const TOKEN_CHARS_MIN: usize = 22;

/// The maximum length of a token. It keeps the header within the size limit of a request head.
pub const TOKEN_CHARS_MAX: usize = 1024;

/// Marks a further token in the file. Other lines after the first may be comments or old tokens.
const ACCEPT: &str = "accept=";
/// Marks a token that is given as its hash.
const HASHED: &str = "sha256:";

/// The shortest and the longest time between two reads of the file.
const READ_GAP: Duration = Duration::from_millis(50);
const READ_EVERY: Duration = Duration::from_secs(1);
/// How long a request with an unknown token waits for the file to be read.
const READ_WITHIN: Duration = Duration::from_secs(5);

/// The secret that administrators present as `Authorization: Bearer ...`.
///
/// Kept only as digests: neither `Debug` nor a core dump of this value shows the text.
#[derive(Clone)]
pub struct Token {
    /// Never empty. A client uses the first.
    secrets: Vec<Secret>,
    file: Option<PathBuf>,
}

#[derive(Clone)]
struct Secret {
    digest: Digest,
    join_key: hmac::Key,
    /// The id, if this is a join token.
    join_id: Option<String>,
    /// Whether only the hash is known. `join_key` must then admit no node.
    is_hashed: bool,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

/// Why a token is invalid. The error never contains the token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TokenError {
    /// Shorter than [`TOKEN_CHARS_MIN`] or longer than [`TOKEN_CHARS_MAX`].
    #[error(
        "a token of {chars} characters is outside the bounds {TOKEN_CHARS_MIN} to {TOKEN_CHARS_MAX}"
    )]
    Length {
        /// The length of the rejected token.
        chars: usize,
    },
    /// Contains a space, a control character or a non-ASCII character, none of which a bearer
    /// header can carry.
    #[error("a token may hold only printable ASCII without spaces")]
    Character,
    /// The operating system gave no random bytes. This release does not return it.
    #[error("the operating system gave no random bytes for the token's digest key")]
    NoRandomness,
    /// The token file is unreadable or has an invalid line.
    #[error("{0}")]
    File(String),
}

impl Token {
    /// Creates a token from `text`, trimming a byte-order mark and surrounding white space.
    ///
    /// # Errors
    /// [`TokenError`] if the text is too short to be a secret or cannot be sent in a header.
    pub fn new(text: &str) -> Result<Self, TokenError> {
        Ok(Self { secrets: vec![Secret::new(text)?], file: None })
    }

    /// Reads the token in the first line of a file. A server follows later changes of the file.
    ///
    /// Each later line of the form `accept=TOKEN` adds a token, for a rotation. Other lines are
    /// ignored. `sha256:HEX` may replace a token, which then cannot be used for a [join](crate::join).
    ///
    /// # Errors
    /// [`TokenError::File`].
    pub fn from_file(path: &Path) -> Result<Self, TokenError> {
        let failed = |text| Err(TokenError::File(text));
        if text::looks_secret(&path.to_string_lossy()) && !path.exists() {
            return failed("cannot read a file: give its path, not its content".to_owned());
        }
        let (shown, bytes) = (path.display(), std::fs::read(path).map_err(|it| it.to_string()));
        let text = match bytes.and_then(|it| text::decode(&it).map_err(|it| it.to_string())) {
            Ok(text) => text,
            Err(error) => return failed(format!("cannot read {shown}: {error}")),
        };
        if text.lines().next().unwrap_or_default().trim().is_empty() {
            return failed(format!("the first line of {shown} is empty"));
        }
        match parse_lines(&text) {
            Ok(secrets) => Ok(Self { secrets, file: path.is_file().then(|| path.to_owned()) }),
            Err((line, error)) => failed(format!("{shown} is not usable: line {line}: {error}")),
        }
    }

    /// Whether `presented` is the token. The time taken does not depend on the content of either.
    #[must_use]
    pub fn is(&self, presented: &[u8]) -> bool {
        self.has(&Digest::of(presented))
    }

    /// Whether this is a join token, which admits one node and allows no request.
    pub(crate) fn is_join_token(&self) -> bool {
        self.join_id().is_some()
    }

    pub(crate) fn join_id(&self) -> Option<&str> {
        self.secrets[0].join_id.as_deref()
    }

    /// Returns the key that authenticates both sides of a [join](crate::join).
    pub(crate) fn join_key(&self) -> &hmac::Key {
        &self.secrets[0].join_key
    }

    /// Splits the token into those that can authenticate a join.
    pub(crate) fn join_candidates(&self) -> impl Iterator<Item = Self> {
        let known = self.secrets.iter().filter(|secret| !secret.is_hashed);
        known.map(|secret| Self { secrets: vec![secret.clone()], file: None })
    }

    /// Returns the text of a token file that accepts the same tokens and holds only their hashes.
    pub(crate) fn hashed_file(&self) -> String {
        let lines = self.secrets.iter().map(|secret| format!("{HASHED}{}\n", secret.digest));
        lines.collect::<Vec<_>>().join(ACCEPT)
    }

    fn has(&self, digest: &Digest) -> bool {
        self.secrets.iter().any(|secret| secret.digest == *digest)
    }
}

impl Secret {
    fn new(text: &str) -> Result<Self, TokenError> {
        // Windows editors may save files with a byte-order mark.
        let text = text.trim_start_matches('\u{feff}').trim();
        if !(TOKEN_CHARS_MIN..=TOKEN_CHARS_MAX).contains(&text.len()) {
            return Err(TokenError::Length { chars: text.chars().count() });
        }
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(TokenError::Character);
        }
        let join_key = hkdf::Salt::new(hkdf::HKDF_SHA256, b"purlin join 1")
            .extract(text.as_bytes())
            .expand(&[], hmac::HMAC_SHA256)
            .expect("HKDF can produce 32 bytes")
            .into();
        let join_id = token::join_id(text).map(str::to_owned);
        Ok(Self { digest: Digest::of(text.as_bytes()), join_key, join_id, is_hashed: false })
    }
}

/// Parses the lines of a token file. The error has the number of the line.
fn parse_lines(text: &str) -> Result<Vec<Secret>, (usize, TokenError)> {
    let mut secrets = Vec::new();
    for (at, line) in text.lines().map(str::trim).enumerate() {
        let value = if at == 0 { Some(line) } else { line.strip_prefix(ACCEPT) };
        let Some(value) = value else { continue };
        let secret = Secret::new(value).map_err(|error| (at + 1, error))?;
        secrets.push(match value.trim().strip_prefix(HASHED).map(Digest::parse) {
            None => secret,
            Some(Some(digest)) => Secret { digest, is_hashed: true, ..secret },
            Some(None) => {
                let text = format!("{HASHED} must be followed by 64 hexadecimal digits");
                return Err((at + 1, TokenError::File(text)));
            }
        });
    }
    Ok(secrets)
}

/// The admin token of a running server.
#[derive(Debug)]
pub(crate) struct AdminToken {
    current: watch::Sender<Token>,
    reloader: Reloader,
}

impl AdminToken {
    pub(super) fn new(token: Token) -> Self {
        Self { current: watch::Sender::new(token), reloader: Reloader::default() }
    }

    pub(crate) fn current(&self) -> Token {
        self.current.borrow().clone()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Token> {
        self.current.subscribe()
    }

    pub(super) fn has(&self, digest: &Digest) -> bool {
        self.current.borrow().has(digest)
    }

    /// Reads the file again, if there is one. A token is then valid as soon as it is in the file.
    pub(crate) async fn refresh(&self) {
        if self.current.borrow().file.is_some() {
            self.reloader.reload(READ_WITHIN).await;
        }
    }

    /// Completes when the token with `digest` is no longer in the file.
    pub(super) async fn removed(&self, digest: &Digest) {
        drop(self.current.subscribe().wait_for(|token| !token.has(digest)).await);
    }

    /// Follows the file. Returns at once if there is none.
    pub(super) async fn follow(&self) {
        let Some(path) = self.current().file else { return };
        let mut last_error = None;
        loop {
            let (round, file) = (self.reloader.begin(), path.clone());
            match tokio::task::spawn_blocking(move || Token::from_file(&file)).await {
                Ok(Ok(token)) => {
                    last_error = None;
                    self.replace(token);
                }
                Ok(Err(error)) if last_error.as_ref() != Some(&error) => {
                    tracing::warn!(%error, "the previous admin token stays valid");
                    last_error = Some(error);
                }
                Ok(Err(_)) | Err(_) => {}
            }
            self.reloader.finish(round, READ_GAP, READ_EVERY).await;
        }
    }

    fn replace(&self, token: Token) {
        let identity =
            |it: &Token| it.secrets.iter().map(|it| (it.digest, it.is_hashed)).collect::<Vec<_>>();
        if identity(&token) != identity(&self.current()) {
            tracing::info!(tokens = token.secrets.len(), "reloaded the admin token file");
            self.current.send_modify(|current| current.secrets = token.secrets);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "correct-horse-battery-staple";
    const NEW: &str = "another-token-0123456789-abc";

    fn from_text(text: &str) -> Result<Token, TokenError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        Token::from_file(file.path())
    }

    #[test]
    fn an_invalid_token_is_refused() {
        assert_eq!(Token::new("short").unwrap_err(), TokenError::Length { chars: 5 });
        assert_eq!(Token::new("with a space in the middle").unwrap_err(), TokenError::Character);
    }

    #[test]
    fn a_token_is_never_printed() {
        let token = Token::new(&format!("\u{feff}{OLD}\n")).unwrap();
        assert!(token.is(OLD.as_bytes()));
        assert!(!format!("{token:?}").contains(OLD));
    }

    #[test]
    fn a_later_line_counts_only_with_its_mark() {
        for (rest, expected) in [("", false), ("# accept=", false), ("\r\n accept= ", true)] {
            let token = from_text(&format!("\u{feff}{OLD}\r\n{rest}{NEW}\r\n")).unwrap();
            assert!(token.is(OLD.as_bytes()));
            assert_eq!(token.is(NEW.as_bytes()), expected, "{rest:?}");
        }
    }

    #[test]
    fn an_invalid_line_is_named_and_not_quoted() {
        for value in ["short-secret".to_owned(), format!("sha256:{NEW}")] {
            let error = from_text(&format!("{OLD}\n\naccept={value}")).unwrap_err().to_string();
            assert!(error.contains("line 3") && !error.contains(&value), "{error}");
        }
    }

    #[test]
    fn a_file_of_hashes_holds_no_credential() {
        let text = from_text(&format!("{OLD}\naccept={NEW}")).unwrap().hashed_file();
        let hashed = from_text(&text).unwrap();
        assert!(hashed.is(OLD.as_bytes()) && hashed.is(NEW.as_bytes()));
        assert!(!text.lines().any(|line| hashed.is(line.as_bytes())));
        assert_eq!(hashed.join_candidates().count(), 0);
    }
}
