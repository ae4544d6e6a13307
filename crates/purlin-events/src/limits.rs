//! The limits of the event store. Input above a limit is refused, and nothing is stored.

use crate::EventError;

/// The size of one event with all its fields, in bytes.
pub const EVENT_BYTES_MAX: usize = 1 << 20;
/// The size of all events of one append, in bytes.
pub const APPEND_BYTES_MAX: usize = 2 << 20;
/// The number of events in one append or page.
pub const EVENTS_MAX: usize = 10_000;
/// The size of a stream's name, a type, a tag, an id or a subject, in bytes.
pub const TEXT_BYTES_MAX: usize = 255;
/// The number of tags of one event.
pub const TAGS_MAX: usize = 32;
/// The number of types, tags and other values in one query, and of expected versions in one append.
pub const TERMS_MAX: usize = 256;
/// The number of events that the check of a condition may examine without finding a match.
pub const CONDITION_EVENTS_MAX: usize = 100_000;
/// The number of lanes of one subscription.
pub const LANES_MAX: u32 = 64;
/// The number of subscriptions of one scope.
pub const SUBSCRIPTIONS_MAX: usize = 1_000;
/// The number of dead letters of one subscription. At the limit, a failing event blocks its lane.
pub const DEAD_LETTERS_MAX: u64 = 100_000;
/// The size of one value of a read model, and of one snapshot, in bytes.
pub const VALUE_BYTES_MAX: usize = 1 << 20;

/// A page ends with the event or record that reaches this size.
pub(crate) const PAGE_BYTES: usize = 1 << 20;
/// The greatest position and version that an import accepts. PostgreSQL's locks have 48 bits for it.
pub(crate) const POSITION_MAX: u64 = 1 << 47;
/// Leaves room for the prefix in the name of a Raft group or of a PostgreSQL schema.
const NAME_BYTES_MAX: usize = 48;

pub(crate) fn check_size(what: &'static str, size: usize, limit: usize) -> Result<(), EventError> {
    if size > limit { Err(EventError::TooLarge { what, size, limit }) } else { Ok(()) }
}

/// Checks a value that is indexed or printed. The index uses control characters as separators.
pub(crate) fn check_text(what: &str, text: &str) -> Result<(), EventError> {
    let problem = if text.is_empty() {
        "is empty".to_owned()
    } else if text.len() > TEXT_BYTES_MAX {
        format!("of {} bytes exceeds limit {TEXT_BYTES_MAX}", text.len())
    } else if text.bytes().any(|byte| byte.is_ascii_control()) {
        format!("{text:?} contains a control character")
    } else {
        return Ok(());
    };
    Err(EventError::Invalid(format!("{what} {problem}")))
}

/// Checks the name of a scope, a subscription or a projection.
pub(crate) fn check_name(what: &str, name: &str) -> Result<(), EventError> {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.');
    let begins_well = name.starts_with(|first: char| first.is_ascii_alphanumeric());
    if begins_well && name.len() <= NAME_BYTES_MAX && name.bytes().all(is_allowed) {
        return Ok(());
    }
    Err(EventError::Invalid(format!(
        "invalid {what} {name:.80?}: begin with a letter or digit, and use at most \
         {NAME_BYTES_MAX} lower-case letters, digits, `-`, `_` or `.`"
    )))
}
