//! Tests `purlin pipeline` against a node whose work file defines the pipeline.

use std::{fs, io::Write as _};

use serde_json::json;

use crate::support::{Cluster, Sandbox, TIMEOUT, code_and_output, wait_until};

const WORK_FILE: &str = r#"
[pipelines.p]
source = { file = "in.jsonl" }
steps = [{ key = "user" }]
lane = "user"
sink = { file = "out.jsonl" }
"#;
const GOOD: &str = "{\"user\":\"ada\",\"eur\":1.10}\n";
const POISON: &[u8] = b"\xff\x1b[2Jnot JSON";

fn append(user: &Sandbox, bytes: &[u8]) {
    let file = fs::File::options().create(true).append(true).open(user.path("in.jsonl"));
    file.unwrap().write_all(bytes).unwrap();
}

fn wait_for_lines(user: &Sandbox, lines: usize) {
    let written = || fs::read_to_string(user.path("out.jsonl")).ok();
    wait_until("the sink has the lines", TIMEOUT, || {
        written().filter(|it| *it == GOOD.repeat(lines))
    });
}

#[test]
fn an_operator_inspects_and_repairs_a_pipeline_of_the_work_file() {
    let sandbox = Sandbox::new();
    fs::write(sandbox.path("work.toml"), WORK_FILE).unwrap();
    append(&sandbox, &[GOOD.as_bytes(), POISON, b"\n"].concat());
    let cluster = Cluster::start_with(sandbox, 1, &["--work", "work.toml"]);
    let user = &cluster.sandbox;
    user.wait_for_output("pipeline audit p --since 1h", "2 read, 1 done, 0 filtered, 1 dead");
    wait_for_lines(user, 1);
    assert_eq!(user.json("pipeline ls")["pipelines"][0]["state"], "running");
    assert!(user.expect_exit(0, "pipeline show p").contains("out.jsonl"));
    assert!(user.expect_exit(0, "pipeline trace ada").ends_with("done"));
    assert_eq!(user.json("pipeline trace p ada")["deliveries"][0]["position"], "0");
    for (code, line, cause) in [
        (1, "trace p bob", "no recent message"),
        (1, "show q", "does not exist"),
        (1, "skip p", "no halted message"),
        (1, "remove p", "runs on n1"),
        (1, "replay p --all", "1 dead letter failed again"),
        (2, "replay p", "--all"),
        (2, "dead-letters p --delete", "--all"),
        (2, "set p", "--rate"),
    ] {
        let error = user.expect_exit(code, &format!("pipeline {line}"));
        assert!(error.contains(cause), "{line}: {error}");
    }
    delete_the_dead_letter(user);
    change_the_limits(user);
    make_a_hole(user);
}

fn delete_the_dead_letter(user: &Sandbox) {
    let id = user.json("pipeline dead-letters p")["dead_letters"][0]["id"].to_string();
    assert_eq!(user.run(&["pipeline", "dead-letters", "p", &id, "--payload"]).stdout, POISON);
    assert!(user.expect_exit(0, &format!("pipeline dead-letters p {id}")).ends_with("(base64)"));
    user.expect_exit(0, &format!("pipeline dead-letters p {id} --delete"));
    assert_eq!(user.json("pipeline dead-letters p")["dead_letters"], json!([]));
}

fn change_the_limits(user: &Sandbox) {
    user.expect_exit(0, "pipeline set p --rate 50/s --at-once 2");
    assert!(user.expect_exit(0, "pipeline show p").contains("2 at once, 50/s"));
    user.expect_exit(0, "pipeline set p --reset");
    assert_eq!(user.json("pipeline show p")["nodes"][0]["rate"], json!(null));
}

/// Moves the position past a line that the paused pipeline has not processed.
fn make_a_hole(user: &Sandbox) {
    user.expect_exit(0, "pipeline pause p");
    append(user, GOOD.repeat(2).as_bytes());
    let first = GOOD.len() + POISON.len() + 1;
    let rewind = format!("pipeline rewind p {}", first + GOOD.len());
    // The ledger refuses a position after the last end that the source has reported.
    user.wait_for_output(&rewind, "continues");
    user.expect_exit(0, "pipeline resume p");
    wait_for_lines(user, 2);
    let (code, out, _) = code_and_output(&user.run(&["pipeline", "audit", "p"]));
    let hole = out.lines().find(|line| line.contains("an operator moved the position"));
    let range =
        hole.map(|line| line.split_whitespace().skip(1).take(2).collect::<Vec<_>>().join(" "));
    assert_eq!(
        (code, range),
        (Some(1), Some(format!("{first} {}", first + GOOD.len() - 1))),
        "{out}"
    );
}

