//! Restores that fail or are interrupted, and their repetition.

use std::{fs, process::Stdio};

use nix::sys::signal::Signal;

use crate::{
    monitoring::request,
    support::{Cluster, Sandbox, TIMEOUT, code_and_output, has_exited, wait_until},
};

/// Returns a cluster whose restore has failed for a table that had data, with the command that repeats it.
fn with_failed_table(options: &str) -> (Cluster, String) {
    let (cluster, restore) = (Cluster::start(1), format!("restore file --overwrite{options}"));
    let user = &cluster.sandbox;
    user.wait_for_output("kv put plan gold", "");
    for line in [
        "table create users --key id --unique email",
        r#"table put users {"id":1,"email":"a"}"#,
        "backup file",
        "table delete users 1",
        r#"table put users {"id":2,"email":"a"}"#,
    ] {
        user.expect_exit(0, line);
    }
    assert!(user.expect_exit(3, &restore).contains("it lacks tables/users"));
    (cluster, restore)
}

#[test]
fn the_repeat_of_a_failed_overwrite_keeps_later_writes_to_the_other_parts() {
    for options in ["", " --paused"] {
        let (cluster, restore) = with_failed_table(options);
        for line in ["kv put plan platinum", "table delete users 2", &restore, "table get users 1"]
        {
            cluster.sandbox.expect_exit(0, line);
        }
        assert_eq!(cluster.sandbox.expect_exit(0, "kv get plan"), "platinum");
    }
}

#[test]
fn an_abandoned_restore_stays_paused() {
    let (cluster, _) = with_failed_table(" --paused");
    assert!(cluster.sandbox.expect_exit(0, "restore --abandon").contains("stays paused"));
    assert!(cluster.sandbox.expect_exit(1, "restore --abandon").contains("--resume"));
    cluster.sandbox.expect_exit(0, "restore --resume");
}

#[test]
fn a_restore_does_not_drop_the_request_keys_while_a_voter_is_down() {
    let mut cluster = Cluster::start(3);
    cluster.sandbox.wait_for_output("--node n1 jobs enqueue mail --idempotency-key k", "");
    cluster.sandbox.expect_exit(0, "--node n1 backup file --only jobs");
    cluster.signal(3, Signal::SIGKILL);
    let restore = "--node n1 restore file --overwrite";
    wait_for_refusal(&cluster, restore, "keys of recent requests");
    cluster.start_node(3);
    cluster.sandbox.wait_for_output(restore, "1 job");
}

#[test]
fn a_restore_does_not_drop_the_options_of_kinds_while_a_voter_is_down() {
    let sandbox = Sandbox::new();
    fs::write(sandbox.path("work.toml"), "jobs.mail = {command = ['true'], queue = 'post'}")
        .unwrap();
    let (old, mut new) =
        (Cluster::start_with(sandbox, 1, &["--work", "work.toml"]), Cluster::start(3));
    old.sandbox.wait_for_output("jobs kinds", "mail");
    old.sandbox.expect_exit(0, "jobs enqueue mail --after 1h");
    old.sandbox
        .expect_exit(0, &format!("backup {} --only jobs", new.sandbox.path("file").display()));
    new.sandbox.wait_for_output("--node n1 jobs queues pause post --create", "");
    // A first restore from another cluster needs all voters of `main`.
    old.sandbox.expect_exit(0, "kv put a 1");
    old.sandbox
        .expect_exit(0, &format!("backup {} --only keys", new.sandbox.path("keys").display()));
    new.sandbox.expect_exit(0, "--node n1 restore keys");
    new.signal(3, Signal::SIGKILL);
    let restore = "--node n1 restore file";
    wait_for_refusal(&new, restore, "are not restored: every member");
    new.start_node(3);
    new.sandbox.wait_for_output(restore, "1 job");
    assert!(new.sandbox.expect_exit(0, "--node n1 jobs show 1").contains("post"));
}

/// Repeats `line`, which must not succeed, until its error has `expected`.
fn wait_for_refusal(cluster: &Cluster, line: &str, expected: &str) {
    wait_until(expected, TIMEOUT, || {
        let (code, _, said) =
            code_and_output(&cluster.sandbox.run(&Vec::from_iter(line.split(' '))));
        assert_ne!(code, Some(0), "{said}");
        said.contains(expected).then_some(())
    });
}

