//! Tests of `purlin restore`, most with a stored, encrypted backup of format 1.

use std::fs;

use crate::{
    monitoring::request,
    support::{Cluster, Sandbox, TIMEOUT, code_and_output, wait_until},
};

const RESTORE: &str = "restore file --passphrase-file passphrase";

/// The working directory of the program in the stored backup. A restore starts the program there.
const PROGRAM_DIR: &str = "/tmp/ops/m.7fx";

/// Reads the stored backup. Never regenerate it: it stands for the backups that users keep.
fn format_1() -> Vec<u8> {
    fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stored/backup-format-1.purlin")).unwrap()
}

fn write_files(sandbox: &Sandbox, backup: &[u8], passphrase: &str) {
    fs::write(sandbox.path("file"), backup).unwrap();
    fs::write(sandbox.path("passphrase"), passphrase).unwrap();
}

#[test]
fn a_backup_of_format_1_is_restored() {
    fs::create_dir_all(PROGRAM_DIR).unwrap();
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    write_files(user, &format_1(), "fixture\n");
    user.wait_for_output("kv ls", "");
    assert_eq!(user.json(RESTORE)["expired"], 1);
    for (read, expected) in [
        ("kv get config/limit", "100"),
        ("counter get visits", "41"),
        ("set ls tags", "red"),
        ("set ls banned", "mallory"),
        ("map get cart apples", "three"),
        ("map get shop eu/vat", "19"),
        ("register get motd", "hello"),
        ("switch get alarm", "on"),
        ("text get notes", "milk"),
        ("flag audit new-cart", "launch"),
        ("ps web", "sleep 1000"),
    ] {
        assert!(user.expect_exit(0, read).contains(expected), "{read}");
    }
}

#[test]
fn an_unusable_file_changes_nothing() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    let whole = format_1();
    for (backup, passphrase, error) in [
        (&whole[..], "other", "passphrase is wrong"),
        (&whole[..whole.len() - 1], "fixture", "damaged or truncated"),
        (b"", "fixture", "not a Purlin backup"),
    ] {
        write_files(user, backup, passphrase);
        assert!(user.expect_exit(1, RESTORE).contains(error), "{error}");
    }
    user.wait_for_output("backup after", "no data");
    assert_eq!(user.json("restore after --check")["summary"]["revision"], 0);
}

#[test]
fn a_conflicting_program_makes_the_restore_incomplete() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    write_files(user, &format_1(), "fixture");
    user.wait_for_output("kv ls", "");
    user.expect_exit(0, "run web -- sleep 999");
    assert!(user.expect_exit(3, &format!("{RESTORE} --overwrite")).contains("program web"));
    assert_eq!(user.expect_exit(0, "kv get config/limit"), "100");
    user.expect_exit(0, &format!("{RESTORE} --overwrite --skip-programs"));
}

#[test]
fn overwrite_removes_the_entries_that_were_added_after_the_backup() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    user.wait_for_output("kv ls", "");
    for command in [
        "set add admins ada",
        "map put prices lamp 10",
        "backup monday",
        "set add admins eve",
        "map put prices desk 0",
        "set add admins2 bob",
        "restore monday --overwrite",
    ] {
        user.expect_exit(0, command);
    }
    for (read, kept, removed) in
        [("set ls admins", "ada", "eve"), ("map ls prices", "lamp", "desk")]
    {
        let listed = user.expect_exit(0, read);
        assert!(listed.contains(kept) && !listed.contains(removed), "{listed}");
    }
    assert!(user.expect_exit(0, "set ls admins2").contains("bob"));
}

#[test]
fn overwrite_names_a_set_that_it_keeps_because_it_was_empty_at_the_backup() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    user.wait_for_output("kv ls", "");
    for command in [
        "set add tags red",
        "set add admins ada",
        "set remove admins ada",
        "backup monday",
        "set add admins eve",
    ] {
        user.expect_exit(0, command);
    }
    let (code, _, said) = code_and_output(&user.run(&["restore", "monday", "--overwrite"]));
    assert!(code == Some(0) && said.contains(r#"at the backup (1): ["admins"]"#), "{said}");
}

#[test]
fn the_jobs_of_a_stored_backup_are_restored() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stored/format-2/backup.purlin");
    fs::copy(stored, user.path("file")).unwrap();
    user.expect_exit(0, "restore file --skip-programs");
    assert!(user.expect_exit(0, "jobs show hello:later --output json").contains("1.10"));
}

/// The fault was a race between the nodes, which most restores lost.
#[test]
fn the_retention_of_the_new_nodes_does_not_hide_a_restored_job_history() {
    let start = |nodes, more: &[&str]| {
        let mut sandbox = Sandbox::new();
        let settings = [("PURLIN_WORK__ENDED_IN_MEMORY", "10"), ("PURLIN_WORK__RETENTION", "720h")];
        sandbox.env.extend(settings.map(|(name, value)| (name, value.to_owned())));
        fs::write(sandbox.path("work.toml"), "[jobs.charge]\ncommand = [\"true\"]\n").unwrap();
        Cluster::start_with(sandbox, nodes, more)
    };
    let old = start(1, &["--work", "work.toml"]);
    for number in 0..30 {
        old.sandbox.wait_for_output(&format!("jobs enqueue charge --unique {number} --wait"), "");
    }
    wait_until("a job has moved to the history", TIMEOUT, || {
        let metrics = request(old.http_port, "GET", "/metrics", "")?;
        let moved = metrics.lines().find_map(|it| it.strip_prefix("purlin_work_moved_total "))?;
        (moved != "0").then_some(())
    });
    let (new, file) = (start(3, &[]), old.sandbox.path("backup"));
    old.sandbox.expect_exit(0, &format!("backup {}", file.display()));
    new.sandbox.expect_exit(0, &format!("restore {}", file.display()));
    for id in 1..=30 {
        new.sandbox.expect_exit(0, &format!("jobs show {id}"));
    }
}
