//! Tests `purlin settings` and SIGHUP against running nodes.

use std::fs;

use nix::sys::signal::Signal;

use crate::support::{Cluster, TIMEOUT, get_json, has_exited, wait_until, wait_until_or};

/// Runs `purlin settings LINE` at `node` with the token. Returns the exit code and all output.
fn settings(cluster: &Cluster, node: u16, line: &str) -> (Option<i32>, String) {
    let token = cluster.dir().join("admin.token");
    let words = ["--token-file", token.to_str().unwrap(), "settings"];
    let (code, out, err) =
        cluster.run_on(node, &words.into_iter().chain(line.split(' ')).collect::<Vec<_>>());
    (code, out + &err)
}

#[track_caller]
fn expect(cluster: &Cluster, node: u16, line: &str, code: i32, text: &str) {
    let (ended, printed) = settings(cluster, node, line);
    assert!(ended == Some(code) && printed.contains(text), "{line}: {ended:?} {printed}");
}

fn value(cluster: &Cluster, node: u16, key: &str) -> Option<String> {
    let report = get_json(cluster.http_port + node - 1, "/v1/settings")?;
    let setting = report["settings"].as_array()?.iter().find(|it| it["key"] == key)?;
    setting["value"].as_str().map(str::to_owned)
}

fn wait_for_log(cluster: &Cluster, text: &str, mut cause: impl FnMut()) {
    let poll = || {
        cause();
        fs::read_to_string(cluster.dir().join("n1/log")).ok().filter(|log| log.contains(text))
    };
    wait_until_or(text, TIMEOUT, poll, || cluster.logs());
}

#[test]
fn the_binary_follows_every_live_key() {
    let cluster = Cluster::start(1);
    for key in purlin::config::Key::all().iter().filter(|key| key.is_live()) {
        assert!(value(&cluster, 1, &key.path()).is_some(), "{}", key.path());
    }
}

#[test]
fn a_changed_log_level_takes_effect_and_survives_a_restart() {
    let mut cluster = Cluster::start(2);
    expect(&cluster, 1, "set log.level a[{b=c}]=x=info", 1, "log.level");
    let level = "info,purlin_server=debug";
    expect(&cluster, 1, &format!("set log.level {level} --why slow"), 0, "changes only n1");
    let port = cluster.http_port;
    wait_for_log(&cluster, "an HTTP client was rejected", || drop(get_json(port, "/a b")));
    assert_eq!(value(&cluster, 2, "log.level").unwrap(), "info");

    let pid = cluster.pid(1);
    cluster.signal(1, Signal::SIGKILL);
    wait_until("n1 exits", TIMEOUT, || has_exited(pid).then_some(()));
    cluster.start_node(1);
    assert_eq!(wait_until("n1 starts", TIMEOUT, || value(&cluster, 1, "log.level")), level);
    expect(&cluster, 1, "history", 0, "slow");
}

#[test]
fn a_change_for_all_members_reaches_all_or_none() {
    let cluster = Cluster::start(2);
    let values = || [1, 2].map(|node| value(&cluster, node, "http.streams_max").unwrap());
    expect(
        &cluster,
        1,
        "set http.streams_max=9 --all --preview",
        0,
        "n2: http.streams_max 256 -> 9",
    );
    expect(&cluster, 1, "set http.streams_max=9 node.zone=a --all", 1, "no member was changed");
    assert_eq!(values(), ["256", "256"]);
    expect(&cluster, 1, "set http.streams_max=9 --all", 0, "revision 1");
    assert_eq!(values(), ["9", "9"]);
    expect(&cluster, 2, "rollback --all", 0, "revision 2");
    assert_eq!(values(), ["256", "256"]);
    expect(&cluster, 2, "set log.level=warn", 0, "revision 3");
    expect(&cluster, 1, "rollback --all", 1, "latest changes of n1 and n2 differ");
}

#[test]
fn sighup_applies_a_valid_file_only() {
    let cluster = Cluster::start(1);
    let path = cluster.dir().join("n1/purlin.toml");
    let original = fs::read_to_string(&path).unwrap();
    let reload = |more: &str| {
        fs::write(&path, format!("{original}\n[limits]\nprocesses_max = 5000\n{more}\n")).unwrap();
        cluster.signal(1, Signal::SIGHUP);
    };
    reload("peers_max = 0");
    wait_for_log(&cluster, "the configuration was not reloaded", || {});
    assert_eq!(value(&cluster, 1, "limits.processes_max").unwrap(), "1000000");
    reload("peers_max = 9");
    wait_for_log(&cluster, "the configuration was reloaded", || {});
    assert_eq!(value(&cluster, 1, "limits.processes_max").unwrap(), "5000");
    expect(&cluster, 1, "ls", 0, "limits.peers_max 4096 -> 9 needs a restart");
}

#[test]
fn changes_and_reloads_are_in_the_audit_log() {
    let cluster = Cluster::start(1);
    expect(&cluster, 1, "set http.streams_max=9", 0, "revision 1");
    cluster.signal(1, Signal::SIGHUP);
    let token = cluster.dir().join("admin.token");
    let list = || cluster.run_ok(1, &["audit", "ls", "--token-file", token.to_str().unwrap()]);
    let poll = || Some(list()).filter(|log| log.contains("reload the configuration"));
    let log = wait_until_or("the reload is recorded", TIMEOUT, poll, list);
    assert!(log.contains("revision 1: http.streams_max 256 -> 9"), "{log}");
}
