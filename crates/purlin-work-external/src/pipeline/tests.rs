//! Commands need a guard, so the tests of the `purlin` binary run those steps.

use std::{fs, path::Path, sync::Arc};

use purlin_pipeline::{
    FailureKind, Message,
    testing::{TestRun, TestSink, TestSource},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};

use super::{Definition, check_ports, condition::Condition};
use crate::{FileError, WorkFile, action::Runners};

const ENDS: &str = "source = {file = 'in'}\nsink = {file = 'out'}";

fn parse(keys: &str, dir: &Path) -> Result<Definition, FileError> {
    Ok(WorkFile::parse(&format!("[pipelines.p]\n{keys}"), dir)?.pipelines.remove(0))
}

async fn run_step(step: &str, message: Message) -> Result<Message, FailureKind> {
    let definition = parse(&format!("{ENDS}\nsteps = [{{{step}}}]"), Path::new("/")).unwrap();
    let result = definition.steps[0].1.run(message, &Runners::default()).await;
    result.map(Option::unwrap).map_err(|failure| failure.kind())
}

#[test]
fn an_invalid_pipeline_is_refused_with_its_key_and_cause() {
    let with_ends = [
        ("step = []", "p.step: unknown key; did you mean steps?"),
        ("sinks = []", "set either sink or sinks"),
        ("at_once = 20000", "at_once must be from 1 to 10000"),
        ("rate = '1/m'", "whole number per second"),
        ("in_flight_bytes = '1MB'", "p.in_flight_bytes: must be a number of bytes"),
        ("on_failure = 'drop'", "must be dead_letter"),
        ("lane = '$kye'", "did you mean $key?"),
        ("steps = [{filtr = 'a exists'}]", "steps[1].filtr: unknown key; did you mean filter?"),
        ("steps = [{}]", "set one of filter, select"),
        ("steps = [{filter = 'a exists', select = ['a']}]", "select: unknown key"),
        ("steps = [{filter = 'a = 1'}]", "expected an operator after a"),
        ("steps = [{filter = 'a == paid'}]", "text in quotes, not paid"),
        ("steps = [{filter = '(a == 1'}]", "expected )"),
        ("steps = [{filter = 'a == 1 b'}]", "not b"),
        ("steps = [{filter = 'a == \"b'}]", "has no end"),
        ("steps = [{select = ['a.id', 'b.id']}]", "b.id as NAME"),
        ("steps = [{command = ['sh', '-c', 'echo {payload.a}']}]", "as code"),
        ("steps = [{command = ['x', '{args.a}']}]", "unknown placeholder"),
        ("steps = [{command = ['x'], output = 'ignore', into = 'a'}]", "either output or into"),
        ("steps = [{command = ['x'], as = 'json'}]", "as: needs into"),
        ("steps = [{url = 'http://a.test', raw = true}]", "raw: unknown key"),
        ("steps = [{filter = 'a > 1e9999999999999999999999999999999'}]", "the exponent of"),
        ("steps = [{cloud_events = 'binary', type = 't'}]", "both source and type"),
    ];
    let sinks = [
        ("{fiel = 'a'}", "p.sinks[1]: no key names a connector; did you mean file?"),
        ("{file = './in'}", "would read what this sink writes"),
        ("{file = 'a/../in'}", "would read what this sink writes"),
        ("{file = 'a', wen = 'a exists'}", "sinks[1].wen: unknown key; did you mean when?"),
        ("{file = 'a', batch.sise = 1}", "batch.sise: unknown key; did you mean size?"),
        ("{file = 'a'}, {file = 'b'}", "two sinks have the name file"),
        ("{file = '{env.PURLIN_TEST_UNSET}'}", "sinks[1].file: {env.PURLIN_TEST_UNSET}"),
        ("{http = 'http://a.test', token-fil = 't'}", "did you mean token_file?"),
        (
            "{http = 'http://a.test', headers = 'secret'}",
            "sinks[1].headers: invalid value: expected a map",
        ),
        ("{events = 'default'}", "sinks[1].type: the key is required"),
        ("{topic = 'a/*'}", "sinks[1]: "),
        #[cfg(not(feature = "nats"))]
        ("{nats = 'a'}", "the cargo feature \"nats\""),
        #[cfg(feature = "nats")]
        ("{nats = 'a', url_fil = 'u'}", "did you mean url_file?"),
    ];
    let with_ends = with_ends.map(|(keys, expected)| (format!("{ENDS}\n{keys}"), expected));
    let sinks =
        sinks.map(|(sinks, expected)| (format!("source.file = 'in'\nsinks = [{sinks}]"), expected));
    let open = ("source.http = '0.0.0.0:8080'\nsinks = []".to_owned(), "p.source: other machines");
    for (keys, expected) in with_ends.into_iter().chain(sinks).chain([open]) {
        let error = parse(&keys, Path::new("/")).unwrap_err().0;
        assert!(error.contains(expected) && !error.contains("secret"), "{keys}: {error}");
    }
    assert!(Condition::parse(&"(".repeat(100_000)).unwrap_err().contains("nesting"));
}

