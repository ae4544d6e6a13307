//! Tests of `purlin shards` and `--store` against running nodes. The simulator covers faults and moves.

use serde_json::json;

use crate::support::{Cluster, Sandbox, request_json};

fn keys(user: &Sandbox, prefix: &str) -> Vec<String> {
    let listing = user.json(&format!("kv ls {prefix} --store orders"));
    listing["entries"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["key"].as_str().unwrap().into())
        .collect()
}

#[test]
fn the_commands_of_keys_and_locks_work_on_a_store_through_a_reshard() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    assert!(user.expect_exit(1, "kv get a --store orders").contains("shards create"));
    assert!(user.expect_exit(1, "shards create orders --count 257").contains("1 to 256"));
    user.expect_exit(0, "shards create orders --count 3");
    assert!(user.expect_exit(1, "shards create orders --count 4").contains("reshard"));
    let cursor = user.json("kv ls --store orders")["cursor"].as_str().unwrap().to_owned();
    user.expect_exit(0, "kv put k/1 one --store orders");
    let change = user.json(&format!("kv watch --store orders --cursor {cursor} --count 1"));
    assert_eq!(change["key"], "k/1");
    assert!(change["cursor"].as_str().is_some_and(|next| next != cursor));
    assert!(user.expect_exit(1, "table create orders.invoices --key id").contains("a tag"));
    user.expect_exit(1, "kv get k/1");
    user.expect_exit(0, "kv put k/2 two --store orders");
    let across = r#"kv txn {"then":[{"delete":"k/1"},{"delete":"k/2"}]} --store orders"#;
    assert!(user.expect_exit(1, across).contains("{tag}"));

    user.expect_exit(0, "shards reshard orders --count 2");
    assert_eq!(user.json("shards ls")["stores"][0]["shards"].as_array().unwrap().len(), 2);
    assert_eq!(user.expect_exit(0, "kv cas k/1 one uno --store orders"), "2");
    assert_eq!(keys(user, "k/"), ["k/1", "k/2"]);
    user.expect_exit(0, "lock nightly --store orders -- true");
    assert_eq!(user.expect_exit(0, "kv delete --prefix k/ --store orders"), "2");

    user.expect_exit(1, "shards remove orders");
    user.expect_exit(0, "shards remove orders --yes-lose");
    user.expect_exit(1, "kv put a b --store orders");
}

#[test]
fn a_store_with_the_name_of_a_removed_one_continues_its_fencing_tokens() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    let tokens = [(); 2].map(|()| {
        user.expect_exit(0, "shards create orders --count 2");
        let token = user.expect_exit(0, "lock a --store orders -- printenv PURLIN_FENCE");
        user.expect_exit(0, "shards remove orders --yes-lose");
        token.parse::<u64>().unwrap()
    });
    assert!(tokens[0] < tokens[1], "{tokens:?}");
}

#[test]
fn the_keys_and_tables_of_a_stored_backup_are_restored() {
    let cluster = Cluster::start(1);
    let user = &cluster.sandbox;
    let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/stored/backup-shards-1.purlin");
    cluster.run_ok(1, &["restore", stored]);
    assert_eq!(keys(user, "k/"), ["k/1", "k/2", "k/3"]);
    assert_eq!(user.expect_exit(0, "kv put k/1 again --store orders"), "3");
    assert_eq!(user.json("table get orders.{acme}.invoices 7"), json!({"id": 7}));
    assert_eq!(user.json("table get orders.{zeta}.invoices 8"), json!({"id": 8}));
}

#[test]
fn a_lease_that_is_revoked_after_a_reshard_takes_its_keys() {
    let cluster = Cluster::start(1);
    let (user, port) = (&cluster.sandbox, cluster.http_port);
    user.expect_exit(0, "shards create orders --count 2");
    let leases = ["a", "b", "c", "d", "e", "f"].map(|tag| {
        let path = format!("/v1/kv-leases?store=orders&tag={tag}&ttl_ms=600000");
        let lease =
            request_json("POST", port, &path).unwrap()["lease"].as_str().unwrap().to_owned();
        user.expect_exit(0, &format!("kv put k/{{{tag}}} valid --store orders --lease {lease}"));
        lease
    });
    user.expect_exit(0, "shards reshard orders --count 5");
    for lease in leases {
        let revoked = request_json("DELETE", port, &format!("/v1/kv-leases/{lease}?store=orders"));
        assert_eq!(revoked.unwrap()["released"], true);
    }
    assert_eq!(keys(user, "k/"), [""; 0]);
}
