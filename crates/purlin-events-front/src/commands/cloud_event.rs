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
    serde_json::to_string(&attributes).map_err(Failure::not_done)
}

fn attributes_of(event: &StoredEvent) -> Attributes {
    let time = i64::try_from(event.at_ms).ok().and_then(|it| Timestamp::from_millisecond(it).ok());
    let tags = (!event.tags.is_empty()).then(|| json!(event.tags).to_string());
    let mut attributes = members([
        ("specversion", json!("1.0")),
        ("id", json!(event.id)),
        ("type", json!(event.kind)),
        ("subject", json!(event.stream)),
        ("time", json!(time.map(|it| it.to_string()))),
        ("causationid", json!(event.causation)),
        ("correlationid", json!(event.correlation)),
        ("traceparent", json!(event.traceparent)),
        ("data_base64", json!(event.data_base64)),
        // The integers of CloudEvents have only 32 bits, so numbers are strings.
        ("purlinposition", json!(event.position.to_string())),
        ("purlinversion", json!(event.version.map(|it| it.to_string()))),
        ("purlinschema", json!(event.schema.to_string())),
        ("purlintags", json!(tags)),
        ("purlinsubject", json!(event.subject)),
        ("purlinforgotten", json!(event.forgotten.then_some(true))),
    ]);
    if event.data_base64.is_none() {
        attributes.insert("data".to_owned(), event.data.clone());
    }
    attributes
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
    event.data = all.remove("data").unwrap_or_default();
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