#[test]
fn a_source_that_has_read_beyond_a_backup_delivers_the_rows_of_its_restore() {
    let cluster = with_pipeline_from("table = \"t\"");
    let user = &cluster.sandbox;
    user.wait_for_output("table create t --key id", "");
    user.expect_exit(0, r#"table put t {"id":1,"v":"good"}"#);
    user.wait_for_output("pipeline audit p --since 1h", "1 read, 1 done");
    user.expect_exit(0, "backup file");
    user.expect_exit(0, r#"table put t {"id":1,"v":"bad"}"#);
    user.wait_for_output("pipeline audit p --since 1h", "2 read, 2 done");
    wait_for_last_message(user, "bad");
    user.expect_exit(0, "table drop t");
    user.expect_exit(0, "restore file --only tables/t");
    wait_for_last_message(user, "good");
}

/// Starts a node whose pipeline `p` writes `source` to `out.jsonl`.
fn with_pipeline_from(source: &str) -> Cluster {
    with_pipeline(source, "file = \"out.jsonl\"")
}

fn with_pipeline(source: &str, sink: &str) -> Cluster {
    let sandbox = Sandbox::new();
    let file = format!("[pipelines.p]\nsource = {{ {source} }}\nsink = {{ {sink} }}\n");
    fs::write(sandbox.path("work.toml"), file).unwrap();
    Cluster::start_with(sandbox, 1, &["--work", "work.toml"])
}

fn wait_for_last_message(user: &Sandbox, text: &str) {
    wait_until("the sink ends with the message", TIMEOUT, || {
        let messages = fs::read_to_string(user.path("out.jsonl")).ok()?;
        messages.lines().last()?.contains(text).then_some(())
    });
}

#[test]
fn a_restored_source_delivers_the_changes_that_it_had_not_settled() {
    let old = with_pipeline_from("table = \"t\"");
    old.sandbox.wait_for_output("table create t --key id", "");
    old.sandbox.expect_exit(0, r#"table put t {"id":1}"#);
    old.sandbox.wait_for_output("pipeline audit p --since 1h", "1 read, 1 done");
    old.sandbox.expect_exit(0, "pipeline pause p");
    old.sandbox.wait_for_output("pipeline ls", "paused");
    old.sandbox.expect_exit(0, "table delete t 1");
    for files in [&["tables,pipelines"][..], &["pipelines", "tables"]] {
        let new = with_pipeline_from("table = \"t\"");
        new.sandbox.wait_for_output("pipeline pause p", "");
        for parts in files {
            let file = new.sandbox.path(parts);
            old.sandbox.expect_exit(0, &format!("backup {} --only {parts}", file.display()));
            new.sandbox.expect_exit(0, &format!("restore {parts} --overwrite"));
        }
        new.sandbox.wait_for_output("pipeline resume p", "");
        wait_for_last_message(&new.sandbox, "deleted");
    }
}

#[test]
fn a_restore_that_refuses_a_scope_keeps_the_ledgers_of_the_cluster() {
    let [old, new] = [3, 1].map(|events| {
        let cluster = with_pipeline_from("events = \"shop\"");
        for _ in 0..events {
            cluster.sandbox.wait_for_output("eventstore append Seen 1 --scope shop", "");
        }
        let settled = format!("{events} read, {events} done");
        cluster.sandbox.wait_for_output("pipeline audit p --since 1h", &settled);
        cluster
    });
    old.sandbox.expect_exit(0, &format!("backup {}", new.sandbox.path("file").display()));
    let refusal = new.sandbox.expect_exit(3, "restore file --overwrite");
    assert!(refusal.contains("it lacks events/shop, pipelines"), "{refusal}");
    new.sandbox.expect_exit(0, "restore --abandon");
    new.sandbox.wait_for_output("pipeline audit p --since 1h", "1 read, 1 done");
}

#[test]
fn a_sink_writes_the_later_messages_again_after_the_restore_of_its_table_and_ledger() {
    let cluster = with_pipeline("events = \"shop\"", "table = \"t\", key = [\"id\"]");
    let user = &cluster.sandbox;
    // The marker of a key with a space has a hash as its id.
    let set = |value: &str, settled: &str| {
        for id in ["a", "b\\u0020c"] {
            let line =
                format!(r#"eventstore append s Set {{"id":"{id}","v":"{value}"}} --scope shop"#);
            user.wait_for_output(&line, "");
        }
        user.wait_for_output("pipeline audit p --since 1h", settled);
    };
    set("old", "2 read, 2 done");
    user.expect_exit(0, "backup file");
    set("new", "4 read, 4 done");
    user.expect_exit(0, "restore file --only tables/t,pipelines --overwrite");
    wait_until("both rows are new again", TIMEOUT, || {
        (user.expect_exit(0, "table query t").matches("new").count() == 2).then_some(())
    });
    user.expect_exit(0, "pipeline audit p");
}

#[test]
fn events_that_are_restored_after_their_ledger_are_not_delivered_again() {
    let [old, new] = [(); 2].map(|()| with_pipeline_from("events = \"shop\""));
    let append = |user: &Sandbox, text: &str| {
        user.wait_for_output(&format!(r#"eventstore append s Seen "{text}" --scope shop"#), "");
    };
    (0..3).for_each(|_| append(&old.sandbox, "old"));
    old.sandbox.wait_for_output("pipeline audit p --since 1h", "3 read, 3 done");
    let user = &new.sandbox;
    old.sandbox.expect_exit(0, &format!("backup {}", user.path("file").display()));
    user.expect_exit(0, "restore file --skip events --overwrite");
    wait_until("the pipeline has found the scope empty", TIMEOUT, || {
        code_and_output(&user.run(&["pipeline", "audit", "p"])).1.contains("shop#2").then_some(())
    });
    user.expect_exit(0, "restore file --only events");
    append(user, "new");
    wait_for_last_message(user, "new");
    assert!(!fs::read_to_string(user.path("out.jsonl")).unwrap().contains("old"));
}
