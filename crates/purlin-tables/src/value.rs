//! Reads the fields of a JSON object, and encodes their values so that bytes sort as the values do.
//!
//! The order is null, false, true, numbers and text. Numbers are exact decimals, so `1.10` equals `1.1`.
//! Text sorts by code point. No encoding is the start of another, so a key is their concatenation.
//! The encoding is stored.

use std::{borrow::Cow, fmt};

use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, Visitor},
};
use serde_json::value::RawValue;

pub(crate) const NULL: u8 = 1;
const FALSE: u8 = 2;
const TRUE: u8 = 3;
const NEGATIVE: u8 = 4;
const ZERO: u8 = 5;
const POSITIVE: u8 = 6;
const TEXT: u8 = 8;

/// The fields of a JSON object, with their values as they were written.
pub(crate) struct Object<'a>(Vec<(Name<'a>, &'a RawValue)>);

#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'a> Object<'a> {
    pub(crate) fn parse(json: &'a [u8]) -> Result<Self, String> {
        let invalid = |why: &dyn fmt::Display| format!("a row must be a JSON object: {why:.200}");
        // One check of all bytes is faster than one for each name and value.
        let json = str::from_utf8(json).map_err(|why| invalid(&why))?;
        serde_json::from_str(json).map_err(|why| invalid(&why))
    }

    /// Returns the JSON of a field. A path such as `address.city` also finds a field of a nested object.
    pub(crate) fn get(&self, path: &str) -> Result<Option<&'a str>, String> {
        let mut found = self.0.iter().filter(|(name, _)| name.0 == path);
        match (found.next(), found.next()) {
            (Some((_, value)), None) => Ok(Some(value.get())),
            (Some(_), Some(_)) => Err(format!("the row has the field {path:?} twice")),
            (None, _) => {
                let Some((first, rest)) = path.split_once('.') else { return Ok(None) };
                let inner = self.get(first)?.and_then(|it| Object::parse(it.as_bytes()).ok());
                inner.map_or(Ok(None), |inner| inner.get(rest))
            }
        }
    }

    /// Returns the values of `fields` as JSON: one value, or an array of several.
    pub(crate) fn values(&self, fields: &[String]) -> String {
        let value = |field: &String| self.get(field).ok().flatten().unwrap_or("null");
        match fields {
            [only] => value(only).to_owned(),
            _ => format!("[{}]", Vec::from_iter(fields.iter().map(value)).join(",")),
        }
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| &*name.0)
    }

    /// Returns the name and the JSON of each field.
    pub(crate) fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (&*name.0, value.get()))
    }
}

impl<'de> Deserialize<'de> for Object<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Fields;

        impl<'de> Visitor<'de> for Fields {
            type Value = Object<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Object<'de>, A::Error> {
                let mut fields = Vec::with_capacity(8);
                while let Some(field) = map.next_entry()? {
                    fields.push(field);
                }
                Ok(Object(fields))
            }
        }

        deserializer.deserialize_map(Fields)
    }
}

/// Appends the encoding of the valid JSON value `json`. An error completes "the value …".
pub fn encode(json: &str, out: &mut Vec<u8>) -> Result<(), &'static str> {
    match json.as_bytes().first() {
        Some(b'n') => out.push(NULL),
        Some(b'f') => out.push(FALSE),
        Some(b't') => out.push(TRUE),
        Some(b'"') => {
            let text = serde_json::from_str::<Name<'_>>(json).ok().ok_or("is not valid Unicode")?;
            encode_text(&text.0, out);
        }
        Some(b'-' | b'0'..=b'9') => encode_number(json, out).ok_or("is out of range")?,
        _ => return Err("is an array or an object, but must be text, a number, a boolean or null"),
    }
    Ok(())
}

/// Without its last byte, this is the start of the encoding of every text that begins with `text`.
pub(crate) fn encode_text(text: &str, out: &mut Vec<u8>) {
    out.push(TEXT);
    for byte in text.bytes() {
        match byte {
            0 | 1 => out.extend([1, byte + 1]),
            _ => out.push(byte),
        }
    }
    out.push(0);
}

