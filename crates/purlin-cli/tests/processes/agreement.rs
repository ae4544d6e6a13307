//! Tests of `purlin kv`, `lock` and `elect`: consistency, and the guarantees for a command that
//! runs under a lease.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::{Child, Stdio},
};

use crate::support::{
    Cluster, TIMEOUT, binary, code_and_output, get_json, has_exited, request_json, wait_until,
    wait_until_or,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

/// Waits until a leader is elected and every node accepts writes.
fn wait_for_leader(cluster: &Cluster) {
    for node in 1..=cluster.nodes {
        wait_until("there is a leader", TIMEOUT, || {
            (cluster.run_on(node, &["kv", "put", "led", "yes"]).0 == Some(0)).then_some(())
        });
    }
}

/// Starts the binary in the background.
fn begin(cluster: &Cluster, node: u16, args: &[&str]) -> Child {
    let mut command = cluster.at(node, args);
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Returns the number of clients waiting for the lock `name`.
fn waiting(cluster: &Cluster, name: &str) -> u64 {
    let report = get_json(cluster.http_port, &format!("/v1/locks/{name}"));
    report.and_then(|report| report["waiting"].as_u64()).unwrap_or_default()
}

/// Runs `purlin kv`. Returns `None` if the group did not decide the request in time, which happens
/// during an election or a slow flush.
fn decided_kv(
    cluster: &Cluster,
    node: u16,
    args: &[&str],
) -> Option<(Option<i32>, String, String)> {
    let (code, out, err) = cluster.run_on(node, &[&["kv"], args].concat());
    let is_undecided = match code {
        Some(1) => err.contains("no_leader") || err.contains("no_quorum"),
        // The outcome is unknown, or the node did not respond.
        Some(3 | 4) => true,
        _ => false,
    };
    (!is_undecided).then_some((code, out, err))
}

#[test]
fn a_failed_kv_condition_exits_with_code_1() {
    let cluster = Cluster::start(3);
    // A conditional write with an unknown outcome cannot be repeated, so each attempt has new keys.
    let mut prefixes = (1..).map(|attempt| format!("a{attempt}/"));
    wait_until_or(
        "the group decides every request of one attempt",
        2 * TIMEOUT,
        || check_kv_conditions(&cluster, &prefixes.next()?),
        || cluster.logs(),
    );
}

/// Panics at a wrong result. Returns `None` at the first request that has no result.
fn check_kv_conditions(cluster: &Cluster, prefix: &str) -> Option<()> {
    let run = |node: u16, args: &[&str]| decided_kv(cluster, node, args);
    let run_ok = |node: u16, args: &[&str]| {
        let (code, out, err) = run(node, args)?;
        assert_eq!(code, Some(0), "{args:?}: {err}");
        Some(out.trim_end().to_owned())
    };
    let keys = ["b", "c", "short"].map(|name| format!("{prefix}{name}"));
    let [old, new, short] = keys.each_ref().map(String::as_str);
    assert_eq!(run_ok(1, &["put", old, "one", "--if-absent"])?, "1");
    for node in 1..=3 {
        assert_eq!(run_ok(node, &["get", old])?, "one");
    }
    let (code, _, err) = run(2, &["put", old, "two", "--if-absent"])?;
    assert!(code == Some(1) && err.contains("version_mismatch"), "{err}");
    assert_eq!(run_ok(2, &["cas", old, "one", "two"])?, "2");
    let (code, _, err) = run(3, &["cas", old, "one", "three"])?;
    assert!(code == Some(1) && err.contains("\"two\""), "{err}");
    let txn = serde_json::json!({
        "if": [{"key": old, "version": 2}],
        "then": [{"put": {"key": new, "value": "x"}}, {"delete": old}],
        "else": [{"get": old}],
    });
    let txn = txn.to_string();
    assert_eq!(run_ok(3, &["txn", &txn])?, "written, version 1\nremoved");
    let (code, out, _) = run(1, &["txn", &txn])?;
    assert_eq!((code, out.as_str()), (Some(1), "absent\n"));
    let (code, _, err) = run(1, &["txn", r#"{"then": [{"put": {}}]}"#])?;
    assert!(code == Some(1) && err.contains("bad_input"), "{err}");
    assert!(run_ok(2, &["ls", prefix])?.contains(new));
    // Any node can replay all changes from revision 0.
    let watched = run_ok(2, &["watch", prefix, "--from", "0", "--count", "4"])?;
    let changed: Vec<&str> = watched.lines().filter_map(|line| line.split(' ').nth(2)).collect();
    assert_eq!(changed, [old, old, new, old]);
    run_ok(1, &["put", short, "v", "--ttl", "200ms"])?;
    wait_until("the key expires", TIMEOUT, || {
        (run(3, &["get", short])?.0 == Some(1)).then_some(())
    });
    run_ok(3, &["delete", new])?;
    assert_eq!(run(1, &["get", new])?.0, Some(1));
    Some(())
}

#[test]
fn a_command_runs_while_its_lock_is_held() {
    let cluster = Cluster::start(3);
    wait_for_leader(&cluster);
    let (code, out, err) = cluster.run_on(
        1,
        &["lock", "job", "--ttl", "60s", "--", "sh", "-c", "echo $PURLIN_FENCE; exit 7"],
    );
    assert_eq!(code, Some(7), "{err}");
    let first: u64 = out.trim().parse().unwrap();
    // The first client holds the lock until the flag file exists. The second waits, and the third
    // fails without waiting.
    let flag = cluster.sandbox.path("go-on");
    let wait = format!("echo has it; while [ ! -e {} ]; do sleep 0.05; done", flag.display());
    let mut holder = begin(&cluster, 1, &["lock", "job", "--ttl", "60s", "--", "sh", "-c", &wait]);
    let mut lines = BufReader::new(holder.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "has it");
    let next = begin(
        &cluster,
        2,
        &["lock", "job", "--ttl", "60s", "--", "sh", "-c", "echo $PURLIN_FENCE"],
    );
    wait_until("the second command is queued", TIMEOUT, || {
        (waiting(&cluster, "job") == 1).then_some(())
    });
    let (code, _, err) = cluster.run_on(3, &["lock", "job", "--wait", "0s", "--", "true"]);
    assert!(code == Some(1) && err.contains("held"), "{err}");
    fs::write(&flag, "").unwrap();
    assert!(holder.wait().unwrap().success());
    let (code, out, err) = code_and_output(&next.wait_with_output().unwrap());
    assert_eq!(code, Some(0), "{err}");
    let second: u64 = out.trim().parse().unwrap();
    assert!(second > first, "{second} after {first}");
    let (code, _, err) = cluster.run_on(1, &["lock", "job", "--", "/no/such/program"]);
    assert!(code == Some(1) && err.contains("/no/such/program"), "{err}");
    wait_until("the lock is free", TIMEOUT, || {
        let locks = get_json(cluster.http_port, "/v1/locks")?;
        locks["locks"].as_array().is_some_and(Vec::is_empty).then_some(())
    });
}

#[test]
fn a_key_ends_with_the_lease_it_was_written_with() {
    let cluster = Cluster::start(3);
    wait_for_leader(&cluster);
    let port = cluster.http_port;
    // Renewing and releasing a lease are idempotent, so they can be retried.
    let again = |method: &str, path: &str| {
        wait_until("the node responds", TIMEOUT, || request_json(method, port, path))
    };
    let granted = again("POST", "/v1/kv-leases?ttl_ms=600000&owner=me");
    let lease = granted["lease"].as_str().unwrap();
    cluster.run_ok(2, &["kv", "put", "with-lease", "v", "--lease", lease]);
    let renewed = again("POST", &format!("/v1/kv-leases/{lease}/renew"));
    assert_eq!(renewed["lease"], granted["lease"]);
    assert_eq!(cluster.run_ok(3, &["kv", "get", "with-lease"]), "v");
    again("DELETE", &format!("/v1/kv-leases/{lease}"));
    assert_eq!(cluster.run_on(1, &["kv", "get", "with-lease"]).0, Some(1));
    let (code, _, err) = cluster.run_on(2, &["kv", "put", "with-lease", "v", "--lease", lease]);
    assert!(code == Some(1) && err.contains("has ended or never existed"), "{err}");
    // A key can also use a lock's lease, and is deleted when the lock is released.
    let purlin = format!("{} --node {} kv", binary(), cluster.url(2));
    let script = format!("{purlin} put of-lock v --lease $PURLIN_LEASE && {purlin} get of-lock");
    let held = ["lock", "job", "--ttl", "60s", "--", "sh", "-c", &script];
    assert_eq!(cluster.run_ok(1, &held), "1\nv");
    wait_until("the key is removed", TIMEOUT, || {
        (cluster.run_on(3, &["kv", "get", "of-lock"]).0 == Some(1)).then_some(())
    });
}

/// Runs a command that ignores SIGTERM under a lock. Returns the holder and the command's pid.
fn hold_ignoring_sigterm(cluster: &Cluster, name: &str, ttl: &str) -> (Child, i32) {
    let script = "trap '' TERM; echo $$; while true; do sleep 0.05; done";
    let mut holder = begin(cluster, 1, &["lock", name, "--ttl", ttl, "--", "sh", "-c", script]);
    let mut lines = BufReader::new(holder.stdout.take().unwrap()).lines();
    let pid = lines.next().unwrap().unwrap().parse().unwrap();
    (holder, pid)
}

#[test]
fn a_command_is_stopped_when_its_lock_can_no_longer_be_renewed() {
    let cluster = Cluster::start(3);
    wait_for_leader(&cluster);
    let (mut holder, pid) = hold_ignoring_sigterm(&cluster, "job", "15s");
    // Without a majority the lease cannot be renewed.
    cluster.signal(2, Signal::SIGKILL);
    cluster.signal(3, Signal::SIGKILL);
    // The command ignores SIGTERM, so it is killed.
    assert_eq!(holder.wait().unwrap().code(), Some(137));
    wait_until("the command has exited", TIMEOUT, || has_exited(pid).then_some(()));
}

#[test]
fn a_command_does_not_outlive_its_lock_process() {
    let cluster = Cluster::start(3);
    wait_for_leader(&cluster);
    // If the holder is killed, the command is killed at once, long before the lease expires.
    let (mut killed, pid) = hold_ignoring_sigterm(&cluster, "killed", "3600s");
    killed.kill().unwrap();
    killed.wait().unwrap();
    wait_until("the command has exited", TIMEOUT, || has_exited(pid).then_some(()));
    // If the holder is stopped, renewals stop and the command is killed by the time the lease
    // expires.
    let (mut stopped, pid) = hold_ignoring_sigterm(&cluster, "stopped", "5s");
    let number = Pid::from_raw(i32::try_from(stopped.id()).unwrap());
    kill(number, Signal::SIGSTOP).unwrap();
    wait_until("the command has exited", TIMEOUT, || has_exited(pid).then_some(()));
    cluster.run_ok(2, &["lock", "stopped", "--ttl", "60s", "--", "true"]);
    stopped.kill().unwrap();
    stopped.wait().unwrap();
}

#[test]
fn observers_see_each_leader_of_an_election() {
    let cluster = Cluster::start(3);
    wait_for_leader(&cluster);
    let flag = cluster.sandbox.path("resign");
    let lead = format!("while [ ! -e {} ]; do sleep 0.05; done", flag.display());
    let elect = |node: u16, owner: &str, lead: &str| {
        let holding = ["--owner", owner, "--value", "at home", "--ttl", "60s"];
        let script = format!(": > {}; {lead}", cluster.sandbox.path(owner).display());
        let command = ["--", "sh", "-c", &script];
        begin(&cluster, node, &[&["elect", "chief"][..], &holding, &command].concat())
    };
    // An observer can see a leader whose command has not started. If the reply to a campaign is lost,
    // the candidate even queues behind its own lease, and a second candidate could overtake it.
    let wait_for_command = |owner: &str| {
        let has_started = || cluster.sandbox.path(owner).exists().then_some(());
        let what = format!("the command of {owner} has started");
        wait_until_or(&what, 2 * TIMEOUT, has_started, || cluster.logs());
    };
    let first = elect(1, "ada", &lead);
    wait_for_command("ada");
    let seen = |node: u16, what: &str| {
        wait_until(what, TIMEOUT, || {
            let leader = cluster.run_on(node, &["elect", "chief", "--count", "1"]).1;
            leader.contains(what).then_some(leader)
        })
    };
    assert!(seen(3, "ada leads with token").contains("at home"));
    // Without `exec`, the shell blocks signals while it forks, and SIGTERM would not end it at once.
    let second = elect(2, "bob", "exec sleep 600");
    fs::write(&flag, "").unwrap();
    let (code, _, err) = code_and_output(&first.wait_with_output().unwrap());
    assert_eq!(code, Some(0), "{err}");
    wait_for_command("bob");
    seen(1, "bob leads with token");
    // On SIGTERM, `elect` stops its command, resigns and returns the command's exit code.
    let pid = i32::try_from(second.id()).unwrap();
    kill(Pid::from_raw(pid), Signal::SIGTERM).unwrap();
    let (code, _, err) = code_and_output(&second.wait_with_output().unwrap());
    assert_eq!(code, Some(143), "{err}");
    seen(1, "no leader");
}

/// Kills two of three nodes and recovers the group on the survivor. The two must not form a
/// majority when they restart.
#[test]
fn a_recovered_survivor_replaces_the_lost_majority() {
    let mut cluster = Cluster::start(3);
    wait_for_leader(&cluster);
    cluster.run_ok(2, &["kv", "put", "kept", "yes"]);
    let recover = |cluster: &Cluster, node: u16, more: &[&str]| {
        cluster.run_on(node, &[&["raft", "recover", "main"][..], more].concat())
    };
    let (code, _, err) = recover(&cluster, 1, &["--yes-lose"]);
    assert!(code == Some(1) && err.contains("nothing is lost"), "{err}");
    // Ensure that n1 has the write: entries stored only on the other nodes would be lost.
    assert_eq!(cluster.run_ok(1, &["kv", "get", "kept"]), "yes");
    for node in [2, 3] {
        cluster.signal(node, Signal::SIGKILL);
    }
    let dry = wait_until("the majority is seen to be lost", TIMEOUT, || {
        let (code, out, err) = recover(&cluster, 1, &[]);
        assert_eq!(code, Some(1), "{out}");
        err.contains("--yes-lose").then_some(out)
    });
    assert!(
        dry.contains("n1 becomes the only member") && dry.contains("only n2, n3 may have them"),
        "{dry}"
    );
    assert_ne!(cluster.run_on(1, &["kv", "put", "after", "no"]).0, Some(0));
    let (code, out, err) = recover(&cluster, 1, &["--yes-lose"]);
    assert_eq!(code, Some(0), "{out}{err}");
    assert_eq!(cluster.run_ok(1, &["kv", "get", "kept"]), "yes");
    cluster.run_ok(1, &["kv", "put", "after", "yes"]);
    // Both nodes restart with their data. They would be a majority of the old membership.
    for node in [2, 3] {
        cluster.start_node(node);
    }
    for node in [2, 3] {
        wait_until("the former member detects the recovery", TIMEOUT, || {
            let report = get_json(cluster.http_port + node - 1, "/v1/raft/groups")?;
            let why = report["groups"][0]["stopped_reason"].as_str()?.to_owned();
            why.contains("purlin raft recover").then_some(())
        });
        let (code, out, err) = recover(&cluster, node, &["--yes-lose"]);
        assert!(code == Some(0) && out.contains("recovered elsewhere"), "{out}{err}");
    }
    wait_until("they are members again", TIMEOUT, || {
        let members = ["raft", "members", "main", "--voters", "n1,n2,n3"];
        (cluster.run_on(1, &members).0 == Some(0)).then_some(())
    });
    for node in [2, 3] {
        assert_eq!(cluster.run_ok(node, &["kv", "get", "after"]), "yes");
    }
}
