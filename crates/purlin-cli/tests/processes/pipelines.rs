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
    let sandbox = Sandbox::new();
    let file = "[pipelines.p]\nsource = { table = \"t\" }\nsink = { file = \"out.jsonl\" }\n";
    fs::write(sandbox.path("work.toml"), file).unwrap();
    let cluster = Cluster::start_with(sandbox, 1, &["--work", "work.toml"]);
    let user = &cluster.sandbox;
    let wait_for = |value: &str| {
        wait_until("the sink ends with the row", TIMEOUT, || {
            let text = fs::read_to_string(user.path("out.jsonl")).ok()?;
            text.lines().last()?.contains(value).then_some(())
        });
    };
    user.wait_for_output("table create t --key id", "");
    user.expect_exit(0, r#"table put t {"id":1,"v":"good"}"#);
    user.wait_for_output("pipeline audit p --since 1h", "1 read, 1 done");
    user.expect_exit(0, "backup file");
    user.expect_exit(0, r#"table put t {"id":1,"v":"bad"}"#);
    user.wait_for_output("pipeline audit p --since 1h", "2 read, 2 done");
    wait_for("bad");
    user.expect_exit(0, "table drop t");
    user.expect_exit(0, "restore file --only tables/t");
    wait_for("good");
}
