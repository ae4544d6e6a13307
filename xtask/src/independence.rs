//! Checks the guarantees that a crate reads no wall clock or writes to no disk.
//!
//! These crates take no clock or disk that a test could make fail, so the tests search their source.

use crate::checkout::Checkout;
use crate::docs::{files_below, read};

const WALL_CLOCK: &[&str] = &["SystemTime::now", ".wall()", "Timestamp::now", "now_utc"];
const DISK_WRITES: &[&str] =
    &["fs::write", "File::create", "OpenOptions", "File::options", "create_dir", "purlin_store"];

/// Lists each use of `calls` in the product code of the crate `name`.
fn uses(name: &str, calls: &[&str]) -> Vec<String> {
    let source = Checkout::find().unwrap().root.join("crates").join(name).join("src");
    let files = files_below(&source, "rs").unwrap();
    assert!(!files.is_empty(), "{} has no source", source.display());
    let mut found = Vec::new();
    for file in files {
        let name = file.strip_prefix(&source).unwrap();
        if crate::determinism::is_test(name) {
            continue;
        }
        let text = read(&file).unwrap();
        let code = text.split("\nmod tests {").next().unwrap();
        let used = calls.iter().filter(|call| code.contains(**call));
        found.extend(used.map(|call| format!("{}: {call}", name.display())));
    }
    found
}

#[test]
fn the_search_finds_a_crate_that_reads_the_clock_or_writes_files() {
    assert!(!uses("purlin-core", WALL_CLOCK).is_empty());
    assert!(!uses("purlin-store", DISK_WRITES).is_empty());
}

#[test]
fn the_source_of_the_ring_uses_no_clock_or_disk() {
    let calls = [WALL_CLOCK, DISK_WRITES, &["Instant", "Clock", "fs::"]].concat();
    assert_eq!(uses("purlin-ring", &calls), [""; 0]);
}

#[test]
fn the_source_of_the_log_reads_no_wall_clock() {
    assert_eq!(uses("purlin-store", WALL_CLOCK), [""; 0]);
}

#[test]
fn the_source_of_the_rust_client_reads_no_wall_clock() {
    assert_eq!(uses("purlin-client", WALL_CLOCK), [""; 0]);
}

#[test]
fn the_source_of_the_rust_client_writes_no_file() {
    assert_eq!(uses("purlin-client", DISK_WRITES), [""; 0]);
}
