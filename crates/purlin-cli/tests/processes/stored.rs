//! Tests that all data stored by an earlier release is still readable.
//!
//! The script `tests/stored/record` wrote the fixtures in `tests/stored`, one folder per storage
//! format.

use std::{cell::RefCell, fs, path::Path, process::Command, time::Duration};

use serde_json::Value;

use crate::support::{Cluster, Sandbox, wait_until_or};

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

fn all_is_read_back(format: &str) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored").join(format);
    let sandbox = Sandbox::new();
    let dir = sandbox.path("up");
    fs::create_dir(&dir).unwrap();
    let unpacked = Command::new("tar")
        .args(["--strip-components=1", "-xzf"])
        .arg(folder.join("data.tar.gz"))
        .arg("-C")
        .arg(&dir)
        .status();
    assert!(unpacked.unwrap().success());
    // Renew the node certificates, which expire after a year. The authority lasts ten years.
    let at = |name: &str| dir.join(name).to_str().unwrap().to_owned();
    for node in ["n1", "n2", "n3"] {
        let renewed = sandbox.run(&["cert", "renew", node, "--ca", &at("ca"), "--out", &at(node)]);
        assert!(renewed.status.success(), "{renewed:?}");
    }

    let cluster = Cluster::start_with(sandbox, 3, &[]);
    for read in recorded(&folder.join("reads.txt")) {
        let mut args: Vec<&str> = read.command.split(' ').collect();
        let token = cluster.dir().join("admin.token");
        args.splice(0..0, ["--token-file", token.to_str().unwrap()]);
        let last = RefCell::new(None);
        // A leader must be elected first, and programs must be placed.
        wait_until_or(
            &format!("`purlin {}` prints {:?}", read.command, read.printed),
            Duration::from_secs(60),
            || {
                let (code, out, err) = cluster.run_on(1, &args);
                let right = is_as_recorded(&read, code, &out);
                *last.borrow_mut() = Some((code, out, err));
                right.then_some(())
            },
            || format!("last answer: {:?}\n{}", last.borrow(), cluster.logs()),
        );
    }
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
fn the_pipelines_and_the_job_history_of_a_stored_backup_are_restored() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored/format-4");
    let (cluster, backup) = (Cluster::start(1), folder.join("backup.purlin"));
    cluster.run_ok(1, &["restore", backup.to_str().unwrap(), "--skip-programs"]);
    let mut reads = recorded(&folder.join("reads.txt"));
    reads.retain(|it| it.command.starts_with("pipeline ") || it.command.contains("hello:moved"));
    for read in reads {
        let out = cluster.sandbox.expect_exit(0, &read.command);
        assert!(is_as_recorded(&read, Some(0), &out), "{}: {out}", read.command);
    }
    assert!(cluster.sandbox.expect_exit(0, "table export _restored").contains("bob"));
}