#[test]
fn two_listeners_on_one_port_are_refused() {
    for (one, other, is_refused) in [
        ("8080", "localhost:8080", true),
        ("0.0.0.0:8080", "8080", true),
        ("8080", "[::]:8080", true),
        ("8080", "127.0.0.2:8080", false),
        ("0.0.0.0:8080", "0.0.0.0:8081", false),
    ] {
        let keys =
            |address| format!("source = {{http = '{address}', token_file = 't'}}\nsinks = []");
        let both = [one, other].map(|it| parse(&keys(it), Path::new("/")).unwrap());
        assert_eq!(check_ports(&both, Vec::new()).is_err(), is_refused, "{one} {other}");
    }
}

#[test]
fn the_examples_of_the_manual_are_valid() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operations/pipeline-file.md");
    for block in fs::read_to_string(page).unwrap().split("```toml\n").skip(1) {
        let text = block.split("```").next().unwrap();
        assert!(!WorkFile::parse(text, Path::new("/")).unwrap().pipelines.is_empty(), "{text}");
    }
}

#[test]
fn conditions_compare_exact_values_of_the_same_type() {
    let payload = r#"{"n": 1.10, "big": 18446744073709551617, "s": "caf\u00e9", "no": null, "a b": true,
        "huge": 1e999999999999999999999, "tiny": -1e-9999999999999999999999999999999999999999999,
        "items": [{"sku": "x"}, 2]}"#;
    let message = Message::new(payload).with_key("007").with_header("Version", "10");
    let holding = [
        "n == 1.1 and n==11e-1 and n > -2 and n < 1.100000000000000000001 and n >= 0.011E2",
        "huge > 9007199254740992 and huge == 10e999999999999999999998 and tiny < 0 and tiny > -1e-99",
        "big > 18446744073709551616 and big != 18446744073709551618",
        r#"s == "café" and s starts_with 'ca' and s ends_with "é" and s contains "af" and s < "d""#,
        r#"items.0.sku in ["y", "x"] and items contains 2.0 and "a b" == true"#,
        "no == null and missing == null and missing != 1 and n exists and not no exists",
        "n == 2 and n == 3 or not (n == 2 or n == 3)",
        r#"$key == "007" and $headers.version > 9 and $payload contains "sku" and not $id exists"#,
    ];
    let failing = [r#"n == "1.10""#, "s > 1", "missing < 1", "n <= 0", "$key == 7", "$id > 0"];
    for (conditions, expected) in [(&holding[..], true), (&failing, false)] {
        for text in conditions {
            assert_eq!(Condition::parse(text).unwrap().holds(&message), Ok(expected), "{text}");
        }
    }
}