#[test]
fn a_frozen_restore_writes_nothing_after_its_repetition() {
    let (old, new) = (Cluster::start(1), Cluster::start(3));
    old.sandbox.wait_for_output("kv put plan gold", "");
    for line in ["table create users --key id", r#"table put users {"id":1,"plan":"gold"}"#] {
        old.sandbox.expect_exit(0, line);
    }
    let (user, restore) = (&new.sandbox, "restore file --overwrite");
    old.sandbox.expect_exit(0, &format!("backup {}", user.path("file").display()));
    user.wait_for_output("--node n3 kv ls", "");
    let first = new.at(3, &Vec::from_iter(restore.split(' '))).stderr(Stdio::null()).spawn();
    wait_until("the restore has begun", TIMEOUT, || {
        let record = fs::read_to_string(new.dir().join("n1/data/restore")).ok()?;
        (!record.contains("version 0\n")).then_some(())
    });
    new.signal(3, Signal::SIGSTOP);
    for line in [restore, "kv put plan iron", r#"table put users {"id":1,"plan":"iron"}"#] {
        user.wait_for_output(&format!("--node {} {line}", new.url(1)), "");
    }
    new.signal(3, Signal::SIGCONT);
    first.unwrap().wait().unwrap();
    for line in ["kv get plan", "table get users 1"] {
        user.wait_for_output(&format!("--node n1 {line}"), "");
        assert!(user.expect_exit(0, &format!("--node n1 {line}")).contains("iron"), "{line}");
    }
}

#[test]
fn a_table_source_passes_over_the_rows_of_a_repeated_restore() {
    let with_pipeline = |sandbox: &Sandbox| {
        let work = "pipelines.bills = {source = {table = 'orders'}, sink = {job = 'bill'}}";
        fs::write(sandbox.path("work.toml"), work).unwrap();
    };
    let sandbox = Sandbox::new();
    with_pipeline(&sandbox);
    let (old, mut new) =
        (Cluster::start_with(sandbox, 1, &["--work", "work.toml"]), Cluster::start(1));
    for table in ["orders", "x.t", "y.t", "z.t"] {
        old.sandbox.wait_for_output(&format!("table create {table} --key id"), "");
        old.sandbox.expect_exit(0, &format!(r#"table put {table} {{"id":1}}"#));
    }
    let bills =
        |it: &Cluster| it.sandbox.json("jobs ls").to_string().matches(r#""kind":"bill""#).count();
    old.sandbox.wait_for_output("jobs ls", "bill");
    old.sandbox.expect_exit(0, &format!("backup {}", new.sandbox.path("file").display()));
    new.sandbox.wait_for_output("kv ls", "");
    let mut first = new.at(1, &["restore", "file"]).stderr(Stdio::null()).spawn().unwrap();
    wait_until("the first table is restored", TIMEOUT, || {
        request(new.http_port, "GET", "/metrics", "")?.contains("purlin.tables.x").then_some(())
    });
    first.kill().unwrap();
    first.wait().unwrap();
    // It is refused if the first has ended in time.
    new.sandbox.run(&["restore", "file"]);
    with_pipeline(&new.sandbox);
    new.sandbox
        .env
        .push(("PURLIN_WORK__FILE", new.sandbox.path("work.toml").display().to_string()));
    crate::backup_postgres::restart(&mut new);
    new.sandbox.wait_for_output(r#"table put orders {"id":22222}"#, "");
    wait_until("the new row has its job", TIMEOUT, || {
        new.sandbox.json("jobs ls").to_string().contains(":22222").then_some(())
    });
    assert_eq!(bills(&new), 2);
}

#[test]
fn a_set_is_not_restored_again_while_the_node_that_may_have_it_is_down() {
    let (old, mut new) = (Cluster::start(1), Cluster::start(3));
    old.sandbox.wait_for_output("set add colours red", "");
    old.sandbox.expect_exit(0, &format!("backup {}", new.sandbox.path("file").display()));
    new.sandbox.wait_for_output("--node n1 kv ls", "");
    let restore = format!("--node {} restore file --only crdts --overwrite", new.url(1));
    new.sandbox.wait_for_output(&format!("{restore} --paused"), "");
    let record = new.dir().join("n1/data/restore");
    for node in [1, 3] {
        let pid = new.pid(node);
        new.signal(node, Signal::SIGKILL);
        wait_until("the node has ended", TIMEOUT, || has_exited(pid).then_some(()));
    }
    // Makes it the record of a restore whose node has died during an import.
    let text = fs::read_to_string(&record).unwrap().replace("paused yes", "importer n3");
    fs::write(record, text).unwrap();
    new.start_node(1);
    new.sandbox.wait_for_output(&format!("--node {} members", new.url(1)), "down");
    wait_for_refusal(&new, &restore, "could double");
    new.start_node(3);
    new.sandbox.wait_for_output(&restore, "1 CRDT");
}
