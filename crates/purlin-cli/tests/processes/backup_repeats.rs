//! Restores that fail or are interrupted, and their repetition.

use std::{fs, process::Stdio};

use nix::sys::signal::Signal;

use crate::{
    catalogue::set_first_voters,
    monitoring::request,
    support::{Cluster, Sandbox, TIMEOUT, code_and_output, wait_until},
};

/// Returns a cluster whose restore has failed for a table that had data, with the command that repeats it.
fn with_failed_table(cluster: Cluster, options: &str) -> (Cluster, String) {
    let restore = format!("restore file --overwrite{options}");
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
    let last = cluster.url(cluster.nodes);
    assert!(
        user.expect_exit(3, &format!("--node {last} {restore}")).contains("it lacks tables/users")
    );
    (cluster, restore)
}

#[test]
fn the_repeat_of_a_failed_overwrite_keeps_later_writes_to_the_other_parts() {
    for options in ["", " --paused"] {
        let (cluster, restore) = with_failed_table(Cluster::start(1), options);
        for line in ["kv put plan platinum", "table delete users 2", &restore, "table get users 1"]
        {
            cluster.sandbox.expect_exit(0, line);
        }
        assert_eq!(cluster.sandbox.expect_exit(0, "kv get plan"), "platinum");
    }
}

