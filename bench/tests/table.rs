//! End-to-end tests of the `bench` binary.

use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Output};

fn bench(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_bench")).args(arguments).output().expect("the program starts")
}

#[test]
fn a_selected_row_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("rows.json");
    let json = file.to_str().unwrap();
    // This row needs no third-party program: its baseline is a tokio channel.
    let output = bench(&["--quick", "--rounds", "1", "--only", "local-cast-floor", "--json", json]);
    let table = String::from_utf8(output.stdout).unwrap();
    assert!(table.contains("local-cast-floor") && table.contains("load average"), "{table}");
    let rows: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(file).unwrap()).unwrap();
    let rows = rows.as_array().unwrap();
    assert_eq!(rows.len(), 1);
    let (ours, peer) = (rows[0]["ours"].as_f64().unwrap(), rows[0]["peer"].as_f64().unwrap());
    assert!((rows[0]["ratio"].as_f64().unwrap() - ours / peer).abs() < 1e-9);
    // An unoptimised build may miss the target. Check only that the exit code matches the result.
    let holds = rows[0]["holds"].as_bool().unwrap();
    assert_eq!(output.status.code(), Some(i32::from(!holds)));
}

#[test]
fn the_list_names_every_bar_of_a_case() {
    let output = bench(&["--list", "--only", "remote-cast"]);
    let list = String::from_utf8(output.stdout).unwrap();
    for row in ["remote-cast-erlang", "remote-cast-ractor", "remote-cast-nats"] {
        assert!(list.contains(row), "{list}");
    }
    assert!(output.status.success());
}

#[test]
fn an_unknown_row_name_is_refused() {
    let output = bench(&["--only", "no-such-row"]);
    assert_eq!(output.status.code(), Some(2));
    let message = String::from_utf8(output.stderr).unwrap();
    assert!(message.contains("no-such-row"), "{message}");
}

#[test]
fn killing_the_leader_loses_no_job_and_commits_none_twice() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("rows.json");
    let output = bench(&["--only", "job-kill", "--kills", "1", "--json", file.to_str().unwrap()]);
    let rows: Vec<serde_json::Value> =
        serde_json::from_str(&std::fs::read_to_string(file).unwrap()).unwrap();
    // The other rows measure speed.
    for name in ["job-kill-lost", "job-kill-committed-twice"] {
        assert!(rows.iter().any(|row| row["name"] == name && row["ours"] == 0.0), "{output:?}");
    }
}

#[test]
fn a_comparison_names_slower_rows_and_rows_of_one_side() {
    // The earlier revision is a script with an unreachable figure for one row.
    let script = r#"#!/bin/sh
        [ "$1" = --list ] && exec printf 'ring: x\n  ring-lookup-100 x\n  ring-old x\n'
        for file; do :; done
        echo '[{"name":"ring-lookup-100","unit":"ns","ours":0,"ours_range":[0,0],"rounds":7}]' >"$file"
    "#;
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join("bench");
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    let program = format!("--compare-program={}", program.display());
    let output = bench(&["--quick", "--only", "ring-", "--compare", "v1", &program]);
    let table = String::from_utf8(output.stdout).unwrap();
    for (row, verdict) in [
        ("ring-lookup-100 ", "SLOWER"),
        ("ring-lookup-1000 ", "only in this checkout"),
        ("ring-old ", "only at v1"),
    ] {
        assert!(
            table.lines().any(|line| line.starts_with(row) && line.ends_with(verdict)),
            "{table}"
        );
    }
    assert_eq!(output.status.code(), Some(1));
}
