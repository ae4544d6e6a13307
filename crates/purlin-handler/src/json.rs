//! The extractor for JSON request bodies. Only the routes for jobs use another, which keeps text.
//!
//! Anything but a JSON object is refused. That includes an empty body: clients send one when their
//! input file is missing, and it must not overwrite anything. It also includes arrays, although
//! serde can read structs from them.

use std::fmt;

use axum::{
    extract::{FromRequest, OptionalFromRequest, Request},
    http::HeaderMap,
};
use serde::{
    Deserialize, Deserializer,
    de::{
        DeserializeOwned, Error as _, IntoDeserializer, MapAccess, SeqAccess, Unexpected, Visitor,
        value::{MapDeserializer, SeqDeserializer},
    },
    forward_to_deserialize_any,
};
use serde_json::{Map, Value};

use crate::{
    Problem,
    context::Admitted,
    input::{media_type, read_body, refuse_encoded, unsupported},
};

/// The size limit of a JSON body. It allows for escapes in a string of 1 MiB.
pub const BODY_BYTES_MAX: usize = 2 << 20;

/// How many bytes of a refused body a problem document repeats.
const EXCERPT_BYTES: usize = 512;

/// The UTF-8 byte-order mark, which is skipped.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// A request body that is a JSON object of at most 2 MiB. Use `Option<JsonObject>` if the body is optional.
#[derive(Debug)]
pub struct JsonObject {
    fields: Map<String, Value>,
    excerpt: String,
}

impl<S: Sync> FromRequest<S> for JsonObject {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self, Problem> {
        let detail = "the body is empty; this route needs a JSON object";
        receive(request)
            .await?
            .ok_or_else(|| Problem::bad_input("body", "", "a JSON object", detail))
    }
}

impl<S: Sync> OptionalFromRequest<S> for JsonObject {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Option<Self>, Problem> {
        receive(request).await
    }
}

async fn receive(request: Request) -> Result<Option<JsonObject>, Problem> {
    check_media(request.headers())?;
    let within = Admitted::of(request.extensions())?.context.body_within();
    let body = request.into_body();
    JsonObject::parse(&read_body("the request", body, BODY_BYTES_MAX, within).await?)
}

/// Checks the content type. Forms and plain text are accepted because curl and `fetch` send these
/// types by default.
pub fn check_media(headers: &HeaderMap) -> Result<(), Problem> {
    refuse_encoded(headers)?;
    match media_type(headers).as_deref() {
        None
        | Some(
            "application/json"
            | "application/octet-stream"
            | "application/x-www-form-urlencoded"
            | "text/json"
            | "text/plain",
        ) => Ok(()),
        Some(media) if media.ends_with("+json") => Ok(()),
        Some(other) => Err(unsupported("content-type", other, "application/json")),
    }
}

impl JsonObject {
    /// Parses a body. Returns `None` if it is empty or only white space.
    #[doc(hidden)]
    pub fn parse(body: &[u8]) -> Result<Option<Self>, Problem> {
        let text = body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body);
        if text.trim_ascii().is_empty() {
            return Ok(None);
        }
        let excerpt = String::from_utf8_lossy(&text[..text.len().min(EXCERPT_BYTES)]).into_owned();
        let refused =
            |detail: String| Problem::bad_input("body", &excerpt, "a JSON object", detail);
        if text.starts_with(b"\xff\xfe") || text.starts_with(b"\xfe\xff") {
            let detail = "the body begins with the byte-order mark of UTF-16; send UTF-8";
            return Err(refused(detail.to_owned()));
        }
        match serde_json::from_slice(text) {
            Ok(UniqueFields(Value::Object(fields))) => Ok(Some(Self { fields, excerpt })),
            Ok(UniqueFields(other)) => {
                Err(refused(format!("the body is {}, not a JSON object", kind_of(&other))))
            }
            Err(error) => Err(refused(format!("the body is not JSON: {error}"))),
        }
    }

    /// Removes and returns a field, so that [`JsonObject::read`] does not see it.
    #[doc(hidden)]
    pub fn take(&mut self, field: &str) -> Option<Value> {
        self.fields.remove(field)
    }

    /// Whether the object contains `field`.
    #[doc(hidden)]
    #[must_use]
    pub fn has(&self, field: &str) -> bool {
        self.fields.contains_key(field)
    }

    /// Deserializes the object as `T`. `bound` describes the expected body in the error.
    ///
    /// # Errors
    /// 422 if the object is not a `T`.
    pub fn read<T: DeserializeOwned>(self, bound: &str) -> Result<T, Problem> {
        T::deserialize(StrictDeserializer(Value::Object(self.fields))).map_err(|error| {
            let detail = format!("invalid body: {error}");
            Problem::bad_input("body", &self.excerpt, bound, detail)
        })
    }
}

