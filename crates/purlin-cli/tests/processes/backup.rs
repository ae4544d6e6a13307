//! Tests of `purlin backup` and `purlin restore`, some with a stored, encrypted backup of format 1.

use std::{fs, process::Stdio};

use nix::sys::signal::Signal;

use crate::{
    monitoring::request,
    support::{Cluster, Sandbox, TIMEOUT, code_and_output, has_exited, wait_until},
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
    user.expect_exit(0, "kv put config/limit 200");
    user.expect_exit(0, &format!("{RESTORE} --overwrite --skip-programs"));
    assert_eq!(user.expect_exit(0, "kv get config/limit"), "200");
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

pub(crate) fn with_small_memory() -> Sandbox {
    let mut sandbox = Sandbox::new();
    sandbox.env.push(("PURLIN_WORK__ENDED_IN_MEMORY", "10".to_owned()));
    sandbox
}

pub(crate) fn wait_for_move(cluster: &Cluster) {
    wait_until("a job has moved to the history", TIMEOUT, || {
        let metrics = request(cluster.http_port, "GET", "/metrics", "")?;
        let moved = metrics.lines().find_map(|it| it.strip_prefix("purlin_work_moved_total "))?;
        (moved != "0").then_some(())
    });
}

/// Starts a node that has completed 20 jobs of `kind`. The unique key of each is its id.
pub(crate) fn with_history(kind: &str) -> Cluster {
    let sandbox = with_small_memory();
    fs::write(sandbox.path("work.toml"), format!("[jobs.{kind}]\ncommand = [\"true\"]\n")).unwrap();
    let cluster = Cluster::start_with(sandbox, 1, &["--work", "work.toml"]);
    for id in 1..=20 {
        cluster.sandbox.wait_for_output(&format!("jobs enqueue {kind} --unique {id} --wait"), "");
    }
    wait_for_move(&cluster);
    cluster
}

/// The retention of the new nodes must not hide the history.
#[test]
fn a_restored_store_knows_its_history_its_unique_keys_and_its_recent_requests() {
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
    wait_for_move(&old);
    let repeated = old.sandbox.expect_exit(0, "jobs enqueue charge --idempotency-key k");
    let (new, file) = (start(3, &[]), old.sandbox.path("backup"));
    old.sandbox.expect_exit(0, &format!("backup {}", file.display()));
    new.sandbox.expect_exit(0, &format!("restore {} --paused", file.display()));
    // No read has told the node of the history yet.
    assert_eq!(new.sandbox.expect_exit(0, "jobs enqueue charge --unique 0"), "1");
    assert_eq!(new.sandbox.expect_exit(0, "jobs enqueue charge --idempotency-key k"), repeated);
    new.sandbox.expect_exit(0, "restore --resume");
    for id in 1..=30 {
        new.sandbox.expect_exit(0, &format!("jobs show {id}"));
    }
}

/// Starts a node with a key, a job, two scopes of two events, and two tables of two rows.
pub(crate) fn with_data() -> Cluster {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    user.wait_for_output("kv ls", "");
    user.expect_exit(0, "kv put plan gold");
    user.expect_exit(0, "jobs enqueue mail");
    fs::write(user.path("rows.jsonl"), "{\"id\":1}\n{\"id\":2}\n").unwrap();
    for name in ["shop", "logs"] {
        (0..2).for_each(|_| {
            drop(user.expect_exit(0, &format!("eventstore append Seen {{}} --scope {name}")))
        });
        user.expect_exit(0, &format!("table create {name} --key id"));
        user.expect_exit(0, &format!("table import {name} rows.jsonl"));
    }
    cluster
}

/// Starts an empty node that has the backup of `old` as `file`.
pub(crate) fn with_backup_of(old: &Cluster, options: &str) -> Cluster {
    old.sandbox.expect_exit(0, format!("backup file {options}").trim());
    let new = Cluster::start(1);
    fs::copy(old.sandbox.path("file"), new.sandbox.path("file")).unwrap();
    new.sandbox.wait_for_output("kv ls", "");
    new
}

fn parts(report: &serde_json::Value) -> Vec<&str> {
    report["contents"].as_object().unwrap().keys().map(String::as_str).collect()
}

#[test]
fn the_report_counts_events_rows_and_jobs() {
    let report = with_data().sandbox.expect_exit(0, "backup file");
    assert!(report.contains("1 key, 1 job, 4 events, 4 rows, 2 scopes, 2 tables"), "{report}");
}

#[test]
fn both_commands_select_parts() {
    let old = with_data();
    assert!(old.sandbox.expect_exit(2, "backup file --only keys --skip kv").contains("leaves out"));
    assert!(old.sandbox.expect_exit(1, "backup other --only evnts").contains("there is no part"));
    assert!(
        old.sandbox
            .expect_exit(1, "backup other --only tables/shpo")
            .contains("no part tables/shpo")
    );
    let new = with_backup_of(&old, "--skip events/logs --skip KV");
    let user = &new.sandbox;
    assert_eq!(
        parts(&user.json("restore file --check")),
        ["events/shop", "jobs", "tables/logs", "tables/shop"]
    );
    assert!(user.expect_exit(1, "restore file --only keys").contains("it has events/shop, jobs"));
    assert_eq!(
        parts(&user.json("restore file --only tables,jobs --skip tables/logs")),
        ["jobs", "tables/shop"]
    );
    assert_eq!(parts(&user.json("backup after")), ["jobs", "tables/shop"]);
}

#[test]
fn a_restore_refuses_to_skip_a_part_that_a_complete_backup_lacks() {
    let cluster = with_data();
    let user = &cluster.sandbox;
    user.expect_exit(0, "backup file");
    assert!(user.expect_exit(1, "restore file --skip tables/lgos").contains("no part tables/lgos"));
    user.expect_exit(0, "restore file --check --skip tables/logs,jobs/history,cells/_crdts");
    user.expect_exit(0, "backup limited --skip tables/logs");
    user.expect_exit(0, "restore limited --check --skip tables/logs,flags");
    for (file, part) in
        [("file", "key"), ("file", "shop"), ("file", "jobs/histroy"), ("limited", "tables/shpo")]
    {
        let refusal = user.expect_exit(1, &format!("restore {file} --overwrite --skip {part}"));
        assert!(refusal.contains(&format!("no part {part}")), "{refusal}");
    }
}

#[test]
fn a_table_and_a_scope_are_restored_beside_their_originals() {
    let cluster = with_data();
    let user = &cluster.sandbox;
    user.expect_exit(0, "backup file");
    assert!(
        user.expect_exit(1, "restore file --only tables/shop --as logs")
            .contains("already has data in tables/logs")
    );
    user.expect_exit(0, "restore file --only tables/shop --as archive.shop");
    user.expect_exit(0, "restore file --only events/shop --as copy");
    let after = user.json("backup after");
    assert_eq!(after["contents"]["tables/archive.shop"]["row"], 2);
    assert_eq!(after["contents"]["events/copy"]["event"], 2);
}

#[test]
fn the_restore_of_one_part_raises_all_numbers_only_in_another_cluster() {
    let (old, new) = (with_data(), Cluster::start(1));
    new.sandbox.wait_for_output("kv ls", "");
    wait_until("the cluster has founded its history", TIMEOUT, || {
        old.sandbox.json("backup file")["summary"].get("history").map(drop)
    });
    let file = old.sandbox.path("file");
    for (user, is_raised) in [(&old.sandbox, false), (&new.sandbox, true)] {
        user.expect_exit(0, &format!("restore {} --only tables/shop --as copy", file.display()));
        let numbers = [
            user.json("kv put later 1")["revision"].as_u64(),
            user.expect_exit(0, "jobs enqueue later").parse().ok(),
        ];
        assert_eq!(numbers.map(|it| it.unwrap() > 1 << 40), [is_raised; 2]);
    }
}

#[test]
fn the_restore_of_a_limited_backup_concerns_only_its_parts() {
    let cluster = with_data();
    let user = &cluster.sandbox;
    user.expect_exit(0, "backup file --only tables/shop");
    user.expect_exit(0, "table drop shop");
    user.expect_exit(0, "restore file --paused");
    assert!(user.expect_exit(0, "restore --resume").ends_with("work of tables/shop"));
}

#[test]
fn a_backup_passes_through_a_pipe() {
    let (old, new) = (with_data(), Cluster::start(1));
    new.sandbox.wait_for_output("kv ls", "");
    let mut backup = old.sandbox.purlin(&["backup", "-"]).stdout(Stdio::piped()).spawn().unwrap();
    let restored = new
        .sandbox
        .purlin(&["restore", "-"])
        .stdin(backup.stdout.take().unwrap())
        .output()
        .unwrap();
    assert!(backup.wait().unwrap().success());
    assert!(code_and_output(&restored).1.contains("4 events, 4 rows"), "{restored:?}");
}

/// Leaves the restore of `file` unfinished: the node refuses the events, because their scope cannot be created.
fn with_refused_scope() -> Cluster {
    let mut sandbox = Sandbox::new();
    sandbox.env.push(("PURLIN_EVENTS__SCOPES_MAX", "2".to_owned()));
    let (old, new) = (with_data(), Cluster::start_with(sandbox, 1, &[]));
    old.sandbox.expect_exit(0, "backup file");
    fs::copy(old.sandbox.path("file"), new.sandbox.path("file")).unwrap();
    new.sandbox.wait_for_output("kv ls", "");
    assert!(new.sandbox.expect_exit(3, "restore file").contains("it lacks events/shop"));
    new
}

#[test]
fn a_refused_part_stays_closed_through_a_restart_and_the_others_serve() {
    let mut cluster = with_refused_scope();
    cluster.signal(1, Signal::SIGKILL);
    let pid = cluster.pid(1);
    wait_until("the node has ended", TIMEOUT, || has_exited(pid).then_some(()));
    cluster.start_node(1);
    let user = &cluster.sandbox;
    user.wait_for_output("kv get plan", "gold");
    let status = code_and_output(&user.run(&["status"])).1;
    assert!(status.contains("restore --abandon`; it affects events/shop"), "{status}");
    assert!(user.expect_exit(3, "backup after").contains("without events/shop"));
    user.expect_exit(0, "restore --abandon");
    user.expect_exit(0, "backup after");
}

#[test]
fn a_repeated_restore_keeps_what_clients_wrote_to_the_complete_parts() {
    let cluster = with_refused_scope();
    cluster.sandbox.expect_exit(0, "kv put plan platinum");
    cluster.sandbox.expect_exit(3, "restore file");
    assert_eq!(cluster.sandbox.expect_exit(0, "kv get plan"), "platinum");
}

#[test]
fn a_partial_backup_does_not_replace_an_earlier_file() {
    let cluster = with_refused_scope();
    let (user, earlier) = (&cluster.sandbox, fs::read(cluster.sandbox.path("file")).unwrap());
    user.expect_exit(3, "backup file");
    assert_eq!(fs::read(user.path("file")).unwrap(), earlier);
    assert!(
        user.expect_exit(3, "restore file.incomplete --check")
            .contains("partial backup without events/shop")
    );
}

#[test]
fn a_paused_restore_serves_clients_until_it_is_resumed() {
    let new = with_backup_of(&with_data(), "");
    let user = &new.sandbox;
    user.expect_exit(0, "restore file --paused");
    assert_eq!(user.expect_exit(0, "kv get plan"), "gold");
    assert!(code_and_output(&user.run(&["status"])).1.contains("restore --resume"));
    user.expect_exit(0, "restore --resume");
    assert!(user.expect_exit(1, "restore --resume").contains("no restore is unfinished or paused"));
}

#[test]
fn a_paused_restore_can_have_several_steps() {
    let new = with_backup_of(&with_data(), "");
    let user = &new.sandbox;
    user.expect_exit(0, "restore file --only tables --paused");
    assert!(user.expect_exit(1, "restore file --only jobs").contains("restore more with --paused"));
    user.expect_exit(0, "restore file --only jobs --paused");
    assert!(user.expect_exit(0, "restore --resume").ends_with("work of tables, jobs, pipelines"));
}

#[test]
fn the_role_backup_can_only_back_up() {
    let cluster = with_data();
    let user = &cluster.sandbox;
    fs::write(user.path("token"), user.expect_exit(0, "token create nightly --role backup"))
        .unwrap();
    let (code, _, notes) = code_and_output(&user.run(&["--token-file", "token", "backup", "file"]));
    assert_eq!((code, notes.as_str()), (Some(0), ""));
    for line in ["restore file --overwrite", "kv put plan iron", "token create more"] {
        user.expect_exit(1, &format!("--token-file token {line}"));
    }
}

#[test]
fn a_store_that_the_backup_lacks_repeats_no_number_of_the_original() {
    let (old, new) = (Cluster::start(1), Cluster::start(1));
    let file = old.sandbox.path("early");
    old.sandbox.wait_for_output("kv put a 1", "");
    old.sandbox.expect_exit(0, &format!("backup {}", file.display()));
    new.sandbox.wait_for_output("kv ls", "");
    new.sandbox.expect_exit(0, &format!("restore {}", file.display()));
    let id = new.sandbox.json("jobs enqueue mail")["jobs"][0]["id"].as_u64().unwrap();
    assert!(id > 1 << 50, "{id}");
}

#[test]
fn a_skipped_store_is_not_created_and_an_empty_one_is_no_data() {
    let old = Cluster::start(1);
    old.sandbox.wait_for_output("shards create carts --count 2", "");
    old.sandbox.expect_exit(0, "kv put a 1 --store carts");
    let new = with_backup_of(&old, "");
    let user = &new.sandbox;
    user.expect_exit(0, "restore file --skip shards/carts");
    assert!(!user.expect_exit(0, "shards ls").contains("carts"));
    user.expect_exit(0, "shards create carts --count 2");
    user.expect_exit(0, "restore file --only shards/carts");
    assert_eq!(user.expect_exit(0, "kv get a --store carts"), "1");
}

#[test]
fn the_tables_alone_bring_no_store_of_keys() {
    let old = with_data();
    old.sandbox.expect_exit(0, "shards create carts --count 2");
    old.sandbox.expect_exit(0, "kv put a 1 --store carts");
    for (backup, restore) in [("--only tables", "restore file"), ("", "restore file --only tables")]
    {
        let new = with_backup_of(&old, backup);
        new.sandbox.expect_exit(0, restore);
        assert!(!new.sandbox.expect_exit(0, "shards ls").contains("carts"), "{restore}");
    }
}

#[test]
fn a_part_that_is_not_loaded_yet_is_refused_and_not_absent() {
    let cluster = with_refused_scope();
    for line in ["eventstore read --scope shop", "eventstore append Seen {} --scope shop"] {
        assert!(cluster.sandbox.expect_exit(1, line).contains("has not ended"), "{line}");
    }
}

#[test]
fn the_backup_of_another_cluster_keeps_the_file_that_it_replaces() {
    let old = with_data();
    wait_until("the cluster has founded its history", TIMEOUT, || {
        old.sandbox.json("backup file")["summary"].get("history").map(drop)
    });
    assert!(old.sandbox.json("backup file").get("earlier").is_none());
    let new = with_backup_of(&old, "");
    let kept = new.sandbox.json("backup file")["earlier"].as_str().unwrap().to_owned();
    assert!(new.sandbox.expect_exit(0, &format!("restore {kept}")).contains("4 events"));
}

#[test]
fn a_backup_keeps_the_file_that_it_replaces_if_that_had_more_parts_or_was_encrypted() {
    let cluster = with_data();
    fs::write(cluster.sandbox.path("pass"), "secret").unwrap();
    let keeps =
        |options| cluster.sandbox.json(&format!("backup file{options}")).get("earlier").is_some();
    let options = [
        "",
        " --only keys",
        " --only keys",
        "",
        " --passphrase-file pass",
        " --passphrase-file pass",
        "",
    ];
    assert_eq!(options.map(keeps), [false, true, false, false, false, false, true]);
    let first = fs::read(cluster.sandbox.path("file.earlier-encrypted")).unwrap();
    fs::write(cluster.sandbox.path("other"), "another passphrase").unwrap();
    let options = [" --passphrase-file pass", " --passphrase-file other", ""];
    assert_eq!(options.map(keeps), [false, true, true]);
    assert_eq!(fs::read(cluster.sandbox.path("file.earlier-encrypted")).unwrap(), first);
}

#[test]
fn a_restore_waits_for_the_rate_of_its_token() {
    let new = with_backup_of(&with_data(), "");
    let token = new.sandbox.expect_exit(0, "token create slow --role administer --rate 1");
    fs::write(new.sandbox.path("token"), token).unwrap();
    new.sandbox.expect_exit(0, "--token-file token restore file");
}

#[test]
fn no_other_member_stands_in_for_a_node_with_embedded_jobs() {
    let mut sandbox = Sandbox::new();
    let settings = [("PURLIN_WORK__STORE", "embedded"), ("PURLIN_REPLICA__INTEREST", "shop")];
    sandbox.env.extend(settings.map(|(name, value)| (name, value.to_owned())));
    let cluster = Cluster::start_with(sandbox, 1, &[]);
    let user = &cluster.sandbox;
    user.wait_for_output("jobs enqueue mail", "");
    assert!(user.expect_exit(1, "backup file").contains("only it has its embedded jobs"));
    assert!(user.expect_exit(0, "backup file --only jobs,tables").contains("1 job"));
}

#[test]
fn a_lower_limit_moves_the_restored_ended_jobs_to_the_history() {
    let (old, mut sandbox) = (Cluster::start(1), Sandbox::new());
    sandbox.env.push(("PURLIN_WORK__JOBS_MAX", "100".to_owned()));
    let new = Cluster::start_with(sandbox, 1, &[]);
    fs::write(old.sandbox.path("lines"), "{}\n".repeat(200)).unwrap();
    old.sandbox.wait_for_output("jobs ls", "");
    old.sandbox.expect_exit(0, "jobs enqueue mail -f lines");
    old.sandbox.expect_exit(0, "jobs cancel --kind mail");
    old.sandbox.expect_exit(0, &format!("backup {}", new.sandbox.path("file").display()));
    new.sandbox.wait_for_output("restore file", "200 jobs");
    wait_for_move(&new);
    wait_until("the limit applies", TIMEOUT, || {
        let lines = old.sandbox.path("lines").display().to_string();
        let output = new.sandbox.run(&["jobs", "enqueue", "other", "-f", &lines]);
        code_and_output(&output).2.contains("limit 100;").then_some(())
    });
    assert_eq!(
        new.sandbox.expect_exit(0, "jobs ls --kind mail --limit 300").matches("mail").count(),
        200
    );
}
