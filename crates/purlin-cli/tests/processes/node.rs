//! Tests of `purlin node` and related commands: bad input yields one clear message and an exit
//! code.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::TcpListener,
    thread,
};

use nix::sys::signal::Signal;

use crate::support::{Cluster, Sandbox, TIMEOUT, code_and_output, wait_until};

/// Creates a node's authority, certificate, gossip key and configuration. Returns its HTTP and
/// cluster ports.
pub(crate) fn prepare_node(sandbox: &Sandbox, more: &str) -> (u16, u16) {
    for args in [
        &["cert", "new-ca", "--out", "ca"][..],
        &["cert", "issue", "n1", "--ca", "ca", "--out", "n1"],
        &["cert", "gossip-key", "--out", "gossip.key"],
    ] {
        let (code, out, err) = code_and_output(&sandbox.run(args));
        assert_eq!(code, Some(0), "{args:?}: {out}{err}");
    }
    let (http, peers) = crate::support::free_ports(1);
    let config = format!(
        "[node]\nname = \"n1\"\n[cluster]\nbind = \"127.0.0.1:{peers}\"\n[http]\nbind = \"127.0.0.1:{http}\"\n\
         [tls]\nca = \"../ca/ca.pem\"\ncert = \"node.pem\"\nkey = \"node.key\"\n[gossip]\nkey_file = \"../gossip.key\"\n{more}"
    );
    fs::write(sandbox.path("n1/purlin.toml"), config).unwrap();
    (http, peers)
}

fn refusal(sandbox: &Sandbox, args: &[&str]) -> String {
    let (code, out, err) = code_and_output(&sandbox.run(args));
    assert_eq!(code, Some(1), "{out}{err}");
    assert_eq!(out, "");
    err
}

#[test]
fn an_unknown_config_key_is_reported_with_its_nearest_match() {
    let sandbox = Sandbox::new();
    prepare_node(&sandbox, "[limits]\nmesage_bytes_max = 5\n");
    let err = refusal(&sandbox, &["node", "--data", "n1"]);
    assert!(err.contains("purlin.toml:14: limits.mesage_bytes_max is unknown; did you mean limits.message_bytes_max?"), "{err}");
    assert_eq!(err.lines().count(), 1, "{err}");
    let err = refusal(&sandbox, &["config", "check", "--data", "n1"]);
    assert!(err.contains("did you mean limits.message_bytes_max?"), "{err}");
}

#[test]
fn an_unwritable_data_dir_is_one_sentence() {
    let sandbox = Sandbox::new();
    prepare_node(&sandbox, "");
    // Block the path with a file, because permissions would not stop root.
    fs::write(sandbox.path("n1/data"), "").unwrap();
    let err = refusal(&sandbox, &["node", "--data", "n1"]);
    assert!(err.contains("data dir") && err.contains("is not usable: cannot create"), "{err}");
    assert_eq!(err.lines().filter(|line| line.starts_with("purlin:")).count(), 1, "{err}");
}

#[test]
fn a_taken_port_names_the_setting() {
    let sandbox = Sandbox::new();
    let (http, peers) = prepare_node(&sandbox, "");
    let holder = TcpListener::bind(("127.0.0.1", http)).unwrap();
    let err = refusal(&sandbox, &["node", "--data", "n1"]);
    assert!(err.contains("http.bind") && err.contains(&http.to_string()), "{err}");
    drop(holder);
    let _holder = TcpListener::bind(("127.0.0.1", peers)).unwrap();
    let err = refusal(&sandbox, &["node", "--data", "n1"]);
    assert!(err.contains("cluster.bind") && err.contains(&peers.to_string()), "{err}");
}

#[test]
fn a_certificate_of_another_node_is_refused_by_name() {
    let sandbox = Sandbox::new();
    prepare_node(&sandbox, "");
    let err = refusal(&sandbox, &["node", "--data", "n1", "--name", "n9"]);
    assert!(err.contains("n9") && err.contains("certificate"), "{err}");
}

