//! Tests of `purlin up`: startup, output and shutdown.

use std::{fs, net::TcpListener};

use crate::support::{Cluster, Sandbox, TIMEOUT, code_and_output, has_exited, wait_until};
use nix::sys::signal::Signal;

#[test]
fn up_reports_a_ready_cluster_of_three_nodes() {
    let cluster = Cluster::start(3);
    let printed = cluster.printed();
    for node in 1..=3 {
        assert!(printed.contains(&format!("{}/#token=", cluster.url(node))), "{printed}");
        assert!(printed.contains(&cluster.pid(node).to_string()), "{printed}");
        let alive = cluster
            .members(node)
            .unwrap()
            .into_iter()
            .filter(|member| member.state == "alive")
            .count();
        assert_eq!(alive, 3, "every node sees all three once up is ready");
    }
    for hint in [
        "purlin members --watch",
        "purlin sub feed",
        "purlin pub feed",
        "curl ",
        "kill -9",
        "purlin node --data",
    ] {
        assert!(printed.contains(hint), "{hint} is not in:\n{printed}");
    }
    let dir = cluster.dir();
    for file in
        ["admin.token", "ca/ca.pem", "n1/purlin.toml", "n2/pid", "n3/log", "n3/data/incarnation"]
    {
        assert!(dir.join(file).exists(), "{file}");
    }
}

#[test]
fn other_commands_find_the_cluster_without_options() {
    let cluster = Cluster::start(2);
    let (code, out, err) = code_and_output(&cluster.sandbox.run(&["status"]));
    assert_eq!((code, err.as_str()), (Some(0), ""));
    assert!(out.contains("2 alive"), "{out}");
    let (code, out, _) =
        code_and_output(&cluster.sandbox.run(&["members", "--output", "json", "--node", "n2"]));
    assert_eq!(code, Some(0));
    let members: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!(members["members"].as_array().unwrap().len(), 2);
    // Commands still work when one of the known nodes is down.
    cluster.signal(1, Signal::SIGKILL);
    let (code, out, err) = code_and_output(&cluster.sandbox.run(&["members"]));
    assert_eq!(code, Some(0), "{out}{err}");
    assert!(out.contains("n2"), "{out}");
}

#[test]
fn a_second_up_on_the_same_ports_names_the_option_to_change() {
    let cluster = Cluster::start(2);
    let (http, peers) = (cluster.http_port.to_string(), cluster.cluster_port.to_string());
    let (code, _, err) = code_and_output(&cluster.sandbox.run(&[
        "up",
        "--nodes",
        "2",
        "--data",
        "elsewhere",
        "--http-port",
        &http,
        "--cluster-port",
        &peers,
    ]));
    assert_eq!(code, Some(1), "{err}");
    assert!(err.contains(&format!("TCP port {http}, wanted for n1, is taken")), "{err}");
    assert!(err.contains("choose another with --http-port"), "{err}");
    assert!(err.contains(&cluster.dir().display().to_string()), "{err}");
    assert!(!cluster.sandbox.path("elsewhere").exists(), "nothing was created");
}

#[test]
fn a_port_of_a_later_node_is_named_with_that_node() {
    let sandbox = Sandbox::new();
    let (http, peers) = crate::support::free_ports(3);
    let _holder = TcpListener::bind(("127.0.0.1", peers + 1)).unwrap();
    let (code, _, err) = code_and_output(&sandbox.run(&[
        "up",
        "--data",
        "up",
        "--http-port",
        &http.to_string(),
        "--cluster-port",
        &peers.to_string(),
    ]));
    assert_eq!(code, Some(1), "{err}");
    assert!(err.contains(&format!("TCP port {}, wanted for n2, is taken", peers + 1)), "{err}");
    assert!(err.contains("choose another with --cluster-port"), "{err}");
}

#[test]
fn a_directory_can_be_resumed_only_after_its_up_has_stopped() {
    let mut cluster = Cluster::start(2);
    let (http, peers) = crate::support::free_ports(2);
    let dir = cluster.dir();
    let (code, _, err) = code_and_output(&cluster.sandbox.run(&[
        "up",
        "--nodes",
        "2",
        "--data",
        dir.to_str().unwrap(),
        "--http-port",
        &http.to_string(),
        "--cluster-port",
        &peers.to_string(),
    ]));
    assert_eq!(code, Some(1), "{err}");
    assert!(err.contains("is already running (pid"), "{err}");

    let before = cluster.latest(1, "n1").unwrap().incarnation;
    let token = fs::read_to_string(dir.join("admin.token")).unwrap();
    cluster.signal_up(Signal::SIGTERM);
    assert_eq!(cluster.wait_for_end(), Some(0), "{}", cluster.printed());
    let sandbox = std::mem::replace(&mut cluster.sandbox, Sandbox::new());
    drop(cluster);
    let again = Cluster::start_with(sandbox, 2, &[]);
    assert!(again.latest(2, "n1").unwrap().incarnation > before);
    assert_eq!(fs::read_to_string(dir.join("admin.token")).unwrap(), token);
}

