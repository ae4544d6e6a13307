//! Tests of `purlin eventstore` against running nodes.

#[cfg(feature = "postgres")]
mod databases;
mod durability;

use std::fs;

use serde_json::{Value, json};

use crate::support::{Cluster, Sandbox, code_and_output};

/// Runs `script` in a shell and asserts its exit code. Returns standard output for code 0, and standard
/// error otherwise.
#[track_caller]
fn shell(user: &Sandbox, expected: i32, script: &str) -> String {
    let (code, out, err) = code_and_output(&user.shell(script).output().unwrap());
    assert_eq!(code, Some(expected), "{script}: {out}{err}");
    if expected == 0 { out } else { err }
}

/// Returns `field` of each event that `eventstore read` prints with `options`.
#[track_caller]
fn read(user: &Sandbox, options: &str, field: &str) -> Value {
    pluck(&user.json(format!("eventstore read {options}").trim_end())["events"], field)
}

fn pluck(list: &Value, field: &str) -> Value {
    list.as_array().unwrap().iter().map(|item| item[field].clone()).collect()
}

/// Returns the positions in the JSON lines that `eventstore subscribe` prints with `options`.
#[track_caller]
fn subscribe(user: &Sandbox, options: &str) -> Value {
    let lines = user.expect_exit(0, &format!("eventstore subscribe --json {options}"));
    lines.lines().map(|it| serde_json::from_str::<Value>(it).unwrap()["position"].clone()).collect()
}

fn append_three(user: &Sandbox) {
    for event in [
        r#"a Placed {"n":1.10} --tag red --expect none --id first"#,
        "b Placed 2 --causation first",
        "a Paid --tag red --expect 1",
    ] {
        user.expect_exit(0, &format!("eventstore append {event}"));
    }
}

#[test]
fn appended_events_are_read_by_stream_tag_and_type() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    assert_eq!(read(user, "", "position"), json!([]));
    append_three(user);
    for (options, field, expected) in [
        ("", "stream", json!(["a", "b", "a"])),
        ("a", "version", json!([1, 2])),
        ("--tag red", "tags", json!([["red"], ["red"]])),
        ("--type Placed", "data", json!([{ "n": 1.1 }, 2])),
        ("--after 1", "type", json!(["Placed", "Paid"])),
        ("--backward --limit 2", "position", json!([3, 2])),
    ] {
        assert_eq!(read(user, options, field), expected, "{options}");
    }
    assert!(user.expect_exit(0, "eventstore read a").contains(r#"a@1  Placed  [red]  {"n":1.10}"#));
    assert!(user.expect_exit(0, "eventstore show --id first").contains("effects:\n  2  "));
    assert_eq!(pluck(&user.json("eventstore streams")["streams"], "version"), json!([2, 1]));
    assert_eq!(user.json("eventstore scopes")["scopes"][0]["head"], 3);
    assert_eq!(user.json("eventstore append a T --scope other")["version"], 1);
}

#[test]
fn a_refused_command_has_its_exit_code_and_stores_nothing() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    append_three(user);
    for (code, command, expected) in [
        (1, "append a T --expect 1", "version 2"),
        (1, "append a T --expect none", "version 2"),
        (1, "append c T --expect exists", "version 0"),
        (1, "append a T --id first", "first"),
        (1, "append a T --scope Bad", "invalid scope"),
        (2, "append a T --expect some", "a number"),
        (2, "append a T {n:1}", "not JSON"),
        (2, "read --tag=", "empty"),
        (1, "show 9", "9"),
        (1, "state a", "aggregate"),
        (1, "delete c", "does not exist"),
        (1, "replay mailer", "does not exist"),
        (1, "rebuild totals", "does not exist"),
        (1, "import missing.jsonl", "missing.jsonl"),
        (2, "import a --follow", "cannot be used"),
    ] {
        let error = user.expect_exit(code, &format!("eventstore {command}"));
        assert!(error.contains(expected), "{command}: {error}");
    }
    user.expect_exit(
        0,
        r#"eventstore append a Placed {"n":1.10} --tag red --expect none --id first"#,
    );
    assert_eq!(read(user, "", "position"), json!([1, 2, 3]));
}

#[test]
fn truncate_delete_and_forget_remove_only_their_part() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    append_three(user);
    user.expect_exit(0, "eventstore append c/d Named 7 --subject ada");
    assert_eq!(user.json("eventstore truncate a --before 2")["removed"], 1);
    assert_eq!(user.json("eventstore delete b")["removed"], 1);
    assert_eq!(user.json("eventstore forget ada")["existed"], true);
    assert_eq!(read(user, "", "forgotten"), json!([null, true]));
    assert!(user.expect_exit(1, "eventstore append b T").contains("deleted"));
}

#[test]
fn subscribe_continues_from_stored_events_to_new_ones() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    append_three(user);
    let script = r#"purlin eventstore subscribe a --after 1 --count 2 |
        { read -r stored; purlin eventstore append a Sent 1e400 >&2; echo "$stored"; cat; }"#;
    let printed = shell(user, 0, script);
    let beyond = r#"purlin eventstore subscribe a --after 99 --count 1 2>&1 |
        { grep -m 1 'no longer has'; purlin eventstore append a Sent >&2; }"#;
    assert!(shell(user, 0, beyond).contains("restore"));
    assert!(printed.starts_with("3 ") && printed.ends_with("a@3  Sent  1e400\n"), "{printed}");
}

