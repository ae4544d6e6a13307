//! One scenario on five real nodes: join, forget, remove, back up, and restore into a new cluster.

use std::{fs, os::unix::fs::PermissionsExt as _};

use nix::sys::signal::Signal;
use serde_json::json;

use crate::support::{Cluster, Sandbox, TIMEOUT, bind_options, request_json};

/// Commands that write data, each with a command that reads it and part of the expected output.
const DATA: [(&str, &str, &str); 7] = [
    ("kv put config/limit 100", "kv get config/limit", "100"),
    ("counter add visits 41", "counter get visits", "41"),
    ("set add tags red", "set ls tags", "red"),
    ("map put cart apples three", "map get cart apples", "three"),
    ("text put notes milk", "text get notes", "milk"),
    ("flag on new-cart --why launch", "flag audit new-cart", "launch"),
    ("run web -- sleep 1000", "ps web", "running"),
];

#[test]
fn data_survives_replacing_voters_then_the_whole_cluster() {
    let old = Cluster::start_with(Sandbox::new(), 3, &["--cluster", "old"]);
    let user = &old.sandbox;
    user.wait_for_output("kv put ready yes", "");
    user.expect_exit(0, "run once --restart never --zone zone-1 -- sleep 1000");
    for (write, read, expected) in DATA {
        user.expect_exit(0, write);
        (1..=3).for_each(|n| user.wait_for_output(&format!("--node n{n} {read}"), expected));
    }
    let lease = request_json("POST", old.http_port, "/v1/kv-leases?ttl_ms=3600000").unwrap();
    user.expect_exit(0, &format!("kv put leased x --lease {}", lease["lease"].as_str().unwrap()));

    let joined = ["n4", "n5"].map(|name| {
        let (options, url) = bind_options();
        let node = user.spawn(&format!("join {} {options}", old.url(1)));
        user.wait_for_output(&format!("--node {url} kv get ready"), "yes");
        old.wait_for_state(1, name, "alive", TIMEOUT);
        (node, url)
    });
    // n4 is not a voter, so the command must find a node that stores the keys.
    let early = user.json(&format!("--cluster old --node {} backup file", joined[0].1));
    assert_eq!(early["summary"]["counts"]["keys"], 2);

    replace_two_voters(&old);

    let summary = &user.json("backup file")["summary"];
    assert_eq!(summary["omitted_leased_keys"], 1);
    assert_eq!(summary["omitted_programs"], json!(["once"]));
    assert_eq!(fs::metadata(user.path("file")).unwrap().permissions().mode() & 0o777, 0o600);
    let token_after_backup = fencing_token(&old);
    drop(joined);

    let new = Cluster::start_with(user.of_same_user(), 2, &["--cluster", "new"]);
    user.wait_for_output("--cluster new kv ls", "");
    user.expect_exit(0, "--cluster new restore file");
    assert!(user.expect_exit(1, "--cluster new restore file").contains("not_empty"));
    user.expect_exit(0, "--cluster new restore file --overwrite");
    assert_eq!(new.run_ok(1, &["counter", "get", "visits"]), "41");
    for (_, read, expected) in DATA {
        user.wait_for_output(&format!("--cluster new --node n2 {read}"), expected);
    }
    let restored = &user.json("--cluster new backup second")["summary"];
    assert_eq!(restored["counts"], summary["counts"]);
    assert_eq!(restored["omitted_programs"], json!([]));
    assert!(restored["revision"].as_u64() > summary["revision"].as_u64());
    assert!(fencing_token(&new) > token_after_backup);
}

/// Forgets n3 after a crash, then removes n2 while it is the leader.
fn replace_two_voters(cluster: &Cluster) {
    let user = &cluster.sandbox;
    assert!(user.expect_exit(1, "forget n1").contains("not down"));
    assert!(user.expect_exit(1, "forget n9").contains("no member is called n9"));
    cluster.signal(3, Signal::SIGKILL);
    cluster.wait_for_state(1, "n3", "down", TIMEOUT);
    user.wait_for_output("members", "4 alive");
    assert_eq!(user.json("forget n3")["voters"]["main"], json!(["n1", "n2", "n4"]));
    user.wait_for_output("raft transfer main n2", "");
    assert_eq!(user.json("drain n2 --remove")["voters"]["main"], json!(["n1", "n4", "n5"]));
    user.wait_for_output("members", "3 alive, epoch");
    user.wait_for_output("status", "");
    user.wait_for_output("kv put ready still", "");
}

fn fencing_token(cluster: &Cluster) -> u64 {
    cluster.run_ok(1, &["lock", "job", "--", "printenv", "PURLIN_FENCE"]).parse().unwrap()
}
