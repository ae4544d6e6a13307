//! The conversions between the modes of CloudEvents.

use purlin_connectors::CloudEvents;
use purlin_pipeline_engine::{FailureKind, Message};

const REQUIRED: &str = r#""id":"7","source":"/shop","specversion":"1.0","type":"placed""#;

fn event(before: &str, after: &str) -> Message {
    Message::new(format!("{{{before}{REQUIRED}{after}}}"))
}

#[test]
fn each_kind_of_data_survives_the_binary_modes() {
    for (content_type, data, payload) in [
        ("application/json", r#""data":{ "n": 1.10, "m":18446744073709551617 }"#, None),
        ("application/json", r#""data":"text""#, None),
        ("application/json", r#""data":null"#, None),
        ("text/xml", r#""data":"<a b=\"é\"/>""#, Some(r#"<a b="é"/>"#.as_bytes())),
        ("image/png", r#""data_base64":"/wA=""#, Some(b"\xff\0")),
    ] {
        let original =
            event(&format!(r#""datacontenttype":"{content_type}","#), &format!(",{data}"));
        for (mode, header) in [(CloudEvents::binary(), "ce-id"), (CloudEvents::kafka(), "ce_id")] {
            let binary = mode.convert(&original).unwrap();
            assert_eq!(binary.payload(), payload.unwrap_or_else(|| &data.as_bytes()[7..]));
            assert_eq!(
                (binary.id(), binary.header(header).unwrap()),
                (Some("/shop 7"), &"7".into())
            );
            let structured = CloudEvents::structured().convert(&binary).unwrap();
            assert_eq!(structured.payload(), original.payload());
            let content_type = ("content-type".to_owned(), "application/cloudevents+json".into());
            assert_eq!(structured.headers(), [content_type]);
        }
    }
}

#[test]
fn extensions_become_headers_and_the_partition_key_becomes_the_key() {
    let original =
        event(r#""count":5,"partitionkey":"k","subject":null,"#, "").with_header("x", "y");
    let binary = CloudEvents::binary().convert(&original).unwrap();
    assert_eq!(
        [binary.header("ce-count"), binary.key(), binary.header("x")].map(Option::unwrap),
        ["5", "k", "y"]
    );
    assert_eq!((binary.header("ce-subject"), binary.payload().len()), (None, 0));
}

#[test]
fn a_plain_message_becomes_the_data_of_a_new_event() {
    let (mode, plain) = (CloudEvents::structured().wrap("/shop", "placed"), Message::new("1.10"));
    let expected = event(r#""datacontenttype":"application/json","#, r#","data":1.10"#);
    assert_eq!(mode.convert(&plain.clone().with_id("7")).unwrap().payload(), expected.payload());
    assert!(mode.convert(&plain).unwrap_err().to_string().contains("neither an id"));
}

#[test]
fn an_invalid_event_is_rejected() {
    let batch = event("", "").with_header("Content-Type", "application/cloudevents-batch+json");
    for (message, cause) in [
        (Message::new("{}"), "no specversion"),
        (Message::new("{}").with_header("ce-specversion", "1.0"), "id is missing"),
        (event("", r#","specversion":"0.3""#), "must be 1.0"),
        (event("", r#","A\"":1"#), "not the name"),
        (event("", r#","a":{}"#), "an object"),
        (event("", r#","data":1,"data_base64":"""#), "both"),
        (event("", r#","data_base64":"!""#), "not Base64"),
        (batch, "not supported"),
    ] {
        let failure = CloudEvents::binary().convert(&message).unwrap_err();
        assert!(failure.to_string().contains(cause), "{cause}: {failure}");
        assert_eq!(failure.kind(), FailureKind::Rejected);
    }
}
