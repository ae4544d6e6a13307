//! Removes tokens from the texts that a client chose, before they are logged.

use std::ops::Range;

use percent_encoding::percent_decode_str;
use purlin_access::token;

use super::{TOKEN_CHARS_MAX, TOKEN_CHARS_MIN, Token};

/// The text that is searched and kept. A token that begins in its first 512 bytes ends within it.
const TEXT_BYTES_MAX: usize = 512 + TOKEN_CHARS_MAX;
/// Only the hash of the admin token is known, so each candidate costs a hash. A candidate spans at
/// most this many punctuation marks.
const MARKS_MAX: usize = 24;
/// A word of this length counts as a key or as the token of another node. A UUID is shorter.
const KEY_CHARS_MIN: usize = 40;
/// The start of a JSON object in base64, and so of a JWT.
const JWT_START: &str = "eyJ";

/// Replaces issued tokens, JWTs, keys and the `admin` token with `...`, also if percent-encoded.
pub(super) fn redact(text: &str, admin: Option<&Token>) -> String {
    let decoded = percent_decode_str(text).decode_utf8_lossy();
    let redacted = redact_plain(&decoded, admin);
    if decoded == text || redacted != decoded { redacted } else { redact_plain(text, admin) }
}

fn redact_plain(text: &str, admin: Option<&Token>) -> String {
    let mut text = token::redact(text).into_owned();
    truncate(&mut text, TEXT_BYTES_MAX);
    let (mut kept, mut rest) = (String::new(), text.as_str());
    while let Some(secret) = find(rest, admin) {
        kept.extend([&rest[..secret.start], "..."]);
        rest = &rest[secret.end..];
    }
    kept + rest
}

/// Finds the first secret that begins at the start of `text` or after a punctuation mark.
fn find(text: &str, admin: Option<&Token>) -> Option<Range<usize>> {
    let is_mark = |it: char| !it.is_ascii_alphanumeric();
    let starts = text.match_indices(is_mark).map(|(at, mark)| at + mark.len());
    std::iter::once(0).chain(starts).find_map(|start| {
        let rest = &text[start..];
        let ends = || rest.match_indices(is_mark).map(|it| it.0).chain([rest.len()]);
        let is_admin = |end: &usize| {
            *end >= TOKEN_CHARS_MIN && admin.is_some_and(|it| it.is(&rest.as_bytes()[..*end]))
        };
        let length = ends().take(MARKS_MAX).find(is_admin).or_else(|| {
            let is_secret = rest.starts_with(JWT_START) || ends().next()? >= KEY_CHARS_MIN;
            let is_end = |it: char| is_mark(it) && !"-_.+=".contains(it);
            is_secret.then(|| rest.find(is_end).unwrap_or(rest.len()))
        })?;
        Some(start..start + length)
    })
}

/// Shortens `text` to at most `bytes_max` bytes.
pub(super) fn truncate(text: &mut String, bytes_max: usize) {
    text.truncate((0..=bytes_max).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0));
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADMIN: &str = "correct/horse+battery-staple==";

    #[test]
    fn every_kind_of_secret_is_removed_from_a_url() {
        let admin = Token::new(ADMIN).unwrap();
        let issued = token::bearer_text("0101010101010101", [7; 32]);
        for (secret, shown) in [
            (ADMIN, "..."),
            ("correct%2Fhorse%2Bbattery-staple%3D%3D", "..."),
            ("eyJhbGciOiJFZERTQSJ9.eyJzdWIiOiJhIn0.c2ln-_", "..."),
            (&"ab".repeat(32), "..."),
            (&issued, "purlin_0101010101010101_..."),
            (&issued.replace('_', "%5F"), "purlin_0101010101010101_..."),
        ] {
            let url = |text| format!("PUT /v1/a/{text}/é?b={text}&c=1");
            assert_eq!(redact(&url(secret), Some(&admin)), url(shown));
        }
    }

    #[test]
    fn a_url_without_a_secret_is_unchanged() {
        let url = "POST /v1/workflows/0f8fad5bd9cb469fa16570867728950e/fork?to=a%2Fb";
        assert_eq!(redact(url, Some(&Token::new(ADMIN).unwrap())), url);
    }
}
