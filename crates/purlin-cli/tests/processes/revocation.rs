//! Tests `purlin cert revoke` on a cluster of real nodes.

use std::fs;

use nix::sys::signal::Signal;

use crate::support::{Cluster, Sandbox, TIMEOUT, wait_until, wait_until_or};

fn restart(cluster: &mut Cluster, node: u16) {
    cluster.signal(node, Signal::SIGKILL);
    cluster.start_node(node);
}

#[test]
fn a_revoked_node_stays_out_until_it_has_a_new_certificate() {
    let mut cluster = Cluster::start(3);
    let dir = cluster.dir();
    // The nodes of `up` share the authority's directory, so the list is signed in a copy of it.
    fs::create_dir(cluster.sandbox.path("ca")).unwrap();
    for file in ["ca.pem", "ca.key"] {
        fs::copy(dir.join("ca").join(file), cluster.sandbox.path("ca").join(file)).unwrap();
    }
    let (ca, n3) = (cluster.sandbox.path("ca"), dir.join("n3"));
    let (ca, n3) = (ca.display(), n3.display());
    cluster.sandbox.expect_exit(0, &format!("cert revoke n3 --ca {ca}"));
    let config = fs::read_to_string(dir.join("n1/purlin.toml")).unwrap();
    let config = config.replace("[tls]\n", "[tls]\ncrl = \"crl.pem\"\n");
    fs::write(dir.join("n1/purlin.toml"), config).unwrap();
    fs::copy(cluster.sandbox.path("ca/crl.pem"), dir.join("n1/crl.pem")).unwrap();
    restart(&mut cluster, 1);
    cluster.wait_for_state(2, "n3", "down", TIMEOUT);
    cluster.wait_for_state(3, "n2", "down", TIMEOUT);
    let stored = dir.join("n2/data/revocations.pem");
    wait_until("n2 has stored the list", TIMEOUT, || stored.exists().then_some(()));

    restart(&mut cluster, 2);
    let log = || fs::read_to_string(dir.join("n3/log")).unwrap();
    cluster.signal(3, Signal::SIGKILL);
    // The list may have reached n3 before its connections were closed. It would then refuse to start.
    drop(fs::remove_file(dir.join("n3/data/revocations.pem")));
    let before = log().len();
    cluster.start_node(3);
    let is_told = || log()[before..].contains("the certificate of `n3` was revoked").then_some(());
    wait_until_or("n3 is told the reason", TIMEOUT, is_told, || cluster.logs());
    cluster.wait_for_state(2, "n1", "alive", TIMEOUT);
    for node in [1, 2] {
        assert!(cluster.latest(node, "n3").is_none_or(|n3| n3.state != "alive"), "on n{node}");
    }

    for file in ["node.pem", "node.key"] {
        fs::remove_file(dir.join("n3").join(file)).unwrap();
    }
    cluster.sandbox.expect_exit(0, &format!("cert issue n3 --ca {ca} --out {n3}"));
    cluster.wait_for_state(1, "n3", "alive", TIMEOUT);
    cluster.wait_for_state(3, "n2", "alive", TIMEOUT);
}

#[test]
fn a_revoked_certificate_is_not_renewed() {
    let sandbox = Sandbox::new();
    let (ca, n1) = (sandbox.path("ca"), sandbox.path("n1"));
    let (ca, n1) = (ca.display(), n1.display());
    sandbox.expect_exit(0, &format!("cert new-ca --out {ca}"));
    sandbox.expect_exit(0, &format!("cert issue n1 --ca {ca} --out {n1}"));
    sandbox.expect_exit(0, &format!("cert revoke --cert {n1}/node.pem --ca {ca}"));
    let shown = sandbox.json(&format!("cert show {ca}/crl.pem"));
    assert!(shown["lists"][0]["revoked"][0]["serial"].is_string(), "{shown}");
    let refusal = sandbox.expect_exit(1, &format!("cert renew n1 --ca {ca} --out {n1}"));
    assert!(refusal.contains("a renewal would keep its key"), "{refusal}");
}
