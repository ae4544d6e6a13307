//! Restores with `--overwrite` into a cluster that has data.

use std::fs;

use crate::{
    backup::{with_backup_of, with_data, with_history, with_small_memory},
    monitoring::{request, request_with_body},
    support::{Cluster, Sandbox, TIMEOUT, code_and_output, wait_until},
};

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
fn overwrite_does_not_bring_back_a_forgotten_subject() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    user.wait_for_output("kv ls", "");
    for command in [
        r#"eventstore append a Named "Lovelace" --subject ada"#,
        r#"eventstore append b Named "Marley" --subject bob"#,
        "backup monday",
        "eventstore forget ada",
        "restore monday --overwrite",
    ] {
        user.expect_exit(0, command);
    }
    let events = user.expect_exit(0, "eventstore read");
    assert!(events.contains("Marley") && !events.contains("Lovelace"), "{events}");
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
fn overwrite_keeps_the_jobs_that_have_moved_to_the_history() {
    let sandbox = with_small_memory();
    fs::write(sandbox.path("work.toml"), "[jobs.other]\ncommand = [\"true\"]\n").unwrap();
    let cluster = Cluster::start_with(sandbox, 1, &["--work", "work.toml"]);
    let user = &cluster.sandbox;
    user.wait_for_output("jobs queues pause default", "");
    for line in ["jobs enqueue other", "backup file", "jobs queues resume default"] {
        user.expect_exit(0, line);
    }
    wait_until("a job has moved to the history", TIMEOUT, || {
        user.expect_exit(0, "jobs enqueue other --wait");
        let metrics = request(cluster.http_port, "GET", "/metrics", "")?;
        let moved = metrics.lines().find_map(|it| it.strip_prefix("purlin_work_moved_total "))?;
        (moved != "0").then_some(())
    });
    assert_eq!(user.json("restore file --overwrite")["merged"], serde_json::json!({}));
    assert!(user.expect_exit(0, "jobs show 1").contains("other: completed"));
}

#[test]
fn overwrite_refuses_a_history_whose_id_another_job_has() {
    let new = with_backup_of(&with_history("charge"), "");
    new.sandbox.expect_exit(0, "jobs enqueue charge");
    let said = new.sandbox.expect_exit(3, "restore file --overwrite");
    assert!(said.contains("jobs/history: a different job has id 1"), "{said}");
}

#[test]
fn overwrite_brings_back_no_job_whose_unique_key_is_taken() {
    let cluster = Cluster::start(1);
    let (user, enqueue) = (&cluster.sandbox, "jobs enqueue mail --unique ada");
    user.wait_for_output(enqueue, "");
    for line in ["backup file", "jobs cancel 1", "jobs delete 1", enqueue] {
        user.expect_exit(0, line);
    }
    assert!(user.expect_exit(3, "restore file --overwrite").contains("job 2 has its unique key"));
    user.expect_exit(1, "jobs show 1");
    for line in ["jobs cancel 2", "restore file --overwrite", "jobs show 1"] {
        user.expect_exit(0, line);
    }
}

#[test]
fn overwrite_names_the_jobs_that_have_ended_only_in_the_backup() {
    let old = with_data();
    let new = with_backup_of(&old, "");
    new.sandbox.expect_exit(0, "restore file");
    old.sandbox.expect_exit(0, "jobs cancel 1");
    old.sandbox.expect_exit(0, &format!("backup {}", new.sandbox.path("later").display()));
    let merged = new.sandbox.json("restore later --only jobs --overwrite")["merged"].to_string();
    assert!(merged.contains("1 of its jobs have ended in the backup"), "{merged}");
}

#[test]
fn jobs_do_not_move_back_to_a_store_that_has_their_earlier_state() {
    let mut cluster = Cluster::start(1);
    cluster.sandbox.wait_for_output("jobs enqueue mail", "");
    wait_until("the cluster has founded its history", TIMEOUT, || {
        cluster.sandbox.json("backup file")["summary"].get("history").map(drop)
    });
    let move_to = |cluster: &mut Cluster, store: &str| {
        fs::remove_file(cluster.dir().join("n1/data/work_store")).unwrap();
        cluster.sandbox.env = vec![("PURLIN_WORK__STORE", store.to_owned())];
        crate::backup_postgres::restart(cluster);
        cluster.sandbox.wait_for_output("jobs ls", "");
    };
    let restore = "restore file --only jobs --overwrite";
    move_to(&mut cluster, "embedded");
    for line in [restore, "jobs cancel 1", "backup file --only jobs"] {
        cluster.sandbox.expect_exit(0, line);
    }
    move_to(&mut cluster, "replicated");
    assert!(cluster.sandbox.expect_exit(1, restore).contains("stale_jobs"));
    for line in ["jobs cancel 1", "jobs delete 1", restore] {
        cluster.sandbox.expect_exit(0, line);
    }
}