#[test]
fn ctrl_c_drains_all_nodes() {
    let mut cluster = Cluster::start(3);
    cluster.signal_up(Signal::SIGINT);
    assert_eq!(cluster.wait_for_end(), Some(0), "{}", cluster.logs());
    cluster.wait_for_stdout("all nodes have left");
    assert!(!cluster.printed().contains("without draining"), "{}", cluster.printed());
    for node in 1..=3 {
        assert!(
            !cluster.dir().join(format!("n{node}/pid")).exists(),
            "a node that left has no pid"
        );
        assert!(crate::support::get_json(cluster.http_port + node - 1, "/v1/members").is_none());
    }
    let announced = fs::read_to_string(cluster.sandbox.path("state/purlin/clusters.json")).unwrap();
    assert!(!announced.contains(cluster.dir().to_str().unwrap()), "{announced}");
}

#[test]
fn a_second_ctrl_c_stops_at_once() {
    let mut cluster = Cluster::start(2);
    // A stopped process cannot drain, so the first signal alone would wait for its deadline.
    let stopped = cluster.pid(2);
    cluster.signal(2, Signal::SIGSTOP);
    cluster.signal_up(Signal::SIGINT);
    cluster.wait_for_stdout("draining");
    // A signal right after the first would count as the same request.
    std::thread::sleep(std::time::Duration::from_millis(400));
    cluster.signal_up(Signal::SIGINT);
    assert_eq!(cluster.wait_for_end(), Some(1), "{}", cluster.printed());
    cluster.wait_for_stdout("stopped at once");
    wait_until("the stopped node has exited", TIMEOUT, || has_exited(stopped).then_some(()));
}

#[test]
fn nodes_do_not_outlive_an_up_that_was_killed() {
    let mut cluster = Cluster::start(2);
    let pids = [cluster.pid(1), cluster.pid(2)];
    cluster.signal_up(Signal::SIGKILL);
    cluster.wait_for_end();
    for pid in pids {
        wait_until("its nodes drain and end", TIMEOUT, || has_exited(pid).then_some(()));
    }
}

#[test]
fn a_killed_node_restarts_with_the_printed_command() {
    let mut cluster = Cluster::start(2);
    cluster.signal(2, Signal::SIGKILL);
    cluster.wait_for_stdout("n2 died (pid ");
    let command =
        format!("bring it back with: purlin node --data {}", cluster.dir().join("n2").display());
    assert!(cluster.printed().contains(&command), "{}", cluster.printed());
    cluster.start_node(2);
    cluster.wait_for_stdout("n2 is back");
    cluster.signal_up(Signal::SIGTERM);
    cluster.wait_for_stdout("n2 was started by hand and keeps running");
}

#[test]
fn the_restart_option_restarts_a_killed_node() {
    let cluster = Cluster::start_with(Sandbox::new(), 2, &["--restart"]);
    let before = cluster.latest(1, "n2").unwrap();
    cluster.signal(2, Signal::SIGKILL);
    cluster.wait_for_stdout("restarting it");
    wait_until("n2 is alive with a new incarnation", TIMEOUT, || {
        cluster
            .latest(1, "n2")
            .filter(|now| now.state == "alive" && now.incarnation > before.incarnation)
    });
}

#[test]
fn an_unusable_directory_is_reported_in_one_sentence() {
    let sandbox = Sandbox::new();
    fs::write(sandbox.path("file"), "").unwrap();
    let (http, peers) = crate::support::free_ports(3);
    let (code, _, err) = code_and_output(&sandbox.run(&[
        "up",
        "--data",
        "file/dir",
        "--http-port",
        &http.to_string(),
        "--cluster-port",
        &peers.to_string(),
    ]));
    assert_eq!(code, Some(1), "{err}");
    assert_eq!(err.lines().count(), 1, "{err}");
    assert!(err.contains("(--data) is not usable"), "{err}");
}

#[test]
#[cfg(not(debug_assertions))]
fn up_is_ready_within_three_seconds() {
    let started = std::time::Instant::now();
    let _cluster = Cluster::start(3);
    assert!(started.elapsed() < std::time::Duration::from_secs(3), "{:?}", started.elapsed());
}