#[test]
fn sighup_reloads_the_certificate_without_a_restart() {
    let cluster = Cluster::start(1);
    let (dir, before) = (cluster.dir(), (cluster.pid(1), cluster.latest(1, "n1").unwrap()));
    let path = |name: &str| dir.join(name).to_str().unwrap().to_owned();
    let renewed =
        cluster.sandbox.run(&["cert", "renew", "n1", "--ca", &path("ca"), "--out", &path("n1")]);
    assert_eq!(renewed.status.code(), Some(0), "{:?}", code_and_output(&renewed));
    cluster.signal(1, Signal::SIGHUP);
    wait_until("the node logs the reload", TIMEOUT, || {
        let log = cluster.logs();
        (log.contains("SIGHUP: reading") && log.contains("authorities reloaded")).then_some(())
    });
    assert_eq!((cluster.pid(1), cluster.latest(1, "n1").unwrap()), before);
}

#[test]
fn missing_certificates_say_how_to_make_them() {
    let sandbox = Sandbox::new();
    let err = refusal(&sandbox, &["node", "--name", "n1", "--data", "n1"]);
    assert!(err.contains("tls.ca is not set") && err.contains("purlin cert new-ca"), "{err}");
}

#[test]
fn every_kind_of_setting_can_come_from_flag_or_variable() {
    let sandbox = Sandbox::new();
    prepare_node(&sandbox, "");
    let output = sandbox
        .purlin(&["config", "show", "--data", "n1", "--zone", "z1", "--set", "log.level=debug"])
        .env("PURLIN_NODE__REGION", "r1")
        .output()
        .unwrap();
    let (code, out, err) = code_and_output(&output);
    assert_eq!((code, err.as_str()), (Some(0), ""));
    for line in [
        "zone = \"z1\"",
        "region = \"r1\"",
        "level = \"debug\"",
        "# PURLIN_NODE__REGION",
        "# --zone",
    ] {
        assert!(out.contains(line), "{line} is not in:\n{out}");
    }
    // The output of `config show` is a valid configuration file.
    fs::write(sandbox.path("shown.toml"), &out).unwrap();
    let (code, out, err) =
        code_and_output(&sandbox.run(&["config", "check", "--config", "shown.toml"]));
    assert_eq!(code, Some(0), "{out}{err}");
}

#[test]
fn an_unknown_variable_is_refused() {
    let sandbox = Sandbox::new();
    prepare_node(&sandbox, "");
    let output = sandbox
        .purlin(&["config", "check", "--data", "n1"])
        .env("PURLIN_CLUSTER__SEED", "x:1")
        .output()
        .unwrap();
    let (code, _, err) = code_and_output(&output);
    assert_eq!(code, Some(1));
    assert!(
        err.contains("PURLIN_CLUSTER__SEED") && err.contains("did you mean cluster.seeds?"),
        "{err}"
    );
}

#[test]
fn cert_show_describes_a_certificate() {
    let sandbox = Sandbox::new();
    prepare_node(&sandbox, "");
    let (code, out, _) = code_and_output(&sandbox.run(&["cert", "show", "n1/node.pem"]));
    assert_eq!(code, Some(0));
    assert!(out.contains("names    n1") && out.contains("valid"), "{out}");
    assert!(refusal(&sandbox, &["cert", "show", "gossip.key"]).contains("gossip.key"));
}

#[test]
fn an_authority_is_never_replaced() {
    let sandbox = Sandbox::new();
    prepare_node(&sandbox, "");
    assert!(
        refusal(&sandbox, &["cert", "new-ca", "--out", "ca"]).contains("has an authority already")
    );
}

#[test]
fn an_unreachable_node_is_exit_code_4() {
    let sandbox = Sandbox::new();
    let (http, _) = crate::support::free_ports(1);
    let url = format!("http://127.0.0.1:{http}");
    for args in [
        &["status"][..],
        &["members"],
        &["ping", "n1"],
        &["pub", "t", "x"],
        &["sub", "t"],
        &["events"],
        &["drain", "n1"],
    ] {
        let (code, _, err) =
            code_and_output(&sandbox.purlin(args).args(["--node", &url]).output().unwrap());
        assert_eq!(code, Some(4), "{args:?}: {err}");
        assert!(err.contains(&url), "{args:?}: {err}");
    }
}

