//! Parsers for the values of arguments.

use std::time::Duration;

/// Parses a duration such as `250ms`.
pub fn duration(text: &str) -> Result<Duration, String> {
    purlin_core::text::parse_duration(text)
        .ok_or_else(|| "expected a duration such as 250ms, 30s or 2m".to_owned())
}

/// Parses `SECTION.KEY=VALUE`, and trims the key.
pub fn key_value(text: &str) -> Result<(String, String), String> {
    text.split_once('=')
        .map(|(key, value)| (key.trim().to_owned(), value.to_owned()))
        .ok_or_else(|| "expected SECTION.KEY=VALUE".to_owned())
}

/// Parses `NAME=VALUE`.
pub fn pair(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Parses a size such as `4096`, `64KiB`, `512MiB` or `1GiB`.
pub fn bytes(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
    let factor = match text[digits.len()..].trim() {
        "" | "B" => 1,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        _ => 0,
    };
    let number = digits.parse::<u64>().ok().filter(|_| factor > 0);
    number
        .and_then(|number| number.checked_mul(factor))
        .ok_or_else(|| "expected bytes such as 4096, 64KiB, 512MiB or 1GiB".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_have_binary_units_or_none() {
        assert_eq!(bytes("4096"), Ok(4_096));
        assert_eq!(bytes("64KiB"), Ok(65_536));
        assert_eq!(bytes("1 GiB"), Ok(1 << 30));
        for bad in ["", "MiB", "1MB", "1.5GiB", "-1", "99999999999GiB", "ü"] {
            assert!(bytes(bad).is_err(), "{bad}");
        }
    }
}
