//! Tests that all data stored by an earlier release is still readable.
//!
//! The script `tests/stored/record` wrote the fixtures in `tests/stored`, one folder per storage
//! format. Release 0.1.2 wrote `format-5` and `cells-1`.

use std::{
    cell::RefCell,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use serde_json::Value;

use crate::support::{Background, Cluster, Sandbox, code_and_output, free_ports, wait_until_or};

/// A command and what it printed when the data was recorded.
struct Read {
    command: String,
    printed: String,
}

/// Parses `reads.txt`: each command is on a line that starts with `$ `, followed by its output.
fn recorded(path: &Path) -> Vec<Read> {
    let text = fs::read_to_string(path).unwrap();
    let mut reads: Vec<Read> = Vec::new();
    for line in text.split_inclusive('\n') {
        match (line.strip_prefix("$ "), reads.last_mut()) {
            (Some(command), _) => {
                reads.push(Read { command: command.trim_end().to_owned(), printed: String::new() })
            }
            (None, Some(read)) => read.printed.push_str(line),
            (None, None) => panic!("{} begins without a command", path.display()),
        }
    }
    reads
}

/// Returns the reads of `format` whose command contains one of `words`.
fn recorded_with(format: &str, words: &[&str]) -> Vec<Read> {
    let mut reads = recorded(&fixture(format).join("reads.txt"));
    let has = |read: &Read, word: &&str| read.command.contains(*word);
    for word in words {
        assert!(reads.iter().any(|read| has(read, word)), "no read of {format} contains {word:?}");
    }
    reads.retain(|read| words.iter().any(|word| has(read, word)));
    reads
}

/// Whether `now` holds everything that `then` held: a later release may add fields to an object.
fn holds(now: &Value, then: &Value) -> bool {
    match (now, then) {
        (Value::Object(now), Value::Object(then)) => {
            then.iter().all(|(key, then)| now.get(key).is_some_and(|now| holds(now, then)))
        }
        (Value::Array(now), Value::Array(then)) => {
            now.len() == then.len() && now.iter().zip(then).all(|(now, then)| holds(now, then))
        }
        _ => now == then,
    }
}

fn is_as_recorded(read: &Read, code: Option<i32>, out: &str) -> bool {
    let then = read.printed.trim_end();
    let now = match code {
        Some(0) => out.trim_end().to_owned(),
        _ => format!("exit code {}", code.unwrap_or(-1)),
    };
    if read.command.ends_with("PURLIN_FENCE") {
        let token = |text: &str| text.parse::<u64>().ok();
        return token(&now).is_some_and(|now| Some(now) > token(then));
    }
    match (serde_json::from_str(&now), serde_json::from_str(then)) {
        (Ok(now), Ok(then)) => holds(&now, &then),
        _ => now == then,
    }
}

fn fixture(format: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored").join(format)
}

/// Creates a sandbox whose directory `up` holds the stored data of `format`.
fn unpack(format: &str) -> Sandbox {
    let sandbox = Sandbox::new();
    let dir = sandbox.path("up");
    fs::create_dir(&dir).unwrap();
    let unpacked = Command::new("tar")
        .args(["--strip-components=1", "-xzf"])
        .arg(fixture(format).join("data.tar.gz"))
        .arg("-C")
        .arg(&dir)
        .status();
    assert!(unpacked.unwrap().success());
    sandbox
}

/// Repeats the command of `read` until it prints what was recorded. A leader must be elected first,
/// and programs must be placed.
fn wait_for_read(user: &Sandbox, read: &Read, logs: impl FnOnce() -> String) {
    let args: Vec<&str> = read.command.split(' ').collect();
    let last = RefCell::new(None);
    wait_until_or(
        &format!("`purlin {}` prints {:?}", read.command, read.printed),
        Duration::from_secs(60),
        || {
            let (code, out, err) = code_and_output(&user.run(&args));
            let right = is_as_recorded(read, code, &out);
            *last.borrow_mut() = Some((code, out, err));
            right.then_some(())
        },
        || format!("last answer: {:?}\n{}", last.borrow(), logs()),
    );
}

fn all_is_read_back(format: &str) {
    let sandbox = unpack(format);
    let dir = sandbox.path("up");
    // Renew the node certificates, which expire after a year. The authority lasts ten years.
    let at = |name: &str| dir.join(name).to_str().unwrap().to_owned();
    for node in ["n1", "n2", "n3"] {
        let renewed = sandbox.run(&["cert", "renew", node, "--ca", &at("ca"), "--out", &at(node)]);
        assert!(renewed.status.success(), "{renewed:?}");
    }

    let cluster = Cluster::start_with(sandbox, 3, &[]);
    for read in recorded(&fixture(format).join("reads.txt")) {
        wait_for_read(&cluster.sandbox, &read, || cluster.logs());
    }
}

/// Restores the backup of `format` into a new cluster. Repeats the reads that contain one of `words`.
fn restore_and_read(format: &str, words: &[&str]) -> Cluster {
    let (cluster, backup) = (Cluster::start(1), fixture(format).join("backup.purlin"));
    cluster.run_ok(1, &["restore", backup.to_str().unwrap(), "--skip-programs"]);
    for read in recorded_with(format, words) {
        let args: Vec<&str> = read.command.split(' ').collect();
        let (code, out, err) = cluster.run_on(1, &args);
        assert!(is_as_recorded(&read, code, &out), "{}: {out}{err}", read.command);
    }
    cluster
}

/// Starts the cells eu, us and ap in the directory `up`, which also renews their certificates.
fn start_cells(user: &Sandbox) -> Background {
    let (http, cluster) = free_ports(6);
    let options = format!("--cells 3 --nodes 1 --http-port {http} --cluster-port {cluster}");
    let up = user.spawn(&format!("up {options} --data {}", user.path("up").display()));
    user.wait_for_output("--cluster ap cells ls", "led by");
    up
}

#[test]
fn data_of_format_1_is_read_back_whole() {
    all_is_read_back("format-1");
}

#[test]
fn data_of_format_2_is_read_back_whole() {
    all_is_read_back("format-2");
}

#[test]
fn data_of_format_3_is_read_back_whole() {
    all_is_read_back("format-3");
}

#[test]
fn data_of_format_4_is_read_back_whole() {
    all_is_read_back("format-4");
}

#[test]
fn data_of_format_5_is_read_back_whole() {
    all_is_read_back("format-5");
}

#[test]
fn the_pipelines_and_the_job_history_of_a_stored_backup_are_restored() {
    let cluster = restore_and_read("format-4", &["pipeline ", "hello:moved"]);
    assert!(cluster.sandbox.expect_exit(0, "table export _restored").contains("bob"));
}

#[test]
fn the_backup_of_format_5_is_restored() {
    let words = [
        "kv get ",
        "counter get ",
        "flag get ",
        "eventstore export",
        "eventstore subscribe ",
        "table export ",
        "table query ",
        "pipeline ",
        "hello:moved",
        "late:early",
        "--store orders -- printenv",
    ];
    restore_and_read("format-5", &words);
}

#[test]
fn data_of_cells_is_read_back_whole() {
    let user = unpack("cells-1");
    let _up = start_cells(&user);
    for read in recorded(&fixture("cells-1").join("reads.txt")) {
        wait_for_read(&user, &read, String::new);
    }

    // The standby and the copy of the events must continue from their stored positions.
    user.expect_exit(0, "cells put acme/plan platinum");
    user.wait_for_output("--cluster us cells get acme/plan --copy", "platinum");
    user.expect_exit(0, "eventstore append order-1 Shipped 3 --expect 2 --scope orders");
    let copy = "--cluster us eventstore export --scope orders.from-eu";
    user.wait_for_output(copy, "Shipped");
    assert_eq!(user.expect_exit(0, copy), user.expect_exit(0, "eventstore export --scope orders"));
}

#[test]
fn the_stored_backup_of_a_cell_is_restored_into_a_new_federation() {
    let user = Sandbox::new();
    let _up = start_cells(&user);
    fs::copy(fixture("cells-1").join("backup.purlin"), user.path("eu.purlin")).unwrap();
    user.expect_exit(0, "restore eu.purlin");
    assert_eq!(user.expect_exit(0, "--cluster us cells get acme/plan"), "gold");
    assert_eq!(user.expect_exit(0, "--cluster us cells get user/ada --global"), "acme");

    // The backup has no exports of us, and data crosses only if both cells declare the export.
    for export in ["crdt:cells/", "flags:shop/", "events:orders"] {
        user.expect_exit(0, &format!("--cluster us cells export {export}"));
    }
    for read in recorded_with("cells-1", &["naïve", "count", "gone", "--cluster us "]) {
        wait_for_read(&user, &read, String::new);
    }
}