#[tokio::test]
async fn selected_values_keep_their_bytes() {
    let message =
        Message::new(r#"{"a": {"n": 1.10}, "b": [18446744073709551617, "\u00e9"], "c": 1}"#);
    let step = "select = ['b', 'a.n', 'missing', 'a.n as \"m\"', '$key']";
    let selected = run_step(step, message.with_key("k")).await.unwrap();
    let expected = r#"{"b":[18446744073709551617, "\u00e9"],"n":1.10,"\"m\"":1.10,"key":"k"}"#;
    assert_eq!(selected.payload(), expected);
}

#[tokio::test]
async fn select_rejects_a_payload_that_cannot_have_its_field() {
    for (field, payload, expected) in [
        ("id", "[1,2]", None),
        ("id", r#""str""#, None),
        ("0", "null", None),
        ("id", " {}", Some("{}")),
        ("1 as b", "[1,2]", Some(r#"{"b":2}"#)),
        ("2 as c", "[1,2]", Some("{}")),
    ] {
        let selected = run_step(&format!("select = ['{field}']"), Message::new(payload)).await;
        let expected = expected.map(Message::new).ok_or(FailureKind::Rejected);
        assert_eq!(selected, expected, "{field} of {payload}");
    }
}

#[tokio::test]
async fn a_step_that_reads_fields_rejects_a_payload_that_is_not_json() {
    for step in
        ["filter = 'a != 1'", "select = ['a']", "key = 'a'", "url = 'http://a.test', into = 'a'"]
    {
        for payload in [&b"{\"a\": 1"[..], b"{\"a\": \"\xff\"}", b""] {
            assert_eq!(
                run_step(step, Message::new(payload)).await,
                Err(FailureKind::Rejected),
                "{step}"
            );
        }
    }
}

#[tokio::test]
async fn a_request_sends_the_payload_unchanged_and_takes_the_answer() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, payload) = (listener.local_addr().unwrap(), "{\n \"id\": \"a/b\", \"n\": 1.10 }");
    for (keys, response, expected) in [
        ("", "200 OK\r\n\r\n2.50", Ok("2.50")),
        ("", "204 No Content\r\n\r\n", Ok(payload)),
        (", output = 'ignore'", "200 OK\r\n\r\n2.50", Ok(payload)),
        (
            ", into = 'n'",
            "200 OK\r\ncontent-type: application/json\r\n\r\n2.50\n",
            Ok("{\n \"id\": \"a/b\", \"n\": 2.50 }"),
        ),
        (", into = 'n'", "200 OK\r\n\r\n2.50", Ok("{\n \"id\": \"a/b\", \"n\": \"2.50\" }")),
        (", into = 'n', as = 'json'", "200 OK\r\n\r\n", Ok("{\n \"id\": \"a/b\", \"n\": null }")),
        (", into = 'n', as = 'json'", "200 OK\r\n\r\ntext", Err(FailureKind::Failed)),
        (
            ", into = 'm'",
            "200 OK\r\n\r\ntext",
            Ok("{\n \"id\": \"a/b\", \"n\": 1.10 ,\"m\":\"text\"}"),
        ),
        ("", "200 OK\r\ncontent-length: 9\r\n\r\n2.", Err(FailureKind::Failed)),
        ("", "404 Not Found\r\n\r\n", Err(FailureKind::Rejected)),
        ("", "503 Busy\r\n\r\n", Err(FailureKind::Unavailable)),
    ] {
        let serve = async {
            let (mut stream, mut request) = (listener.accept().await.unwrap().0, Vec::new());
            while !request.ends_with(payload.as_bytes()) {
                assert!(stream.read_buf(&mut request).await.unwrap() > 0);
            }
            stream.write_all(format!("HTTP/1.1 {response}").as_bytes()).await.unwrap();
            String::from_utf8(request).unwrap()
        };
        let step = format!("url = 'http://{address}/{{payload.id}}?k={{key}}'{keys}");
        let message = Message::new(payload).with_key("k 1").with_id("7");
        let (result, request) = tokio::join!(run_step(&step, message), serve);
        assert_eq!(result.map(|it| it.payload().clone()), expected.map(Into::into), "{response}");
        assert!(request.starts_with("POST /a%2Fb?k=k%201 "), "{request}");
        assert!(request.contains("idempotency-key: p/url-1/7\r\n"), "{request}");
    }
}

#[tokio::test]
async fn an_empty_request_has_a_length_and_its_error_hides_a_header() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let step =
        format!("url = 'http://{}/', headers.x-key = 'hush'", listener.local_addr().unwrap());
    let definition = parse(&format!("{ENDS}\nsteps = [{{{step}}}]"), Path::new("/")).unwrap();
    let serve = async {
        let (mut stream, mut request) = (listener.accept().await.unwrap().0, Vec::new());
        while !request.ends_with(b"\r\n\r\n") {
            assert!(stream.read_buf(&mut request).await.unwrap() > 0);
        }
        stream.write_all(&[b"HTTP/1.1 400 Bad\r\n\r\n", &request[..]].concat()).await.unwrap();
    };
    let runners = Runners::default();
    let (result, ()) = tokio::join!(definition.steps[0].1.run(Message::new(""), &runners), serve);
    let error = result.unwrap_err().to_string();
    assert!(error.contains("x-key: …") && error.contains("content-length: 0"), "{error}");
}

#[tokio::test]
async fn each_sink_takes_its_messages_and_none_is_dropped_for_not_being_json() {
    let dir = tempfile::tempdir().unwrap();
    let lines = ["{\"n\": 1.10}", "{\"n\": 20}", "text", "{\"n\": -1}"];
    fs::write(dir.path().join("in"), lines.join("\n") + "\n").unwrap();
    let keys = "source.file = 'in'\n[[pipelines.p.sinks]]\nname = 'small'\nfile = 'small'\nwhen = 'n in [1.1]'
        [[pipelines.p.sinks]]\nfile = 'all'\nwhen = 'n > 0'";
    let run =
        TestRun::start(parse(keys, dir.path()).unwrap().build(None, &Arc::default()).unwrap());
    run.until(|it| (it.counts.done, it.counts.filtered, it.counts.dead) == (2, 1, 1)).await;
    let written = ["small", "all"].map(|name| fs::read_to_string(dir.path().join(name)).unwrap());
    assert_eq!(written, ["{\"n\": 1.10}\n", "{\"n\": 1.10}\n{\"n\": 20}\n"]);
}

#[tokio::test]
async fn the_options_take_effect() {
    let keys =
        "source.file = 'in'\nlane = 'user'\nat_once = 3\nrate = '6000/m'\non_failure = 'halt'
        steps = [{key = 'id'}, {name = 'wrap', cloud_events = 'binary', source = '/s', type = 't'}]
        sink = {file = 'out', batch = {size = 2, within = '1h', bytes = '1MiB'}}";
    let (source, sink) = (TestSource::default(), TestSink::default());
    let pipeline = parse(keys, Path::new("/")).unwrap().build(None, &Arc::default()).unwrap();
    let run = TestRun::start(pipeline.with_source(source.clone()).with_sink("file", sink.clone()));
    for payload in [r#"{"user": "ada", "id": 1.10}"#, r#"{"user": "ada", "id": 2}"#] {
        drop(source.push(Message::new(payload)));
    }
    let status = run.until(|status| status.counts.done == 2).await;
    assert_eq!((status.limits.at_once, status.limits.rate), (3, Some(100)));
    assert_eq!(status.steps, ["key-1", "wrap"]);
    assert_eq!((sink.batches().len(), run.trace("ada").await.len()), (1, 2));
    let first = &sink.messages()[0];
    assert_eq!([first.key(), first.header("ce-type")].map(Option::unwrap), ["1.10", "t"]);
    drop(source.push(Message::new("{}")));
    run.until(|status| !status.halts.is_empty()).await;
}

#[test]
fn a_bridge_needs_its_broker_and_takes_no_other_key() {
    let bridge = "bridge = {broker = 'Redis', url = 'redis://localhost', topics = ['a/**']}";
    let error = |keys: &str| parse(keys, Path::new("/")).err().map(|it| it.to_string());
    assert_eq!(error(bridge).is_none(), cfg!(feature = "redis"), "{:?}", error(bridge));
    assert!(error(&bridge.replace("Redis", "kafka")).unwrap().contains("must be nats or redis"));
    assert!(error(&format!("{bridge}\nrate = 5")).unwrap().contains("rate: unknown key"));
}
