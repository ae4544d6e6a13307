//! Tests of verifying and repairing the Raft log of a stopped node.

use std::{os::unix::fs::FileExt as _, path::PathBuf};

use bytes::Bytes;
use purlin::store::{GroupId, RealDisk, SharedLog, SharedLogConfig};

use crate::support::{Cluster, Sandbox, code_and_output};

/// Creates a log of two groups and corrupts entry 3 of group 1. Returns the log's directory and the
/// path of its first segment.
fn damaged_log(sandbox: &Sandbox) -> (PathBuf, PathBuf) {
    let dir = sandbox.path("log");
    let config = SharedLogConfig { segment_bytes: 64 << 10, ..SharedLogConfig::default() };
    let log = SharedLog::open(RealDisk::shared(), &dir, config).unwrap();
    for group in [1, 2] {
        for index in 0..6 {
            let (sender, done) = std::sync::mpsc::channel();
            let entry = Bytes::from(vec![7; 100]);
            log.group(GroupId(group)).append(vec![(index, entry)], move |result| {
                sender.send(result).unwrap();
            });
            done.recv().unwrap().unwrap();
        }
    }
    drop(log);
    let segment = dir.join(format!("{:020}.seg", 1));
    let file = std::fs::OpenOptions::new().write(true).open(&segment).unwrap();
    // Skip the segment header, three records of 152 bytes, and the fourth record's header and first
    // bytes.
    file.write_all_at(b"!", 24 + 3 * 152 + 60).unwrap();
    (dir, segment)
}

#[test]
fn a_damaged_log_is_repaired_only_when_the_loss_is_accepted() {
    let sandbox = Sandbox::new();
    let (dir, segment) = damaged_log(&sandbox);
    let dir = dir.to_str().unwrap();
    let refused = SharedLog::open(RealDisk::shared(), dir.as_ref(), SharedLogConfig::default());
    let text = refused.unwrap_err().to_string();
    assert!(text.contains(&format!("`purlin raft log verify {dir}`")), "{text}");

    let (code, out, err) = code_and_output(&sandbox.run(&["raft", "log", "verify", dir]));
    assert_eq!(code, Some(1), "{out}{err}");
    let place = format!("damaged: {} between bytes 480 and 632: 1 records", segment.display());
    assert!(out.contains(&place), "{out}");
    assert!(err.contains(&format!("`purlin raft log repair {dir}`")), "{err}");

    let (code, out, err) = code_and_output(&sandbox.run(&["raft", "log", "repair", dir]));
    assert_eq!(code, Some(1), "{out}{err}");
    assert!(err.contains("nothing was changed") && err.contains("--yes-lose"), "{err}");

    let (code, out, err) =
        code_and_output(&sandbox.run(&["raft", "log", "repair", dir, "--yes-lose"]));
    assert_eq!(code, Some(0), "{out}{err}");
    assert!(out.contains("0000000000000001  0      6     3..6"), "{out}");
    let (code, out, err) =
        code_and_output(&sandbox.run(&["raft", "log", "verify", dir, "--output", "json"]));
    assert_eq!(code, Some(0), "{out}{err}");
    let report: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!((&report["whole"], &report["groups"][0]["next"]), (&true.into(), &3.into()));
    let log = SharedLog::open(RealDisk::shared(), dir.as_ref(), SharedLogConfig::default());
    assert_eq!(log.unwrap().group(GroupId(1)).bounds(), 0..3);
}

#[test]
fn a_log_cannot_be_verified_while_its_node_runs() {
    let cluster = Cluster::start(1);
    let dir = cluster.dir().join("n1/data/raft/log");
    std::fs::create_dir_all(&dir).unwrap();
    let (code, _, err) =
        code_and_output(&cluster.sandbox.run(&["raft", "log", "verify", dir.to_str().unwrap()]));
    assert_eq!(code, Some(1), "{err}");
    assert!(err.contains("a node is running") && err.contains("stop it first"), "{err}");
}
