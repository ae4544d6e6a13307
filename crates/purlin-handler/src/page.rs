//! Cursors and limits of listings.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;

use crate::{Params, Problem};

/// The maximum and the default number of rows per page.
pub const PAGE_MAX: u32 = 10_000;

const PAGE_DEFAULT: u32 = 1_000;

/// A page ends once its keys and values together have this many bytes.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// The prefix of a cursor whose key is encoded in base64.
const BASE64: &str = "base64:";

/// The cursor and row limit of a requested page.
#[derive(Debug)]
pub struct Page {
    pub after: Option<Vec<u8>>,
    pub limit: usize,
}

impl Page {
    /// Reads `after` and `limit`.
    pub fn read(params: &Params) -> Result<Self, Problem> {
        Self::read_up_to(params, PAGE_MAX)
    }

    pub fn read_up_to(params: &Params, max: u32) -> Result<Self, Problem> {
        let limit = params.number("limit", &(1..=max))?.unwrap_or_else(|| PAGE_DEFAULT.min(max));
        let after = params.get("after").map(cursor_bytes).transpose()?;
        Ok(Self { after, limit: usize::try_from(limit).expect("a page has at most 10,000 rows") })
    }

    /// Truncates `rows`, fetched with `limit + 1`, to the row and byte limits. Returns the cursor
    /// of the next page, if any.
    pub fn cut<T>(
        &self,
        rows: &mut Vec<T>,
        key: impl Fn(&T) -> &[u8],
        bytes: impl Fn(&T) -> usize,
    ) -> Option<String> {
        let mut held = 0;
        let fit = rows.iter().take(self.limit).take_while(|row| {
            let fits = held == 0 || held + bytes(row) <= PAGE_BYTES_MAX;
            held += bytes(row) + 1;
            fits
        });
        let fit = fit.count();
        let more = rows.len() > fit;
        rows.truncate(fit);
        rows.last().filter(|_| more).map(|row| cursor(key(row)))
    }
}

/// Returns `key` as text, or in base64 behind a prefix.
#[must_use]
pub fn cursor(key: &[u8]) -> String {
    match std::str::from_utf8(key) {
        Ok(text) if !text.starts_with(BASE64) => text.to_owned(),
        Ok(_) | Err(_) => format!("{BASE64}{}", STANDARD.encode(key)),
    }
}

fn cursor_bytes(text: &str) -> Result<Vec<u8>, Problem> {
    match text.strip_prefix(BASE64).map(|code| STANDARD.decode(code)) {
        None => Ok(text.as_bytes().to_vec()),
        Some(Ok(bytes)) => Ok(bytes),
        Some(Err(_)) => Err(Problem::bad_input(
            "after",
            text,
            "a key, or the `next` value of the previous page",
            format!("invalid cursor {text:?}: pass the \"next\" value of the previous page"),
        )),
    }
}

/// The key of an entry, for cutting pages.
pub fn pair_key<T>(pair: &(Bytes, T)) -> &[u8] {
    &pair.0
}

/// Reads `limit`, for a listing with a cursor of its own.
pub fn limit(params: &Params) -> Result<usize, Problem> {
    Ok(params.number("limit", &(1..=PAGE_MAX as usize))?.unwrap_or(PAGE_DEFAULT as usize))
}

/// Truncates `found`, fetched with `limit + 1`, to `limit`. Returns the last item if more follow.
pub fn cut<T>(found: &mut Vec<T>, limit: usize) -> Option<&T> {
    let is_more = found.len() > limit;
    found.truncate(limit);
    found.last().filter(|_| is_more)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_round_trips_for_any_key() {
        for key in [&b"a/b"[..], b"\xff\0", b"base64:YQ=="] {
            assert_eq!(cursor_bytes(&cursor(key)).unwrap(), key);
        }
        assert!(cursor_bytes("base64:*").is_err());
    }

    #[test]
    fn a_page_ends_at_the_first_limit_after_one_row() {
        let page = Page { after: None, limit: 3 };
        let rows = |sizes: &[usize]| -> Vec<(Bytes, usize)> {
            let row = |(at, &size): (usize, &usize)| (Bytes::from(at.to_string()), size);
            sizes.iter().enumerate().map(row).collect()
        };
        for (sizes, kept, next) in [
            (&[1, 1, 1][..], 3, None),
            (&[1, 1, 1, 1][..], 3, Some("2")),
            (&[PAGE_BYTES_MAX * 2, 1][..], 1, Some("0")),
            (&[][..], 0, None),
        ] {
            let mut rows = rows(sizes);
            let cursor = page.cut(&mut rows, pair_key, |row| row.1);
            assert_eq!((rows.len(), cursor.as_deref()), (kept, next), "{sizes:?}");
        }
    }
}