#[test]
fn overwrite_adds_to_the_history_of_a_flag() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    user.wait_for_output(r#"flag set cart {"otherwise":{"basis_points":2500}} --why launch"#, "");
    for line in ["backup file", "flag kill cart --why incident", "restore file --overwrite"] {
        user.expect_exit(0, line);
    }
    let audit = user.expect_exit(0, "flag audit cart");
    assert!(["launch", "incident", "restored"].iter().all(|it| audit.contains(it)), "{audit}");
}

#[test]
fn a_backup_deletes_no_stream_of_another_history() {
    let old = Cluster::start(1);
    old.sandbox.wait_for_output("kv put a 1", "");
    for scope in ["emptied", "rest"] {
        for line in ["append cart Added 1", "append cart Added 2", "delete cart"] {
            old.sandbox.wait_for_output(&format!("eventstore {line} --scope {scope}"), "");
        }
    }
    old.sandbox.expect_exit(0, "eventstore append order Placed 3 --scope rest");
    for start in ["none", "restored", "removed"] {
        let new = with_backup_of(&old, "");
        if start == "restored" {
            new.sandbox.expect_exit(0, "restore file --only keys");
        }
        for scope in ["emptied", "rest"] {
            if start == "removed" {
                for line in ["append probe Tried 1"; 3].into_iter().chain(["delete probe"]) {
                    new.sandbox.wait_for_output(&format!("eventstore {line} --scope {scope}"), "");
                }
            }
            new.sandbox
                .wait_for_output(&format!("eventstore append cart Added 4 --scope {scope}"), "");
        }
        let said = new.sandbox.expect_exit(3, "restore file --only events --overwrite");
        assert_eq!(said.matches("has other events").count(), 2, "{said}");
        for scope in ["emptied", "rest"] {
            assert!(
                new.sandbox
                    .expect_exit(0, &format!("eventstore export --scope {scope}"))
                    .contains("Added")
            );
        }
    }
}

#[test]
fn a_scope_that_has_removed_its_first_events_since_the_backup_is_the_same() {
    let cluster = Cluster::start(1);
    for line in [
        "eventstore append cart Added 1",
        "backup file",
        "eventstore delete cart",
        "restore file --overwrite",
        "backup emptied",
        "eventstore append order Placed 2",
    ] {
        cluster.sandbox.wait_for_output(line, "");
    }
    for file in ["file", "emptied"] {
        cluster.sandbox.expect_exit(0, &format!("restore {file} --overwrite"));
    }
}

#[test]
fn no_version_of_a_sharded_key_returns_after_a_restore() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    user.wait_for_output("shards create bank --count 2", "");
    let put = "kv put balance 1 --store bank";
    for line in [put, "backup file", put, "restore file --overwrite", put] {
        user.expect_exit(0, line);
    }
    user.expect_exit(1, &format!("{put} --if-version 2"));
}

#[test]
fn sharded_tables_are_restored_into_another_number_of_shards() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    let for_each_tag = |line: &str| {
        ["{a}", "{b}", "{c}", "{d}"].map(|tag| user.expect_exit(0, &line.replace("TAG", tag)))
    };
    user.wait_for_output("shards create st --count 1", "");
    for_each_tag("table create st.TAG.t --key id");
    for_each_tag(r#"table put st.TAG.t {"id":"saved"}"#);
    user.expect_exit(0, "backup file");
    user.expect_exit(0, "shards remove st --yes-lose");
    user.wait_for_output("shards create st --count 3", "");
    user.expect_exit(0, "table create st.{e}.other --key id");
    user.expect_exit(0, "restore file --overwrite");
    assert!(for_each_tag("table query st.TAG.t").iter().all(|it| it.contains("saved")));
    assert_eq!(user.expect_exit(0, "table ls").matches("}.t ").count(), 4);
}