#[test]
fn a_named_subscription_continues_after_its_last_printed_event() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    append_three(user);
    assert_eq!(subscribe(user, "--tag red --name mailer --count 1"), json!([1]));
    assert_eq!(subscribe(user, "--tag red --name mailer --count 1"), json!([3]));
    assert!(user.expect_exit(1, "eventstore subscribe b --name mailer").contains("another query"));
    let listed = user.json("eventstore projections");
    assert_eq!(pluck(&listed["projections"], "position"), json!([3]));
    assert_eq!(listed["projections"], listed["subscriptions"]);
    user.expect_exit(0, "eventstore seek mailer 0");
    shell(user, 1, "purlin eventstore subscribe --name mailer > /dev/full");
    assert_eq!(subscribe(user, "--name mailer --count 2"), json!([1, 3]));
    for action in ["park", "replay", "discard"] {
        assert_eq!(user.json(&format!("eventstore {action} mailer"))["changed"], 0);
    }
    assert_eq!(user.json("eventstore dead-letters mailer")["dead_letters"], json!([]));
    user.expect_exit(0, "eventstore remove mailer");
    assert_eq!(user.json("eventstore subscriptions")["subscriptions"], json!([]));
}

#[test]
fn every_format_keeps_every_field_through_export_and_import() {
    const EVENTS: &str = r#"
        {"position":2,"version":4,"stream":"a/b","type":"T","tags":["x,y","z"],"id":"one","schema":3,
         "at_ms":1500,"causation":"c","correlation":"d","metadata":{"n": 1.0},"data":{"big": 1e400},
         "traceparent":"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}
        {"position":5,"type":"Bytes","data_base64":"/wA="}
        {"position":6,"type":"Lines","data":[1,
2]}
        {"position":7,"type":"Personal","subject":"ada","data":"secret"}
        {"position":8,"type":"Personal","subject":"bob","forgotten":true}
        {"specversion":"1.0","id":"9","source":"/shop","type":"T","purlinposition":"9","zone":"eu"}"#;
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    fs::write(user.path("events"), EVENTS).unwrap();
    user.expect_exit(0, "eventstore import events --keep-positions");
    user.expect_exit(0, "eventstore append a/b Assigned");
    let original = user.expect_exit(0, "eventstore export");
    for part in [r#"{"big": 1e400}"#, r#"{"n": 1.0}"#, "WzEsCjJd", "secret", "0af765", ":1500"] {
        assert!(original.contains(part), "{part}: {original}");
    }
    for format in ["jsonl", "cloudevents", "cloudevents-batch"] {
        user.expect_exit(0, &format!("eventstore export file --format {format}"));
        let import = format!("eventstore import file --keep-positions --scope {format}");
        assert_eq!(user.json(&import), json!({ "stored": 7, "skipped": 0 }));
        assert_eq!(user.json(&import), json!({ "stored": 0, "skipped": 7 }));
        assert_eq!(user.expect_exit(0, &format!("eventstore export --scope {format}")), original);
    }
    assert_eq!(user.json("eventstore import file")["stored"], 0);
}

#[test]
fn a_repeated_import_of_lines_without_ids_stores_nothing_twice() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    let lines = "{\"stream\":\"a\",\"type\":\"Old\"}\r\n\r\n".repeat(5_001);
    fs::write(user.path("events"), format!("\u{feff}{lines}")).unwrap();
    assert_eq!(user.json("eventstore import events --type Old=New")["stored"], 5_001);
    let again =
        "{ cat events; echo '{\"type\":\"New\"}'; } | purlin eventstore import - --type Old=New";
    assert!(shell(user, 0, again).contains("imported 1 event into scope default; skipped 5001"));
    assert_eq!(read(user, "--type New", "position"), json!((1..=5_002).collect::<Vec<_>>()));
}

#[test]
fn a_failed_import_names_its_line() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    let good = r#"{"type":"T","id":"same"}"#;
    for (code, bad, expected) in [
        (1, r#"{"type":"T","strem":"a"}"#, "line 3: unknown field `strem`"),
        (1, r#"{"type":"T","data":"a}"#, "line 3"),
        (1, r#"{"type":""}"#, "line 3: the type"),
        (1, r#"{"specversion":"1.0","id":"1","type":"T"}"#, "line 3: a CloudEvent needs"),
        // Only the node can refuse this line, and it has stored the first one by then.
        (3, r#"{"type":"Other","id":"same"}"#, "line 3: the id"),
    ] {
        assert_eq!(read(user, "", "id"), json!([]));
        fs::write(user.path("events"), format!("{good}\n\n{bad}")).unwrap();
        let error = user.expect_exit(code, "eventstore import events");
        assert!(error.contains(expected), "{error}");
    }
    let opened = |door| json!({ "specversion": "1.0", "id": "1", "source": door, "type": "T" });
    fs::write(user.path("events"), format!("{}\n{}", opened("/a"), opened("/b"))).unwrap();
    assert!(user.expect_exit(3, "eventstore import events").contains("--source-in-id"));
}

#[test]
#[cfg(not(feature = "postgres"))]
fn a_database_import_names_the_missing_feature() {
    let error = Sandbox::new().expect_exit(1, "eventstore import --commanded url");
    assert!(error.contains("--features postgres"), "{error}");
}
