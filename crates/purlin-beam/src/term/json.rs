//! Converts between terms and JSON.

use std::collections::{BTreeMap, BTreeSet};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use num_bigint::BigInt;
use serde_json::{Value, json, value::RawValue};

use super::{Term, TermError};

impl Term {
    /// Converts the term into JSON, which loses the differences between atoms and texts, and between
    /// tuples and lists. A term that JSON lacks, such as a pid, becomes its text in Elixir's syntax.
    #[must_use]
    pub fn to_json(&self) -> Value {
        match self {
            Self::Integer(number) => json!(number),
            Self::Float(number) => json!(number),
            Self::Big(big) => {
                u64::try_from(&*big.0).map_or_else(|_| json!(self.to_string()), Value::from)
            }
            Self::Atom(name) => match &**name {
                "true" => json!(true),
                "false" => json!(false),
                "nil" => Value::Null,
                name => json!(name),
            },
            Self::Binary(bytes) => self
                .as_text()
                .map_or_else(|| json!({ "base64": STANDARD.encode(bytes) }), Value::from),
            Self::List(elements) | Self::Tuple(elements) => {
                elements.iter().map(Self::to_json).collect()
            }
            Self::Map(pairs) => {
                // In `%{:a => 1, "a" => 2}`, both keys would be equal. All keys then use Elixir's syntax.
                let keys: BTreeSet<_> = pairs.iter().map(|(key, _)| key.to_key()).collect();
                let text = |key: &Self| {
                    if keys.len() == pairs.len() { key.to_key() } else { key.to_string() }
                };
                pairs.iter().map(|(key, it)| (text(key), it.to_json())).collect()
            }
            _ => json!(self.to_string()),
        }
    }

    fn from_json(json: &Value) -> Self {
        match json {
            Value::Null => Self::atom("nil"),
            Value::Bool(value) => Self::atom(if *value { "true" } else { "false" }),
            Value::Number(number) => (number.as_i64().map(Self::Integer))
                .or_else(|| number.as_u64().map(Self::integer))
                .unwrap_or_else(|| Self::Float(number.as_f64().unwrap_or_default())),
            Value::String(text) => Self::text(text),
            Value::Array(elements) => Self::List(elements.iter().map(Self::from_json).collect()),
            Value::Object(pairs) => Self::Map(
                pairs.iter().map(|(key, it)| (Self::text(key), Self::from_json(it))).collect(),
            ),
        }
    }

    /// Converts JSON text into a term. Integers stay exact. Texts and keys become binaries, never atoms.
    ///
    /// # Errors
    /// The text is not valid JSON.
    pub fn parse_json(text: &[u8]) -> Result<Self, TermError> {
        let has_long_number =
            text.split(|it| !it.is_ascii_digit()).any(|digits| digits.len() >= 19);
        // The first pass also bounds the depth, and the length of a number.
        let term = serde_json::from_slice::<Value>(text).and_then(|json| {
            if has_long_number {
                Self::exact(serde_json::from_slice(text)?)
            } else {
                Ok(Self::from_json(&json))
            }
        });
        term.map_err(|why| TermError(format!("invalid JSON: {why}")))
    }

    fn exact(json: &RawValue) -> serde_json::Result<Self> {
        let text = json.get();
        Ok(if text.starts_with('[') {
            let elements: Vec<&RawValue> = serde_json::from_str(text)?;
            Self::List(elements.into_iter().map(Self::exact).collect::<Result<_, _>>()?)
        } else if text.starts_with('{') {
            let pairs: BTreeMap<String, &RawValue> = serde_json::from_str(text)?;
            let pair = |(key, it): (String, _)| Ok((Self::text(&key), Self::exact(it)?));
            Self::Map(pairs.into_iter().map(pair).collect::<serde_json::Result<_>>()?)
        } else if let Ok(number) = text.parse::<BigInt>() {
            Self::integer(number)
        } else {
            Self::from_json(&serde_json::from_str(text)?)
        })
    }

    fn to_key(&self) -> String {
        self.as_atom().or_else(|| self.as_text()).map_or_else(|| self.to_string(), str::to_owned)
    }
}