#[test]
fn an_abandoned_restore_stays_paused() {
    let (cluster, _) = with_failed_table(Cluster::start(1), " --paused");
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
fn a_restore_is_not_repeated_or_abandoned_while_its_node_is_frozen() {
    let (cluster, restore) = with_failed_table(Cluster::start(3), "");
    let at_first = |line: &str| format!("--node {} {line}", cluster.url(1));
    cluster.sandbox.expect_exit(0, "table delete users 2");
    cluster.signal(3, Signal::SIGSTOP);
    cluster.sandbox.wait_for_output(&at_first("members"), "down");
    for line in [&restore, "restore --abandon"] {
        let said = cluster.sandbox.expect_exit(1, &at_first(line));
        assert!(said.contains("n3 runs the unfinished restore and does not answer"), "{said}");
    }
    cluster.signal(3, Signal::SIGKILL);
    cluster.sandbox.wait_for_output(&at_first(&restore), "1 row");
}

const RESTORE: &str = "restore file --overwrite";

/// Returns three nodes with embedded jobs. A restore through n3 has brought back the job 1, and failed for a table.
fn with_embedded_job() -> Cluster {
    let mut sandbox = Sandbox::new();
    sandbox.env.push(("PURLIN_WORK__STORE", "embedded".to_owned()));
    let cluster = Cluster::start_with(sandbox, 3, &[]);
    cluster.sandbox.wait_for_output(&at(&cluster, 3, "table create users --key id --unique n"), "");
    for line in [
        "jobs enqueue mail --after 1h",
        r#"table put users {"id":1,"n":0}"#,
        "backup file",
        "jobs cancel 1",
        "jobs delete 1",
        "table delete users 1",
        r#"table put users {"id":2,"n":0}"#,
    ] {
        cluster.sandbox.expect_exit(0, &at(&cluster, 3, line));
    }
    cluster.sandbox.expect_exit(3, &at(&cluster, 3, RESTORE));
    cluster.sandbox.expect_exit(0, "table delete users 2");
    cluster
}

fn at(cluster: &Cluster, node: u16, line: &str) -> String {
    format!("--node {} {line}", cluster.url(node))
}

#[test]
fn a_restore_into_an_embedded_store_continues_on_the_same_node_even_if_it_was_abandoned() {
    for before in ["members", "restore --abandon"] {
        let cluster = with_embedded_job();
        for (node, code, line) in
            [(1, 0, before), (1, 0, RESTORE), (3, 0, "jobs show 1"), (1, 1, "jobs show 1")]
        {
            cluster.sandbox.expect_exit(code, &at(&cluster, node, line));
        }
    }
}

#[test]
fn a_repetition_restores_the_complete_embedded_parts_again_if_their_disk_is_lost() {
    let mut cluster = with_embedded_job();
    cluster.signal(3, Signal::SIGKILL);
    fs::remove_dir_all(cluster.dir().join("n3/data")).unwrap();
    cluster.start_node(3);
    cluster.sandbox.wait_for_output(&at(&cluster, 3, RESTORE), "1 job");
    cluster.sandbox.expect_exit(0, &at(&cluster, 3, "jobs show 1"));
}

#[test]
fn a_forgotten_node_does_not_start_with_data_that_another_has_restored_again() {
    let mut cluster = with_embedded_job();
    cluster.signal(3, Signal::SIGKILL);
    wait_for_refusal(&cluster, &at(&cluster, 1, RESTORE), "purlin forget n3");
    for line in ["--node n1 forget n3", &at(&cluster, 1, RESTORE), &at(&cluster, 1, "jobs show 1")]
    {
        cluster.sandbox.wait_for_output(line, "");
    }
    let start = format!("node --data {}", cluster.dir().join("n3").display());
    assert!(cluster.sandbox.expect_exit(1, &start).contains("has continued on another disk"));
    fs::remove_dir_all(cluster.dir().join("n3/data")).unwrap();
    cluster.start_node(3);
    cluster.wait_for_state(3, "n1", "alive", TIMEOUT);
}

#[test]
fn the_backup_of_another_disk_keeps_one_earlier_file_for_each() {
    let cluster = with_embedded_job();
    cluster.sandbox.expect_exit(0, "restore --abandon");
    cluster.sandbox.expect_exit(0, &at(&cluster, 1, "jobs enqueue mail --after 1h"));
    let kept = [3, 1, 1, 3, 1, 3].map(|node| {
        cluster.sandbox.expect_exit(0, &at(&cluster, node, "backup file"));
        let names =
            fs::read_dir(cluster.sandbox.path("")).unwrap().map(|it| it.unwrap().file_name());
        names.filter(|it| it.to_string_lossy().starts_with("file.earlier-")).count()
    });
    assert_eq!(kept, [0, 1, 1, 2, 2, 2]);
}

#[test]
fn a_repetition_does_not_end_a_pause() {
    let (cluster, _) = with_failed_table(Cluster::start(1), " --paused");
    assert!(cluster.sandbox.expect_exit(1, RESTORE).contains("repeat it with --paused"));
}

#[test]
fn the_repeat_of_a_failed_table_keeps_the_markers_of_its_sink() {
    let sandbox = Sandbox::new();
    let work = "pipelines.copy = {source = {events = 'people'}, sink = {table = 'users'}}";
    fs::write(sandbox.path("work.toml"), work).unwrap();
    let cluster = Cluster::start_with(sandbox, 1, &["--work", "work.toml"]);
    let user = &cluster.sandbox;
    user.wait_for_output("table create users --key id --unique email", "");
    user.wait_for_output(
        r#"eventstore append grace Joined {"id":7,"email":"g"} --scope people"#,
        "",
    );
    user.wait_for_output("table get users 7", "");
    let (cluster, restore) = with_failed_table(cluster, "");
    for line in ["table delete users 2", &restore] {
        cluster.sandbox.expect_exit(0, line);
    }
    assert!(cluster.sandbox.expect_exit(0, "table query _pipeline_writes").contains("users"));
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
    let restore = format!("--node {} restore file --only crdts --overwrite --paused", new.url(1));
    new.sandbox.wait_for_output(&restore, "");
    let record = new.dir().join("n1/data/restore");
    for node in [1, 3] {
        new.signal(node, Signal::SIGKILL);
    }
    // Makes it the record of a restore whose node has died during an import.
    let text = fs::read_to_string(&record).unwrap().replace("paused yes", "importer n3 1");
    fs::write(record, text).unwrap();
    new.start_node(1);
    new.sandbox.wait_for_output(&format!("--node {} members", new.url(1)), "down");
    wait_for_refusal(&new, &restore, "could double");
    new.sandbox.expect_exit(0, &format!("--node {} restore --abandon", new.url(1)));
    wait_for_refusal(&new, &restore, "could double");
    new.start_node(3);
    new.sandbox.wait_for_output(&restore, "1 CRDT");
}

#[test]
fn a_restarted_node_does_not_continue_a_restore_without_the_other_members() {
    let (mut cluster, restore) = with_failed_table(Cluster::start(3), "");
    cluster.sandbox.expect_exit(0, "table delete users 2");
    cluster.signal(3, Signal::SIGKILL);
    cluster.sandbox.wait_for_output(&format!("--node {} {restore}", cluster.url(1)), "1 row");
    for node in [1, 2] {
        cluster.signal(node, Signal::SIGSTOP);
    }
    cluster.start_node(3);
    wait_for_refusal(&cluster, &format!("--node {} {restore}", cluster.url(3)), "majority");
    let record = fs::read_to_string(cluster.dir().join("n3/data/restore")).unwrap();
    assert!(record.contains("skip tables/users"), "{record}");
    for node in [1, 2] {
        cluster.signal(node, Signal::SIGCONT);
    }
}

#[test]
fn a_restarted_minority_without_raft_restores_no_set_until_the_others_run_or_are_forgotten() {
    let mut cluster = Cluster::start(4);
    for node in 1..=4 {
        cluster.signal(node, Signal::SIGKILL);
        set_first_voters(&cluster, node, "");
        fs::remove_dir_all(cluster.dir().join(format!("n{node}/data"))).unwrap();
    }
    (1..=4).for_each(|node| cluster.start_node(node));
    let members = cluster.dir().join("n1/data/members");
    wait_until("n1 has stored the others", TIMEOUT, || {
        fs::read_to_string(&members).ok().filter(|it| it.lines().count() == 3)
    });
    let restore = at(&cluster, 1, "restore file --overwrite --paused");
    for line in [&at(&cluster, 1, "set add colours red"), &at(&cluster, 1, "backup file"), &restore]
    {
        cluster.sandbox.wait_for_output(line, "");
    }
    (1..=4).for_each(|node| cluster.signal(node, Signal::SIGKILL));
    // Makes it the record of an interrupted restore.
    let record = cluster.dir().join("n1/data/restore");
    fs::write(&record, fs::read_to_string(&record).unwrap().replace("paused yes\n", "")).unwrap();
    (1..=2).for_each(|node| cluster.start_node(node));
    wait_for_refusal(&cluster, &restore, "needs all members, and these do not answer: n3, n4");
    cluster.sandbox.expect_exit(0, &at(&cluster, 1, "restore --abandon"));
    assert!(cluster.sandbox.expect_exit(1, &restore).contains("more than half"));
    let said = cluster.sandbox.expect_exit(0, &at(&cluster, 1, "backup other"));
    assert!(said.contains("n3, n4 did not answer"), "{said}");
    cluster.sandbox.expect_exit(0, &at(&cluster, 1, "forget n4"));
    cluster.sandbox.wait_for_output(&restore, "1 CRDT");
}

#[test]
fn a_new_restore_does_not_discard_the_disk_of_an_abandoned_one() {
    let mut cluster = with_embedded_job();
    cluster.sandbox.expect_exit(0, &at(&cluster, 1, "restore --abandon"));
    cluster.signal(3, Signal::SIGKILL);
    for line in ["--node n1 forget n3", &at(&cluster, 1, RESTORE)] {
        cluster.sandbox.wait_for_output(line, "");
    }
    cluster.start_node(3);
    cluster.sandbox.wait_for_output(&at(&cluster, 3, "jobs show 1"), "mail");
}

#[test]
fn the_unread_changes_of_a_table_outlast_two_restores_and_an_overwrite() {
    let start = || {
        let sandbox = Sandbox::new();
        let work = "pipelines.bills = {source = {table = 'orders'}, sink = {job = 'bill'}}";
        fs::write(sandbox.path("work.toml"), work).unwrap();
        Cluster::start_with(sandbox, 1, &["--work", "work.toml"])
    };
    let bills = |it: &Cluster| it.sandbox.json("jobs ls").to_string();
    let (first, second, third) = (start(), Cluster::start(1), Cluster::start(1));
    first.sandbox.wait_for_output("table create orders --key id", "");
    for id in 1..=3 {
        first.sandbox.expect_exit(0, &format!(r#"table put orders {{"id":{id}}}"#));
    }
    wait_until("each row has its job", TIMEOUT, || {
        (bills(&first).matches(r#""kind":"bill""#).count() == 3).then_some(())
    });
    first.sandbox.expect_exit(0, "pipeline pause bills");
    for (id, from, to) in [(1, &first, &second), (2, &second, &third)] {
        from.sandbox.expect_exit(0, &format!("table delete orders {id}"));
        from.sandbox.expect_exit(0, &format!("backup {}", to.sandbox.path("file").display()));
        to.sandbox.expect_exit(0, "restore file");
    }
    let mut third = third;
    third
        .sandbox
        .env
        .push(("PURLIN_WORK__FILE", first.sandbox.path("work.toml").display().to_string()));
    crate::backup_postgres::restart(&mut third);
    third.sandbox.wait_for_output("pipeline resume bills", "");
    third.sandbox.expect_exit(0, r#"table put orders {"id":22222}"#);
    let all = wait_until("the new row has its job", TIMEOUT, || {
        Some(bills(&third)).filter(|it| it.contains(":22222"))
    });
    assert_eq!((all.matches("deleted").count(), all.matches(r#""kind":"bill""#).count()), (2, 6));

    for line in [
        "pipeline pause bills",
        r#"table put orders {"id":33333}"#,
        "restore file --overwrite",
        "pipeline resume bills",
        r#"table put orders {"id":44444}"#,
    ] {
        third.sandbox.expect_exit(0, line);
    }
    let all = wait_until("the last row has its job", TIMEOUT, || {
        Some(bills(&third)).filter(|it| it.contains(":44444"))
    });
    // The row 3 has not changed.
    assert_eq!((all.contains(":33333"), all.matches(r#""kind":"bill""#).count()), (true, 8));
}