#[test]
fn a_wrong_command_line_is_exit_code_2() {
    let sandbox = Sandbox::new();
    for args in [
        &["nonsense"][..],
        &["up", "--nodes", "0"],
        &["up", "--http-port", "7400"],
        &["status", "--node", "ftp://127.0.0.1:1"],
        &["status", "--node", "no-such-node"],
        &["drain"],
        &["completions", "tcsh"],
    ] {
        let (code, _, err) = code_and_output(&sandbox.run(args));
        assert_eq!(code, Some(2), "{args:?}: {err}");
    }
}

#[test]
fn a_lost_response_is_exit_code_3() {
    let sandbox = Sandbox::new();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    // The mock reads the request and closes the connection, so the outcome is unknown.
    let server = thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut request = [0; 4096];
        stream.read(&mut request).unwrap()
    });
    let (code, _, err) = code_and_output(&sandbox.run(&["pub", "t", "x", "--node", &url]));
    assert_eq!(code, Some(3), "{err}");
    assert!(err.contains("may or may not"), "{err}");
    assert!(server.join().unwrap() > 0);
}

#[test]
fn the_outcome_in_a_problem_document_sets_the_exit_code() {
    for (outcome, wanted) in [("not_done", 1), ("unknown", 3)] {
        let sandbox = Sandbox::new();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server = thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = [0; 4096];
            let _ = stream.read(&mut request).unwrap();
            let body = format!(
                "{{\"title\":\"t\",\"detail\":\"the reason\",\"code\":\"why\",\"outcome\":\"{outcome}\"}}"
            );
            write!(
                stream,
                "HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/problem+json\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            )
            .unwrap();
        });
        let (code, _, err) = code_and_output(&sandbox.run(&["pub", "t", "x", "--node", &url]));
        assert_eq!(code, Some(wanted), "{err}");
        assert!(err.contains("the reason (why)"), "{err}");
        server.join().unwrap();
    }
}

#[test]
fn completions_exist_for_the_usual_shells() {
    let sandbox = Sandbox::new();
    for shell in ["bash", "zsh", "fish"] {
        let (code, out, _) = code_and_output(&sandbox.run(&["completions", shell]));
        assert_eq!(code, Some(0));
        assert!(out.contains("purlin") && out.len() > 1000, "{shell}");
    }
}

#[test]
fn every_command_teaches_by_example() {
    let sandbox = Sandbox::new();
    let (code, out, _) = code_and_output(&sandbox.run(&["--help"]));
    assert_eq!(code, Some(0));
    assert!(out.contains("Exit codes"), "{out}");
    for command in [
        "up",
        "node",
        "members",
        "ping",
        "drain",
        "events",
        "pub",
        "sub",
        "completions",
        "backup",
        "restore",
        "join",
        "forget",
        "context",
    ] {
        let (code, out, _) = code_and_output(&sandbox.run(&[command, "--help"]));
        assert_eq!(code, Some(0));
        assert!(out.contains("Examples:"), "{command}:\n{out}");
    }
}

#[test]
fn a_secret_given_in_place_of_its_file_is_not_repeated() {
    let sandbox = Sandbox::new();
    prepare_node(&sandbox, "");
    let secret = "0123456789abcdef".repeat(4);
    let key = format!("tls.key=-----BEGIN PRIVATE KEY-----\n{secret}");
    let token = format!("http.token_file={secret}");
    let console = format!("https://127.0.0.1:1/#token={secret}");
    for args in [
        &["config", "check", "--data", "n1", "--set", &key][..],
        &["config", "check", "--data", "n1", "--set", &token],
        &["status", "--node", "127.0.0.1:1", "--token-file", &secret],
        &["status", "--node", &console],
    ] {
        let (code, out, err) = code_and_output(&sandbox.run(args));
        assert!(code != Some(0) && !format!("{out}{err}").contains(&secret), "{out}{err}");
    }
}
