//! Reads a value from an argument or from standard input.

use std::io::Read as _;

use purlin_core::text;
use serde_json::Value;

use crate::exit::{CommandResult, Failure};

/// The size limit for values of every kind, including texts.
pub const VALUE_BYTES_MAX: usize = 1 << 20;
/// The largest JSON document that a node reads as a request.
const DOCUMENT_BYTES_MAX: usize = 2 << 20;

/// Returns the given value, or else all of standard input. Rejects a value above the nodes' size
/// limit before it is sent.
pub fn value_of(given: Option<&str>) -> Result<Vec<u8>, Failure> {
    let value = match given {
        Some(text) if text != "-" => text.as_bytes().to_vec(),
        Some(_) | None => read_input(std::io::stdin(), VALUE_BYTES_MAX)?,
    };
    check_size("the value", value.len(), VALUE_BYTES_MAX)?;
    Ok(value)
}

/// Parses a JSON object from the given text or from standard input, tolerating a byte order mark.
/// `what` names the object in error messages.
pub fn object_of(
    what: &str,
    given: Option<&str>,
) -> Result<serde_json::Map<String, Value>, Failure> {
    let bytes = match given {
        Some(text) if text != "-" => text.as_bytes().to_vec(),
        Some(_) | None => read_input(std::io::stdin(), DOCUMENT_BYTES_MAX)?,
    };
    object_in(what, &bytes)
}

fn object_in(what: &str, bytes: &[u8]) -> Result<serde_json::Map<String, Value>, Failure> {
    let wrong = |why: &dyn std::fmt::Display| Failure::Usage(format!("{what} {why}"));
    let text = text::decode(bytes).map_err(|error| wrong(&format!("cannot be read: {error}")))?;
    if text.is_empty() {
        return Err(wrong(&"is empty"));
    }
    match serde_json::from_str(&text) {
        Ok(Value::Object(fields)) => Ok(fields),
        Ok(_) => Err(wrong(&"is not a JSON object")),
        Err(error) => Err(wrong(&format!("is not valid JSON: {error}"))),
    }
}

/// Reads all of `input`. Fails as soon as it exceeds `bytes_max`.
pub fn read_input(input: impl std::io::Read, bytes_max: usize) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    input
        .take(bytes_max as u64 + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| Failure::NotDone(format!("cannot read standard input: {error}")))?;
    check_size("standard input", bytes.len(), bytes_max)?;
    Ok(bytes)
}

/// Rejects a size above `bytes_max`, a limit that every node enforces.
fn check_size(what: &str, bytes: usize, bytes_max: usize) -> CommandResult {
    if bytes <= bytes_max {
        return Ok(());
    }
    let text = format!("{what} exceeds limit {bytes_max} bytes");
    Err(Failure::Refused { code: "too_large".to_owned(), text })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_json_object_is_accepted_as_a_document() {
        for empty in ["", "\n", "\u{feff}\r\n"] {
            let refused = object_in("the transaction", empty.as_bytes()).unwrap_err();
            assert_eq!(refused.text(), Some("the transaction is empty"), "{empty:?}");
        }
        assert_eq!(object_in("it", "\u{feff}{\"then\": []}\r\n".as_bytes()).unwrap().len(), 1);
        for wrong in ["[]", "7", "{", "\"{}\""] {
            assert!(matches!(object_in("it", wrong.as_bytes()), Err(Failure::Usage(_))), "{wrong}");
        }
    }

    #[test]
    fn endless_input_is_refused_at_the_limit() {
        let refused = read_input(std::io::repeat(b'x'), 1000).unwrap_err();
        assert!(refused.text().unwrap().contains("limit 1000 bytes"), "{refused:?}");
        assert_eq!(read_input(&[b'x'; 1000][..], 1000).unwrap().len(), 1000);
    }
}
