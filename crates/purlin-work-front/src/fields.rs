//! Reads the JSON objects of requests for jobs.
//!
//! Unlike [`JsonObject`](purlin_handler::JsonObject), this keeps each value as text, so that arguments
//! reach their worker with every digit. Field names ignore letter case, `-` and `_`, because job
//! files are often written by hand.

use std::fmt;

use purlin_core::text::{Nearness, nearest_by, parse_duration};
use purlin_work::engine::{JobState, Json, StartRate};
use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;

/// An error is a message that names the field and the remedy.
pub(crate) type Parsed<T> = Result<T, String>;

/// The known fields of one JSON object, each with its JSON text.
#[derive(Debug)]
pub(crate) struct Fields<'a>(Vec<(&'static str, &'a str)>);

impl<'a> Fields<'a> {
    /// Parses an object whose field names are among the words of `known`.
    pub(crate) fn parse(json: &'a str, known: &'static str) -> Parsed<Self> {
        let mut fields = Self(Vec::new());
        for (given, value) in entries(json)? {
            let Some(name) = known.split(' ').find(|name| letters(name).eq(letters(&given))) else {
                let hint = suggestion(&given, &known.split(' ').collect::<Vec<_>>());
                return Err(format!("unknown field {given:?}{hint}"));
            };
            if fields.has(name) {
                return Err(format!("field {name:?} is given twice"));
            }
            fields.0.push((name, value));
        }
        Ok(fields)
    }

    /// Adds those of `defaults` that are missing.
    pub(crate) fn or(mut self, mut defaults: Self) -> Self {
        defaults.0.retain(|(name, _)| !self.has(name));
        self.0.append(&mut defaults.0);
        self
    }

    pub(crate) fn to_json(&self) -> String {
        let fields: Vec<_> = self.0.iter().map(|(name, it)| format!("\"{name}\":{it}")).collect();
        format!("{{{}}}", fields.join(","))
    }

    /// Whether the field is present, even as `null`.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(other, _)| *other == name)
    }

    /// Returns the JSON text of a field, unless it is missing or `null`.
    pub(crate) fn raw(&self, name: &str) -> Option<&'a str> {
        self.0.iter().find(|it| it.0 == name && it.1 != "null").map(|it| it.1)
    }

    pub(crate) fn json(&self, name: &str) -> Option<Json> {
        self.raw(name).map(Json::from)
    }

    pub(crate) fn text(&self, name: &str) -> Parsed<Option<String>> {
        self.raw(name).map(|json| text(name, json)).transpose()
    }

    pub(crate) fn number(&self, name: &str, min: u32, max: u32) -> Parsed<Option<u32>> {
        self.raw(name).map(|json| number(name, json, min, max)).transpose()
    }

    pub(crate) fn flag(&self, name: &str) -> Parsed<bool> {
        let json = self.raw(name).unwrap_or("false");
        json.parse().ok().ok_or_else(|| mismatch(name, "true or false", json))
    }

    /// Reads a duration in milliseconds.
    pub(crate) fn duration(&self, name: &str) -> Parsed<Option<u64>> {
        let Some(json) = self.raw(name) else { return Ok(None) };
        let expected = r#"a whole number with a unit, such as "250ms", "30s", "5m" or "2h""#;
        millis(&text(name, json)?).map(Some).ok_or_else(|| mismatch(name, expected, json))
    }

    /// Reads a time in Unix milliseconds.
    pub(crate) fn time(&self, name: &str) -> Parsed<Option<u64>> {
        let Some(json) = self.raw(name) else { return Ok(None) };
        let text = text(name, json)?;
        let ms = match text.parse::<jiff::Timestamp>() {
            Ok(time) => u64::try_from(time.as_millisecond()).ok(),
            // Outside the years 1973 to 5138, the number is probably in seconds or microseconds.
            Err(_) => text.parse().ok().filter(|ms| (10_u64.pow(11)..10_u64.pow(14)).contains(ms)),
        };
        let expected =
            r#"a time with an offset, such as "2030-01-31T07:00Z", or Unix milliseconds"#;
        ms.map(Some).ok_or_else(|| mismatch(name, expected, json))
    }

    pub(crate) fn rate(&self, name: &str) -> Parsed<Option<StartRate>> {
        let Some(json) = self.raw(name) else { return Ok(None) };
        let rate = text(name, json)?.split_once('/').and_then(|(count, per)| {
            let per_ms = millis(per).or_else(|| millis(&format!("1{per}")))?;
            Some(StartRate { count: count.trim().parse().ok()?, per_ms })
        });
        rate.map(Some).ok_or_else(|| mismatch(name, r#"a rate such as "10/s" or "500/15m""#, json))
    }

    /// Returns the JSON text of each item. A single value counts as a list of one.
    pub(crate) fn list(&self, name: &str) -> Vec<&'a str> {
        let Some(json) = self.raw(name) else { return Vec::new() };
        serde_json::from_str::<Vec<&RawValue>>(json)
            .map_or_else(|_| vec![json], |items| items.into_iter().map(RawValue::get).collect())
    }

    pub(crate) fn texts(&self, name: &str) -> Parsed<Vec<String>> {
        self.list(name).into_iter().map(|json| text(name, json)).collect()
    }

    pub(crate) fn ids(&self, name: &str) -> Parsed<Vec<u64>> {
        let id =
            |json| text(name, json)?.parse().ok().ok_or_else(|| mismatch(name, "job ids", json));
        self.list(name).into_iter().map(id).collect()
    }

    pub(crate) fn states(&self, name: &str) -> Parsed<Vec<JobState>> {
        states(&self.texts(name)?.join(","))
    }
}

