//! `purlin advise` in a pseudo-terminal, and against a running cluster.

use std::{
    fs::File,
    io::{BufRead as _, BufReader, Write as _},
    process::Stdio,
    sync::mpsc,
    thread,
};

use crate::support::{Cluster, Sandbox, TIMEOUT, code_and_output};

#[test]
fn an_interview_in_a_terminal_gives_the_same_advice_as_its_saved_answers() {
    let sandbox = Sandbox::new();
    assert!(sandbox.expect_exit(2, "advise").contains("there is no terminal"));

    let pty = nix::pty::openpty(None, None).unwrap();
    // Unlike the originals, the copies are closed in the processes that other tests start.
    let [mut terminal, device] =
        [pty.master, pty.slave].map(|it| File::from(it.try_clone().unwrap()));
    let child = (sandbox.purlin(&["advise", "--save", "saved.toml"]))
        .stdin(device.try_clone().unwrap())
        .stderr(device)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let (sender, screens) = mpsc::channel();
    // Each prompt ends with its default in brackets.
    let reader = BufReader::new(terminal.try_clone().unwrap()).split(b']');
    thread::spawn(move || reader.map_while(Result::ok).try_for_each(|it| sender.send(it)));

    for (expected, typed) in [
        ("Enter assumes the [default", ""),
        ("load [1,000/s", "lots\n"),
        ("load must be a rate", "?\n"),
        ("Count the whole service", "25k\n"),
        ("capacity [10,000/s", "\n"),
        ("nodes [auto", "\n"),
        ("regions [1", "\n"),
        ("survive [node", "Zone\n"),
        ("zones [3", "\n"),
        ("voters [auto", "\n"),
        ("memory [2 GiB", "\n"),
        ("infrastructure [none", "\n"),
        ("leader [none", "\n"),
        ("transactions [none", "\n"),
        ("routing [none", "\n"),
        ("data [done", "online\n"),
        ("online.kind [records", "presence\n"),
        ("online.consistency [eventual", "\x04"),
    ] {
        let screen = String::from_utf8(screens.recv_timeout(TIMEOUT).expect(expected)).unwrap();
        assert!(screen.contains(expected), "{expected:?} is not in {screen:?}");
        terminal.write_all(typed.as_bytes()).unwrap();
    }
    let (sender, exit) = mpsc::channel();
    thread::spawn(move || sender.send(child.wait_with_output().unwrap()));
    let (code, advice, _) = code_and_output(&exit.recv_timeout(TIMEOUT).expect("Ctrl-D ends it"));
    assert_eq!(code, Some(0));
    assert!(advice.starts_with("Level 2: 5 nodes"), "{advice}");
    assert_eq!(sandbox.expect_exit(0, "advise saved.toml"), advice.trim_end());
}

#[test]
fn live_advice_follows_what_the_cluster_uses() {
    let cluster = Cluster::start(1);
    let wait_for = |line: &str, expected| {
        cluster.sandbox.wait_for_output(&format!("{line} --node {}", cluster.url(1)), expected);
    };
    wait_for("advise --live", "runs Raft (level 3), but level 0 is enough");
    wait_for("kv put greeting hello", "");
    wait_for("advise --live", "The cluster uses level 3.");
}