/// Writes the sign, the exponent of `0.DIGITS`, and the digits in pairs.
fn encode_number(json: &str, out: &mut Vec<u8>) -> Option<()> {
    let unsigned = json.strip_prefix('-').unwrap_or(json);
    let (mantissa, exponent) = match unsigned.bytes().position(|byte| byte | 0x20 == b'e') {
        Some(at) => (&unsigned.as_bytes()[..at], unsigned[at + 1..].parse::<i64>().ok()),
        None => (unsigned.as_bytes(), Some(0)),
    };
    let is_significant = |byte: &u8| *byte > b'0';
    let Some(first) = mantissa.iter().position(is_significant) else {
        out.push(ZERO);
        return Some(());
    };
    let last = mantissa.iter().rposition(is_significant)?;
    let point = mantissa.iter().position(|byte| *byte == b'.').unwrap_or(mantissa.len());
    let shift = i64::try_from(point).ok()? - i64::try_from(first).ok()? + i64::from(first > point);
    let exponent = i16::try_from(exponent?.checked_add(shift)?).ok()?;
    let (sign, mask) = if unsigned.len() < json.len() { (NEGATIVE, 0xFF) } else { (POSITIVE, 0) };
    let [high, low] = (exponent.cast_unsigned() ^ 0x8000).to_be_bytes();
    out.extend_from_slice(&[sign, high ^ mask, low ^ mask]);
    let mut digits = mantissa[first..=last].iter().filter_map(|byte| byte.checked_sub(b'0'));
    while let Some(tens) = digits.next() {
        out.push((1 + 10 * tens + digits.next().unwrap_or(0)) ^ mask);
    }
    out.push(mask);
    Some(())
}

/// Returns the bounds of all encodings that have the type of `encoded`.
pub(crate) fn type_bounds(encoded: &[u8]) -> (u8, u8) {
    match encoded[0] {
        FALSE | TRUE => (FALSE, TRUE + 1),
        NEGATIVE..=POSITIVE => (NEGATIVE, POSITIVE + 1),
        other => (other, other + 1),
    }
}

/// Returns the first bytes after all that begin with `prefix`.
pub(crate) fn successor(prefix: &[u8]) -> Vec<u8> {
    let last = prefix.iter().rposition(|byte| *byte < 0xFF).expect("no prefix begins with 0xFF");
    let mut next = prefix[..=last].to_vec();
    next[last] += 1;
    next
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(json: &str) -> Vec<u8> {
        let mut out = Vec::new();
        encode(json, &mut out).unwrap();
        out
    }

    #[test]
    fn encodings_have_the_order_of_their_values_and_none_starts_another() {
        let ascending = r#"null false true -1e400 -101 -100 -99.5 -10 -1.01 -1 -0.5 -1e-9 0 1e-400 0.05 0.5 1
            1.001 1.1 9 10 11 100 9007199254740992 9007199254740993 123456789012345678901234567890 1e400
            "" "\u0000" "\u0000a" "\u0001" "\u0002" "1" "10" "9" "a" "a\u0000" "ab" "é" "😀""#;
        let all: Vec<_> = ascending.split_whitespace().map(encoded).collect();
        for (at, lower) in all.iter().enumerate() {
            assert!(all[at + 1..].iter().all(|it| successor(lower) <= *it), "value {at}");
        }
    }

    #[test]
    fn equal_values_have_one_encoding() {
        for (left, right) in
            [("1.10", "1.1"), ("100", "1E+2"), ("-0.0", "0"), (r#""\u00e9""#, r#""é""#)]
        {
            assert_eq!(encoded(left), encoded(right), "{left}");
        }
    }

    #[test]
    fn the_stored_encoding_is_unchanged() {
        assert_eq!(encoded("120.5"), [6, 0x80, 3, 13, 6, 0]);
        assert_eq!(encoded("-1"), [4, 0x7F, 0xFE, 0xF4, 0xFF]);
        assert_eq!(encoded(r#""a\u0000""#), [8, b'a', 1, 1, 0]);
    }

    #[test]
    fn a_path_prefers_a_field_with_its_whole_name() {
        let object =
            Object::parse(br#"{"a": {"b": 1, "c": 2.50}, "a.b": 3, "d": 1, "d": 2}"#).unwrap();
        assert_eq!([object.get("a.b"), object.get("a.c")], [Ok(Some("3")), Ok(Some("2.50"))]);
        assert_eq!(object.get("a.b.c"), Ok(None));
        assert!(object.get("d").is_err());
    }
}