/// Parses states that are separated by commas.
pub(crate) fn states(list: &str) -> Parsed<Vec<JobState>> {
    list.split_terminator(',').map(|it| it.parse::<JobState>().map_err(|it| it.message)).collect()
}

/// Returns the end of a message about an unknown `name`: the nearest known name, or a list.
pub(crate) fn suggestion(name: &str, known: &[&str]) -> String {
    const LISTED_MAX: usize = 20;
    let name = format!("{name:.128}").to_lowercase();
    let is_method = |it: &&&str| it.rsplit_once('.').is_some_and(|(_, method)| method == name);
    let similar = || nearest_by(&name, known, |it| it.to_lowercase(), Nearness::Similarity(0.85));
    match known.iter().rfind(is_method).or_else(similar) {
        Some(nearest) => format!("; did you mean {nearest:?}?"),
        None if (1..=LISTED_MAX).contains(&known.len()) => {
            format!("; choose from {}", known.join(", "))
        }
        _ => String::new(),
    }
}

/// Splits a JSON object into its field names and their JSON text.
pub(crate) fn entries(json: &str) -> Parsed<Vec<(String, &str)>> {
    if !json.trim_start().starts_with('{') {
        return Err(format!("expected a JSON object, not `{:.60}`", json.trim()));
    }
    let mut reader = serde_json::Deserializer::from_str(json);
    let entries = reader.deserialize_map(EntriesVisitor).and_then(|it| reader.end().map(|()| it));
    entries.map_err(|error| format!("invalid JSON: {error}"))
}

pub(crate) fn number(name: &str, json: &str, min: u32, max: u32) -> Parsed<u32> {
    let digits = json.trim_matches('"');
    let number = digits.strip_suffix(".0").unwrap_or(digits).parse().ok();
    number
        .filter(|number| (min..=max).contains(number))
        .ok_or_else(|| mismatch(name, &format!("a whole number from {min} to {max}"), json))
}

/// Reads a string. Digits also count, because keys and tenants are often numeric ids.
fn text(name: &str, json: &str) -> Parsed<String> {
    if json.bytes().all(|byte| byte.is_ascii_digit()) {
        return Ok(json.to_owned());
    }
    serde_json::from_str(json).ok().ok_or_else(|| mismatch(name, "a string", json))
}

fn millis(text: &str) -> Option<u64> {
    parse_duration(text.trim())?.as_millis().try_into().ok()
}

pub(crate) fn mismatch(name: &str, expected: &str, json: &str) -> String {
    format!("{name} must be {expected}, not {json:.60}")
}

pub(crate) fn letters(name: &str) -> impl Iterator<Item = u8> {
    name.bytes().filter(|byte| !b"-_ ".contains(byte)).map(|byte| byte.to_ascii_lowercase())
}

struct EntriesVisitor;

impl<'de> Visitor<'de> for EntriesVisitor {
    type Value = Vec<(String, &'de str)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut entries = Vec::new();
        while let Some((name, value)) = map.next_entry::<String, &RawValue>()? {
            entries.push((name, value.get()));
        }
        Ok(entries)
    }
}
