//! Tests of `purlin join` against a manually configured node.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    net::TcpListener,
    thread,
};

use crate::{
    node::prepare_node,
    support::{Background, Sandbox, bind_options},
};

const TOKEN: &str = "test-token-0123456789-abcdef";

/// Starts n1 with one extra `setting`. Returns its process and URL.
fn start_member(user: &Sandbox, setting: &str) -> (Background, String) {
    let url = format!("http://127.0.0.1:{}", prepare_node(user, "").0);
    fs::write(user.path("token"), TOKEN).unwrap();
    let node = user.spawn(&format!("node --data n1 --set http.token_file=token --set {setting}"));
    user.wait_for_output(&format!("--node {url} members"), "1 alive");
    (node, url)
}

#[test]
fn a_repeated_join_starts_the_node_that_the_first_prepared() {
    let user = Sandbox::new();
    let (_member, url) = start_member(&user, "tls.ca_dir=ca");
    let join = format!("join {url} --token {TOKEN} --data new {}", bind_options().0);
    assert_eq!(user.json(&format!("{join} --set node.zone=west --no-start"))["node"], "n2");
    let _node = user.spawn(&join);
    user.wait_for_output(&format!("--node {url} members"), "west");
}

#[test]
fn a_refused_join_writes_nothing() {
    let user = Sandbox::new();
    let (_member, url) = start_member(&user, "tls.ca_dir=ca");
    let key = fs::read(user.path("n1/node.key")).unwrap();
    for (options, error) in [
        ("--data new --token another-token-0123456789", "token_wrong"),
        ("--data new --token-file token --name n1", "name_taken"),
        ("--data new --token-file token --name N1", "name_taken"),
        ("--data new --token-file token --set node.zoen=a", "did you mean"),
        ("--data n1 --token-file token", "choose an empty directory"),
    ] {
        let line = format!("join {url} --no-start {options} {}", bind_options().0);
        assert!(user.expect_exit(1, &line).contains(error), "{error}");
    }
    assert!(!user.path("new").exists());
    assert_eq!(fs::read(user.path("n1/node.key")).unwrap(), key);
}

#[test]
fn a_member_without_the_ca_key_names_the_missing_setting() {
    let user = Sandbox::new();
    let (_member, url) = start_member(&user, "node.zone=east");
    assert!(user.expect_exit(1, &format!("join {url} --token {TOKEN}")).contains("tls.ca_dir"));
}

#[test]
fn the_token_is_not_sent() {
    let (user, mock) = (Sandbox::new(), TcpListener::bind("127.0.0.1:0").unwrap());
    fs::write(user.path("token"), TOKEN).unwrap();
    let line = format!("join {} --token-file token", mock.local_addr().unwrap());
    let received = thread::spawn(move || {
        let mut request = Vec::new();
        BufReader::new(mock.accept().unwrap().0).read_until(b'}', &mut request).unwrap();
        String::from_utf8(request).unwrap()
    });
    user.expect_exit(1, &line);
    let request = received.join().unwrap();
    assert!(request.contains("proof") && !request.contains(TOKEN), "{request}");
}