#[test]
fn the_sinks_of_all_tags_of_a_shard_write_the_later_messages_again() {
    let (sandbox, tables) = (Sandbox::new(), ["st.{a}.t", "st.{b}.t"]);
    let pipeline = |(number, table)| {
        format!(
            "pipelines.copy{number} = {{source = {{events = 'people'}}, sink = {{table = '{table}'}}}}\n"
        )
    };
    fs::write(sandbox.path("work.toml"), String::from_iter((0..).zip(tables).map(pipeline)))
        .unwrap();
    let cluster = Cluster::start_with(sandbox, 1, &["--work", "work.toml"]);
    let user = &cluster.sandbox;
    let wait_for = |text| tables.map(|it| user.wait_for_output(&format!("table get {it} 7"), text));
    let append = |name| {
        user.expect_exit(
            0,
            &format!(r#"eventstore append a Named {{"id":7,"name":"{name}"}} --scope people"#),
        );
        wait_for(name);
    };
    user.wait_for_output("shards create st --count 1", "");
    for table in tables {
        user.expect_exit(0, &format!("table create {table} --key id"));
    }
    append("early");
    user.expect_exit(0, "backup file");
    append("later");
    user.expect_exit(0, "restore file --overwrite");
    wait_for("later");
}

#[test]
fn two_scopes_that_have_removed_the_same_first_stream_are_not_confused() {
    let old = Cluster::start(1);
    for line in ["append probe Tried 1", "append cart Added 2"] {
        old.sandbox.wait_for_output(&format!("eventstore {line}"), "");
    }
    old.sandbox.expect_exit(0, "eventstore delete cart");
    let new = with_backup_of(&old, "");
    for line in ["append probe Tried 1", "delete probe", "append cart Added 3"] {
        new.sandbox.wait_for_output(&format!("eventstore {line}"), "");
    }
    assert!(new.sandbox.expect_exit(3, "restore file --overwrite").contains("has other events"));
    assert!(new.sandbox.expect_exit(0, "eventstore export").contains("Added"));
}

#[test]
fn a_job_keeps_waiting_for_a_dependency_that_overwrite_has_refused() {
    let cluster = Cluster::start(1);
    let (user, charge) = (&cluster.sandbox, "jobs enqueue charge --unique ada");
    user.wait_for_output(charge, "");
    for line in [
        "jobs enqueue ship --depends-on 1",
        "backup file",
        "jobs cancel 2",
        "jobs cancel 1",
        "jobs delete 2",
        "jobs delete 1",
        charge,
    ] {
        user.expect_exit(0, line);
    }
    user.expect_exit(3, "restore file --overwrite");
    for line in ["jobs cancel 3", "restore file --overwrite"] {
        user.expect_exit(0, line);
    }
    assert_eq!(user.json("jobs show 2")["job"]["state"], "waiting");
}

/// Starts a node whose pipeline `copy` makes a dead letter of each event without an `id`.
fn with_failing_pipeline() -> Cluster {
    let sandbox = Sandbox::new();
    let work =
        "pipelines.copy = {source = {events = 'default'}, sink = {table = 'users', key = ['id']}}";
    fs::write(sandbox.path("work.toml"), work).unwrap();
    Cluster::start_with(sandbox, 1, &["--work", "work.toml"])
}

#[test]
fn overwrite_replaces_no_dead_letter_of_another_cluster() {
    let (old, new) = (with_failing_pipeline(), with_failing_pipeline());
    for (user, text) in [(&old.sandbox, "saved"), (&new.sandbox, "own")] {
        user.wait_for_output(&format!(r#"eventstore append all Sent {{"letter":"{text}"}}"#), "");
        user.wait_for_output("pipeline dead-letters copy", &format!(r#":"{text}""#));
    }
    old.sandbox.expect_exit(0, &format!("backup {}", new.sandbox.path("file").display()));
    let said = new.sandbox.expect_exit(3, "restore file --only pipelines --overwrite");
    assert!(said.contains("a different dead letter 1"), "{said}");
    let letter = new.sandbox.expect_exit(0, "pipeline dead-letters copy");
    assert!(letter.contains(r#":"own""#), "{letter}");
}

#[test]
fn overwrite_keeps_the_later_dead_letters_of_a_pipeline() {
    let cluster = with_failing_pipeline();
    let user = &cluster.sandbox;
    for (number, then) in [(1, "backup file"), (2, "restore file --overwrite"), (3, "pipeline ls")]
    {
        user.wait_for_output(&format!(r#"eventstore append all Sent {{"letter":{number}}}"#), "");
        user.wait_for_output("pipeline dead-letters copy", &format!(r#""letter":{number}"#));
        user.expect_exit(0, then);
    }
    assert!(user.expect_exit(0, "pipeline audit copy").contains("3 stored"));
    assert!(user.expect_exit(0, "pipeline dead-letters copy").contains(r#""letter":2"#));
}

#[test]
fn a_newer_backup_erases_the_key_of_a_subject_and_brings_its_next_one() {
    let (old, new) = (Cluster::start(1), Cluster::start(1));
    let [monday, tuesday] =
        ["monday", "tuesday"].map(|it| old.sandbox.path(it).display().to_string());
    old.sandbox.wait_for_output("kv ls", "");
    for command in [
        r#"eventstore append a Named "Byron" --subject ada"#,
        "backup monday",
        "eventstore forget ada",
        r#"eventstore append a Named "Lovelace" --subject ada"#,
        "backup tuesday",
    ] {
        old.sandbox.expect_exit(0, command);
    }
    new.sandbox.wait_for_output("kv ls", "");
    new.sandbox.expect_exit(0, &format!("restore {monday}"));
    new.sandbox.expect_exit(0, &format!("restore {tuesday} --only events --overwrite"));
    let events = new.sandbox.expect_exit(0, "eventstore read");
    assert!(events.contains("Lovelace") && !events.contains("Byron"), "{events}");
}

#[test]
fn overwrite_keeps_both_keys_of_a_subject_until_each_is_erased() {
    let (old, new) = (Cluster::start(1), Cluster::start(1));
    let (old, new) = (&old.sandbox, &new.sandbox);
    let file = |name: &str| old.path(name).display().to_string();
    let restore = |name: &str| {
        new.expect_exit(0, &format!("restore {} --only events/default --overwrite", file(name)));
    };
    let readable = || {
        let events = new.expect_exit(0, "eventstore read");
        let all = ["ada", "bob", "cy", "dee"].into_iter();
        Vec::from_iter(all.filter(|it| events.contains(&format!("{it}-data")))).join(" ")
    };
    // A refused append leaves its key.
    let add_keys = |stores: &Sandbox, refuses: &Sandbox, it: &str| {
        stores.expect_exit(0, &format!(r#"eventstore append a Named "{it}-data" --subject {it}"#));
        refuses.expect_exit(1, &format!("eventstore append a Named 1 --subject {it} --expect 99"));
    };
    new.wait_for_output("kv ls", "");
    old.wait_for_output("kv ls", "");
    add_keys(old, new, "ada");
    old.expect_exit(0, "backup monday");
    restore("monday");
    ["bob", "cy", "dee"].into_iter().for_each(|it| add_keys(new, old, it));
    old.expect_exit(0, "backup tuesday");
    new.expect_exit(0, &format!("backup {}", file("before")));
    restore("tuesday");
    assert_eq!(readable(), "ada bob cy dee");
    new.expect_exit(0, &format!("backup {}", file("after")));
    new.expect_exit(0, &format!("restore {} --only events/default --as copy", file("after")));
    assert!(new.expect_exit(0, "eventstore read --scope copy").contains("bob-data"));

    // The old cluster erases only the key that it knows.
    new.expect_exit(0, "eventstore forget bob");
    old.expect_exit(0, "eventstore forget cy");
    old.expect_exit(0, "backup wednesday");
    for name in ["wednesday", "after", "before"] {
        restore(name);
        assert_eq!(readable(), "ada cy dee", "{name}");
    }
}

#[test]
fn an_event_of_an_outbox_is_a_dead_letter_until_its_key_is_restored_or_erased() {
    let (cluster, new) = (Cluster::start(1), Cluster::start(1));
    let (old, new) = (&cluster.sandbox, &new.sandbox);
    let file = old.path("waiting").display().to_string();
    old.wait_for_output("eventstore append a Opened 1", "");
    // The outbox waits during the pause.
    for command in ["table create t --key id", "backup first", "restore first --overwrite --paused"]
    {
        old.expect_exit(0, command);
    }
    let event =
        |it| serde_json::json!({ "type": "Named", "subject": it, "data": format!("{it}-data") });
    let transaction = serde_json::json!({
        "operations": [{ "table": "t", "put": { "id": 1 } }],
        "append": [{ "scope": "default", "events": [event("ada"), event("bob")] }],
    });
    let headers = "content-type: application/json\r\n";
    request_with_body(
        cluster.http_port,
        "POST",
        "/v1/tables-txn",
        headers,
        &transaction.to_string(),
    )
    .unwrap();
    old.expect_exit(0, "eventstore forget bob");
    old.expect_exit(0, &format!("backup {file}"));

    new.wait_for_output("kv ls", "");
    new.expect_exit(0, &format!("restore {file} --only tables"));
    new.wait_for_output("table query _outbox_dead --output json", "has lost the key");
    new.expect_exit(0, &format!("restore {file} --only events"));
    new.expect_exit(0, "table export _outbox_dead dead.jsonl");
    new.expect_exit(0, "table import _outbox dead.jsonl");
    new.wait_for_output("eventstore read", "ada-data");
    assert!(new.expect_exit(0, "eventstore read").contains("(forgotten)"));
}