/// An empty object, used when an optional body is omitted.
impl Default for JsonObject {
    fn default() -> Self {
        Self { fields: Map::new(), excerpt: "{}".to_owned() }
    }
}

fn kind_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "true or false",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    }
}

/// A JSON value whose deserializer rejects duplicate fields instead of silently choosing one.
struct UniqueFields(Value);

impl<'de> Deserialize<'de> for UniqueFields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(UniqueVisitor).map(Self)
    }
}

struct UniqueVisitor;

impl<'de> Visitor<'de> for UniqueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_string<E>(self, value: String) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut array = Vec::new();
        while let Some(UniqueFields(item)) = items.next_element()? {
            array.push(item);
        }
        Ok(Value::Array(array))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some((name, UniqueFields(value))) = entries.next_entry::<String, _>()? {
            if fields.contains_key(&name) {
                return Err(A::Error::custom(format!("field {name:?} is given twice")));
            }
            fields.insert(name, value);
        }
        Ok(Value::Object(fields))
    }
}

/// A deserializer that reads structs only from objects, never from arrays, at every depth.
struct StrictDeserializer(Value);

impl<'de> IntoDeserializer<'de, serde_json::Error> for StrictDeserializer {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for StrictDeserializer {
    type Error = serde_json::Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        match self.0 {
            Value::Array(items) => {
                let mut items = SeqDeserializer::new(items.into_iter().map(Self));
                let value = visitor.visit_seq(&mut items)?;
                items.end().map(|()| value)
            }
            Value::Object(fields) => {
                let fields = fields.into_iter().map(|(name, value)| (name, Self(value)));
                let mut fields = MapDeserializer::new(fields);
                let value = visitor.visit_map(&mut fields)?;
                fields.end().map(|()| value)
            }
            scalar => scalar.deserialize_any(visitor),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        match &self.0 {
            Value::Array(_) => Err(Self::Error::invalid_type(Unexpected::Seq, &"an object")),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        match self.0 {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        self.0.deserialize_enum(name, variants, visitor)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct seq tuple tuple_struct map identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use purlin_api::{flags::FlagDefinition, kv::TxnRequest};

    fn read<T: DeserializeOwned>(body: &str) -> Result<T, String> {
        let detail = |problem: Problem| problem.document().detail.clone();
        let object = JsonObject::parse(body.as_bytes()).map_err(detail)?;
        object.ok_or("nothing")?.read("an object").map_err(detail)
    }

    #[test]
    fn a_blank_body_counts_as_missing() {
        for body in ["", " \r\n", "\u{feff}", "\u{feff}\n"] {
            assert!(JsonObject::parse(body.as_bytes()).unwrap().is_none(), "{body:?}");
        }
    }

    #[test]
    fn only_a_utf8_byte_order_mark_is_accepted() {
        let flag: FlagDefinition = read("\u{feff}{\"killed\": true}").unwrap();
        assert!(flag.killed);
        let problem = JsonObject::parse(b"\xff\xfe{\0}\0").unwrap_err();
        assert!(problem.document().detail.contains("byte-order mark"), "{problem:?}");
    }

    #[test]
    fn an_array_is_never_taken_for_an_object_at_any_depth() {
        for body in [
            r"[]",
            r#"["", false, "on"]"#,
            r#"{"rules": [[["ada"]]]}"#,
            r#"{"rules": [{"then": "on"}, []]}"#,
        ] {
            let refused = read::<FlagDefinition>(body).unwrap_err();
            assert!(refused.contains("object"), "{body}: {refused}");
        }
        for body in [r#"{"then": [["a"]]}"#, r#"{"then": [{"put": ["a", "1"]}]}"#] {
            let refused = read::<TxnRequest>(body).unwrap_err();
            assert!(refused.contains("expected an object"), "{body}: {refused}");
        }
    }

    #[test]
    fn a_field_given_twice_is_refused() {
        let refused = read::<FlagDefinition>(r#"{"killed": true, "killed": false}"#).unwrap_err();
        assert!(refused.contains("\"killed\" is given twice"), "{refused}");
    }

    #[test]
    fn strict_parsing_of_a_valid_body_matches_serde_json() {
        let given = json!({
            "description": "x", "killed": true, "otherwise": {"basis_points": 1250},
            "rules": [{"actors": ["ada"], "groups": [], "attributes": {"country": ["de"]},
                       "from": 5, "until": null, "then": "on"}],
        });
        let expected: FlagDefinition = serde_json::from_value(given.clone()).unwrap();
        assert_eq!(read::<FlagDefinition>(&given.to_string()).unwrap(), expected);
    }
}
