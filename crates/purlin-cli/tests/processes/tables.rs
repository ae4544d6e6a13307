//! Tests of `purlin table` against running nodes. The unit tests of the front cover the forms of files.

mod bank;

use std::fs;

use serde_json::{Value, json};

use crate::support::{Cluster, Sandbox};

/// Starts a node with the table `t` and three rows.
fn three_rows() -> Cluster {
    let cluster = Cluster::start(1);
    cluster.sandbox.expect_exit(0, "table create t --key id --index city,age --unique mail");
    for row in [
        r#"{"id":1,"city":"Rome","age":30,"mail":"a","price":1.10}"#,
        r#"{"id":2,"city":"Rome","age":17,"mail":"","price":null}"#,
        r#"{"id":3,"city":"=Riga","age":30,"mail":"007","price":{"net":1e400}}"#,
    ] {
        cluster.sandbox.expect_exit(0, &format!("table put t {row}"));
    }
    cluster
}

/// Returns `field` of each row that `table query` prints with `options`.
#[track_caller]
fn query(user: &Sandbox, options: &str, field: &str) -> Vec<Value> {
    let document = user.json(&format!("table query {options}"));
    document["rows"].as_array().unwrap().iter().map(|row| row[field].clone()).collect()
}

#[test]
fn a_query_returns_the_matching_rows_in_order() {
    let cluster = three_rows();
    let user = &cluster.sandbox;
    assert!(user.expect_exit(0, "table get t 3 --read stale").contains("1e400"));
    user.expect_exit(0, r#"table put t {"id":3,"city":"Riga","age":30}"#);
    for (options, expected) in [
        ("--where city=Rome", json!([2, 1])),
        ("--where city=Rome --where age>=18", json!([1])),
        ("--where city^=R --backward --limit 2", json!([1, 2])),
        ("--by city,age", json!([3, 2, 1])),
        ("--where age!=17 --scan", json!([1, 3])),
        ("--where city=Oslo", json!([])),
    ] {
        assert_eq!(json!(query(user, &format!("t {options}"), "id")), expected, "{options}");
    }
    assert!(user.expect_exit(1, "table query t --where age=30").contains("--scan"));
    user.expect_exit(2, "table query t --where age");
}

#[test]
fn a_refused_write_changes_nothing() {
    let cluster = three_rows();
    let user = &cluster.sandbox;
    let (before, revision) = (
        user.expect_exit(0, "table export t"),
        user.json("table get t 1 --metadata")["revision"].clone(),
    );
    fs::write(user.path("a.csv"), "id,mail\n8,x\n\n9,a\n").unwrap();
    fs::write(user.path("b.csv"), "id,mail\n8,x\n9\n").unwrap();
    for (code, line, cause) in [
        (2, "put t [1]", "not a JSON object"),
        (1, r#"put t {"id":4,"mail":"a"}"#, "mail"),
        (1, r#"put t {"id":1} --if-absent"#, ""),
        (1, r#"put t {"id":1} --if-revision 999999"#, ""),
        (1, "delete t 1 --if-revision 999999", ""),
        (1, "get t 4", ""),
        (1, "import t a.csv", "line 4: "),
        (1, "import t b.csv", "line 3: "),
        (1, "import missing a.csv", "purlin table create"),
    ] {
        let error = user.expect_exit(code, &format!("table {line}"));
        assert!(error.contains(cause), "{line}: {error}");
    }
    assert_eq!(user.expect_exit(0, "table export t"), before);
    user.expect_exit(0, &format!(r#"table put t {{"id":1}} --if-revision {revision}"#));
}

#[test]
fn an_export_is_imported_unchanged_in_every_format() {
    let cluster = three_rows();
    let user = &cluster.sandbox;
    let rows = user.expect_exit(0, "table export t");
    for format in ["csv", "tsv", "jsonl", "json"] {
        let script = format!(
            "purlin table create {format} --key id && purlin table export t t.{format} \
             && purlin table import {format} - < t.{format}"
        );
        let ran = user.shell(&script).output().unwrap();
        assert!(ran.status.success(), "{ran:?}");
        assert_eq!(user.expect_exit(0, &format!("table export {format}")), rows, "{format}");
    }
}

#[test]
fn a_failed_export_keeps_the_earlier_file() {
    let cluster = three_rows();
    let user = &cluster.sandbox;
    fs::write(user.path("t.csv"), "earlier").unwrap();
    user.expect_exit(0, r#"table put t {"id":4,"half":"\ud800"}"#);
    assert!(user.expect_exit(1, "table export t t.csv").contains("not Unicode"));
    assert_eq!(fs::read_to_string(user.path("t.csv")).unwrap(), "earlier");
}

#[test]
fn an_import_that_is_refused_halfway_says_what_it_stored() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    user.expect_exit(0, "table create t --key id --unique mail");
    user.expect_exit(0, r#"table put t {"id":0,"mail":"m5002"}"#);
    let rows: String = (1..=5_002).map(|id| format!("{id},m{id}\n")).collect();
    fs::write(user.path("t.csv"), format!("id,mail\n{rows}")).unwrap();
    let error = user.expect_exit(3, "table import t t.csv");
    assert!(
        error.contains("line 5003: ") && error.contains("5000 rows, up to line 5001"),
        "{error}"
    );
    assert_eq!(query(user, "t", "id"), (0..=5_000).map(Value::from).collect::<Vec<_>>());
}

#[test]
fn a_new_index_reports_how_its_build_ended() {
    let cluster = three_rows();
    let user = &cluster.sandbox;
    let (code, out, err) = cluster.run_on(1, &["table", "index", "add", "t", "town"]);
    assert!(code == Some(0) && out.contains("ready") && err.contains("no row had"), "{out}{err}");
    user.expect_exit(1, "table index add t age --unique");
    for removed in [true, false] {
        assert_eq!(user.expect_exit(0, "table ls").contains("failed: "), removed);
        assert_eq!(user.json("table index remove t age")["removed"], removed);
    }
}

#[test]
fn a_watch_resumes_after_a_revision() {
    let cluster = three_rows();
    let user = &cluster.sandbox;
    let revision = user.json(r#"table put t {"id":4} --ttl 1ms"#)["revision"].clone();
    let expired = user.json(&format!("table watch t --after {revision} --count 1"));
    assert_eq!((&expired["kind"], &expired["key"]), (&json!("expired"), &json!(4)));
    user.expect_exit(0, "table delete t 1");
    let line =
        user.expect_exit(0, &format!("table watch t --after {} --count 1", expired["revision"]));
    assert!(line.ends_with("  deleted  1"), "{line}");
}

#[test]
fn the_tables_of_a_stored_backup_are_restored() {
    let cluster = Cluster::start(1);
    let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stored/format-3");
    cluster.run_ok(1, &["restore", &format!("{stored}/backup.purlin"), "--skip-programs"]);
    let recorded = fs::read_to_string(format!("{stored}/reads.txt")).unwrap();
    for read in ["export people", "export shop.items", "query people --by age --limit 4 --json"] {
        let printed = cluster.sandbox.expect_exit(0, &format!("table {read}"));
        assert!(recorded.contains(&format!("$ table {read}\n{printed}\n$ ")), "{printed}");
    }
}

#[test]
fn the_examples_of_the_help_work_twice() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    let commands = "create,put,get,query,export,import,index add,index remove,ls,delete,drop";
    let helps = commands.split(',').map(|it| user.expect_exit(0, &format!("table {it} --help")));
    let mut script = String::from("set -e");
    for help in helps {
        let examples = help.split_once("Examples:\n").unwrap().1.split("\n\n").next().unwrap();
        for line in examples.lines() {
            // An explanation follows several spaces, and `jq` may not be installed.
            let line = line.trim().split("  ").next().unwrap().split(" | jq").next().unwrap();
            script += &format!("\n{line}\n{line}");
        }
    }
    let ran = user.shell(&script).output().unwrap();
    assert!(ran.status.success(), "{script}\n{ran:?}");
}
