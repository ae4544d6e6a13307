//! Converts events to and from the JSON format of CloudEvents 1.0.
//!
//! The attribute `subject` is the stream. Fields without a standard attribute become extensions whose
//! names begin with `purlin`. Attributes without a field are kept in the metadata.

use std::collections::BTreeMap;

use jiff::Timestamp;
use purlin_api::eventstore::{EventInput, RawJson, StoredEvent};
use purlin_command::Failure;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

/// The start of `source` for an event that was not imported as a CloudEvent. The scope follows.
const SOURCE_PREFIX: &str = "/purlin/";

/// The members of a CloudEvent, each as JSON text.
pub(super) type Attributes = BTreeMap<String, RawJson>;

/// The metadata of an imported CloudEvent.
#[derive(Serialize, Deserialize)]
struct Metadata {
    cloudevents: Attributes,
}

pub(super) fn encode(event: &StoredEvent, scope: &str) -> Result<String, Failure> {
    let mut attributes = attributes_of(event);
    let kept = event.metadata.as_deref().and_then(|metadata| {
        // Attributes replace the metadata only if an import rebuilds the same bytes from them.
        let mut merged = serde_json::from_str::<Metadata>(metadata).ok()?.cloudevents;
        merged.extend(attributes.clone());
        (decode(merged.clone(), false).ok()?.metadata == event.metadata).then_some(merged)
    });
    if let Some(merged) = kept {
        attributes = merged;
    } else {
        let source = json!(format!("{SOURCE_PREFIX}{scope}"));
        let metadata = json!(event.metadata.as_deref());
        attributes.extend(members([("source", source), ("purlinmetadata", metadata)]));
    }
    attributes.extend(data_of(event, is_json(&attributes)));
    serde_json::to_string(&attributes).map_err(Failure::not_done)
}

fn attributes_of(event: &StoredEvent) -> Attributes {
    let time = i64::try_from(event.at_ms).ok().and_then(|it| Timestamp::from_millisecond(it).ok());
    let tags = (!event.tags.is_empty()).then(|| json!(event.tags).to_string());
    members([
        ("specversion", json!("1.0")),
        ("id", json!(event.id)),
        ("type", json!(event.kind)),
        ("subject", json!(event.stream)),
        ("time", json!(time.map(|it| it.to_string()))),
        ("causationid", json!(event.causation)),
        ("correlationid", json!(event.correlation)),
        ("traceparent", json!(event.traceparent)),
        // The integers of CloudEvents have only 32 bits, so numbers are strings.
        ("purlinposition", json!(event.position.to_string())),
        ("purlinversion", json!(event.version.map(|it| it.to_string()))),
        ("purlinschema", json!(event.schema.to_string())),
        ("purlintags", json!(tags)),
        ("purlinsubject", json!(event.subject)),
        ("purlinforgotten", json!(event.forgotten.then_some(true))),
    ])
}

/// Returns the member that holds the data, unless the event has none.
fn data_of(event: &StoredEvent, is_json: bool) -> Attributes {
    let text = event.bytes().filter(|_| !is_json).and_then(|it| String::from_utf8(it).ok());
    match (text, &event.data_base64) {
        (Some(text), _) => members([("data", json!(Some(text).filter(|it| !it.is_empty())))]),
        (None, Some(base64)) => members([("data_base64", json!(base64))]),
        (None, None) if event.data.as_str() == "null" => Attributes::new(),
        (None, None) => [("data".to_owned(), event.data.clone())].into(),
    }
}

/// Whether `data` is the JSON itself. For other content types it is a string that holds the data.
fn is_json(attributes: &Attributes) -> bool {
    let kind = attributes.get("datacontenttype").and_then(|it| parse::<String>("", it).ok());
    kind.is_none_or(|kind| {
        let media = kind.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
        media.ends_with("/json") || media.ends_with("+json")
    })
}

/// Whether `metadata` is that of an imported CloudEvent.
pub(super) fn has_attributes(metadata: &str) -> bool {
    serde_json::from_str::<Metadata>(metadata).is_ok()
}

