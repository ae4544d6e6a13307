//! Writes payloads as lines.

use purlin_pipeline_engine::{Failure, Message};
use serde::de::IgnoredAny;

/// Returns one line for each message, with its line break. JSON loses its own line breaks.
pub(crate) fn join(messages: &[Message]) -> Result<Vec<u8>, Failure> {
    let mut lines = Vec::with_capacity(messages.iter().map(|it| it.payload().len() + 1).sum());
    for payload in messages.iter().map(Message::payload) {
        let line = payload.strip_suffix(b"\n").unwrap_or(payload);
        if line.trim_ascii().is_empty() {
            return Err(Failure::rejected("the payload is blank, and readers skip a blank line"));
        } else if !line.contains(&b'\n') {
            lines.extend_from_slice(line);
        } else if serde_json::from_slice::<IgnoredAny>(line).is_ok() {
            // In valid JSON, a line break and the indentation after it never belong to a string.
            line.split(|it| b"\r\n".contains(it)).for_each(|it| lines.extend(it.trim_ascii()));
        } else {
            return Err(Failure::rejected(
                "the payload has a line break and is not JSON, so it cannot be one line",
            ));
        }
        lines.push(b'\n');
    }
    Ok(lines)
}
