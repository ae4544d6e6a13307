//! Request validation that all backends share.

use crate::{
    error::Refused,
    limits::{ELECTION_VALUE_BYTES_MAX, KEY_BYTES_MAX, OWNER_BYTES_MAX, TTL_MS},
};

pub fn at_most(field: &str, value: u64, limit: u64) -> Result<(), Refused> {
    if value > limit {
        return Err(Refused::AboveLimit { field: field.to_owned(), value, limit });
    }
    Ok(())
}

pub fn quota(field: &str, value: u64, limit: u64) -> Result<(), Refused> {
    if value > limit {
        return Err(Refused::OverQuota { field: field.to_owned(), value, limit });
    }
    Ok(())
}

pub fn malformed(field: &str, value: impl ToString, why: &str) -> Refused {
    let (field, value) = (field.to_owned(), value.to_string());
    Refused::Malformed { field, value, why: why.to_owned() }
}

/// Checks that a key or name is non-empty, within `limit` and free of control characters.
pub fn text(field: &str, value: &str, limit: usize) -> Result<(), Refused> {
    if value.is_empty() {
        return Err(malformed(field, value, "is empty"));
    }
    at_most(&format!("bytes of the {field}"), value.len() as u64, limit as u64)?;
    if value.chars().any(char::is_control) {
        return Err(malformed(field, value, "has a control character"));
    }
    Ok(())
}

pub fn key(value: &str) -> Result<(), Refused> {
    text("key", value, KEY_BYTES_MAX)
}

pub fn ttl(ms: u64) -> Result<(), Refused> {
    let (least, most) = TTL_MS;
    if ms < least {
        return Err(malformed("ttl_ms", ms, &format!("is below the least, {least}")));
    }
    at_most("ttl_ms", ms, most)
}

pub fn owner(owner: &str) -> Result<(), Refused> {
    at_most("bytes of the owner", owner.len() as u64, OWNER_BYTES_MAX as u64)
}

pub fn claim_value(value: &[u8]) -> Result<(), Refused> {
    let most = ELECTION_VALUE_BYTES_MAX as u64;
    at_most("bytes of the claim's value", value.len() as u64, most)
}