/// Omits the values that are null.
fn members(values: impl IntoIterator<Item = (&'static str, Value)>) -> Attributes {
    let present = values.into_iter().filter(|(_, value)| !value.is_null());
    present.map(|(name, value)| (name.to_owned(), value.to_string().into())).collect()
}

/// With `source_in_id`, the event's id is `SOURCE#ID`.
pub(super) fn decode(mut attributes: Attributes, source_in_id: bool) -> Result<EventInput, String> {
    attributes.retain(|_, value| value.as_str() != "null");
    let all = &mut attributes;
    let version = required(all, "specversion")?;
    if version != "1.0" {
        return Err(format!("specversion must be \"1.0\", not {version:.20?}"));
    }
    let (id, source) = (required(all, "id")?, required(all, "source")?);
    let mut event = EventInput::default();
    event.id = Some(if source_in_id { format!("{source}#{id}") } else { id });
    (event.kind, event.stream) = (required(all, "type")?, take(all, "subject")?);
    event.at_ms = take::<String>(all, "time")?.as_deref().map(millis).transpose()?;
    (event.causation, event.correlation) = (take(all, "causationid")?, take(all, "correlationid")?);
    (event.traceparent, event.data_base64) = (take(all, "traceparent")?, take(all, "data_base64")?);
    if event.data_base64.is_some() && all.contains_key("data") {
        return Err("a CloudEvent cannot have both data and data_base64".to_owned());
    }
    if event.data_base64.is_none() && !is_json(all) {
        let text = EventInput::new("", take::<String>(all, "data")?.unwrap_or_default().as_bytes());
        (event.data, event.data_base64) = (text.data, text.data_base64);
    } else {
        event.data = all.remove("data").unwrap_or_default();
    }
    event.position = take_embedded(all, "purlinposition")?;
    event.version = take_embedded(all, "purlinversion")?;
    event.schema = take_embedded(all, "purlinschema")?;
    event.tags = take_embedded(all, "purlintags")?.unwrap_or_default();
    event.metadata = take_embedded(all, "purlinmetadata")?;
    event.subject = take(all, "purlinsubject")?;
    event.forgotten = take(all, "purlinforgotten")?.unwrap_or_default();
    if event.position.is_none() || !source.starts_with(SOURCE_PREFIX) {
        all.extend(members([("source", json!(source))]));
    }
    if event.metadata.is_none() && !all.is_empty() {
        let metadata = serde_json::to_string(&Metadata { cloudevents: attributes });
        event.metadata = Some(metadata.map_err(|error| error.to_string())?.into());
    }
    Ok(event)
}

fn millis(time: &str) -> Result<u64, String> {
    let parsed = time.parse::<Timestamp>().ok().and_then(|it| it.as_millisecond().try_into().ok());
    parsed.ok_or_else(|| format!("time must be an RFC 3339 time since 1970, not {time:.40?}"))
}

fn take<T: DeserializeOwned>(all: &mut Attributes, name: &str) -> Result<Option<T>, String> {
    all.remove(name).map(|value| parse(name, &value)).transpose()
}

/// Takes an attribute whose string holds JSON.
fn take_embedded<T: DeserializeOwned>(
    all: &mut Attributes,
    name: &str,
) -> Result<Option<T>, String> {
    take::<String>(all, name)?.map(|text| parse(name, &text)).transpose()
}

fn required(all: &mut Attributes, name: &str) -> Result<String, String> {
    let text = take::<String>(all, name)?.filter(|text| !text.is_empty());
    text.ok_or_else(|| format!("a CloudEvent needs the attribute {name}"))
}

fn parse<T: DeserializeOwned>(name: &str, json: &str) -> Result<T, String> {
    serde_json::from_str(json).map_err(|_error| format!("attribute {name} is invalid: {json:.40}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOREIGN: &str = r#"{"specversion":"1.0","id":"7","source":"/shop","type":"Paid",
        "time":"2020-01-01T01:00:00.5+01:00","region":"eu","subject":null,"data":{"n":1.10}}"#;

    fn decoded(text: &str) -> Result<EventInput, String> {
        decode(serde_json::from_str(text).unwrap(), false)
    }

    fn exported(metadata: Option<RawJson>) -> String {
        let mut event = StoredEvent::default();
        (event.id, event.kind, event.metadata) = ("7".to_owned(), "Paid".to_owned(), metadata);
        encode(&event, "default").unwrap()
    }

    #[test]
    fn an_export_restores_the_attributes_of_an_imported_cloud_event() {
        let event = decoded(FOREIGN).unwrap();
        assert_eq!((event.at_ms, event.data.as_str()), (Some(1_577_836_800_500), r#"{"n":1.10}"#));
        let exported: Value = serde_json::from_str(&exported(event.metadata)).unwrap();
        assert_eq!((&exported["source"], &exported["region"]), (&json!("/shop"), &json!("eu")));
    }

    #[test]
    fn data_keeps_its_bytes_under_each_content_type() {
        for (kind, member, bytes) in [
            ("application/xml", r#","data":"<a b=\"c\"/>""#, &br#"<a b="c"/>"#[..]),
            ("text/plain", r#","data_base64":"ImEi""#, br#""a""#),
            ("text/plain", "", b""),
            ("application/octet-stream", r#","data_base64":"/wA=""#, b"\xff\0"),
            ("Application/LD+JSON; charset=utf-8", r#","data":"a""#, br#""a""#),
        ] {
            let typed = format!(r#","datacontenttype":"{kind}"{member}"#);
            let event = decoded(&FOREIGN.replace(r#","data":{"n":1.10}"#, &typed)).unwrap();
            assert_eq!(event.bytes().unwrap(), bytes, "{typed}");
            let mut stored = StoredEvent::default();
            (stored.id, stored.kind, stored.metadata) = ("7".into(), event.kind, event.metadata);
            stored.set_bytes(bytes);
            let exported = encode(&stored, "default").unwrap();
            assert!(exported.contains(kind), "{exported}");
            assert_eq!(decoded(&exported).unwrap().bytes().unwrap(), bytes, "{exported}");
        }
    }

    #[test]
    fn metadata_that_resembles_attributes_keeps_its_bytes() {
        for metadata in [
            r#"{"cloudevents": {"source":"/a"}}"#,
            r#"{"cloudevents":{"id":"other","source":"/a"}}"#,
            r#"{"cloudevents":{"source":"/a"},"more":1}"#,
            r#"{"cloudevents":{}}"#,
        ] {
            let event = decoded(&exported(Some(metadata.into()))).unwrap();
            assert_eq!(
                (event.metadata.as_deref(), event.id.as_deref()),
                (Some(metadata), Some("7"))
            );
        }
    }

    #[test]
    fn an_invalid_attribute_is_named() {
        for (old, new, expected) in [
            ("1.0", "0.3", "specversion"),
            ("/shop", "", "attribute source"),
            ("+01:00", "", "RFC 3339"),
            (r#""7""#, "7", "attribute id"),
            ("region", "data_base64", "both"),
        ] {
            let error = decoded(&FOREIGN.replace(old, new)).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
