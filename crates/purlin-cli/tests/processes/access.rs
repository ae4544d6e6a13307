//! Tests of `purlin token` and `purlin audit`, and of a join with a join token.

use std::fs;

use nix::sys::signal::Signal;

use crate::support::{Cluster, bind_options};

#[test]
fn a_token_is_valid_after_a_crash_and_until_it_is_revoked() {
    let mut cluster = Cluster::start(1);
    let secret =
        cluster.sandbox.expect_exit(0, "token create shop --role Operate --grant state:shop/");
    fs::write(cluster.sandbox.path("shop.token"), &secret).unwrap();
    cluster.signal(1, Signal::SIGKILL);
    cluster.start_node(1);
    let user = &cluster.sandbox;
    let shop = format!("--node {} --token-file shop.token", cluster.url(1));
    user.wait_for_output(&format!("{shop} register put shop/a 1"), "");
    assert!(user.expect_exit(1, &format!("{shop} register put b 1")).contains("state:shop/"));
    let admin = format!("--node {} --token-file up/admin.token", cluster.url(1));
    assert!(user.expect_exit(0, &format!("{admin} token ls")).contains("state:shop/"));
    user.expect_exit(0, &format!("{admin} token revoke shop"));
    assert!(user.expect_exit(1, &format!("{shop} register get shop/a")).contains("revoked"));
    assert_eq!(user.json(&format!("{admin} token ls"))["tokens"], serde_json::json!([]));
}

#[test]
fn a_node_that_joins_with_a_join_token_gets_no_usable_admin_token() {
    let cluster = Cluster::start(1);
    let (user, (binds, url)) = (&cluster.sandbox, bind_options());
    fs::write(user.path("n2.token"), user.expect_exit(0, "token create n2 --join")).unwrap();
    let join = format!("join {} --token-file n2.token {binds}", cluster.url(1));
    let _node = user.spawn(&join);
    user.wait_for_output(
        &format!("--node {url} --token-file up/admin.token token ls --all"),
        "used",
    );
    user.expect_exit(1, &format!("--node {url} --token-file n2/admin.token token ls"));
    assert!(
        user.expect_exit(1, &format!("{join} --data again --no-start")).contains("already used")
    );
    assert!(user.expect_exit(0, "audit ls --who token:n2").contains("issued a certificate for n2"));
}

#[test]
fn verification_finds_an_edited_log_and_with_kept_heads_a_shortened_one() {
    let cluster = Cluster::start(2);
    let user = &cluster.sandbox;
    // A name of hexadecimal digits could also occur in a hash.
    for name in ["kim", "bob"] {
        user.expect_exit(0, &format!("--node n2 token create {name}"));
    }
    assert_eq!(user.json("audit ls")["entries"].as_array().unwrap().len(), 2);
    assert!(user.expect_exit(0, "audit verify --heads heads").contains("n2: entries 1 to 4"));
    let file = cluster.dir().join("n2/data/audit/00000001.jsonl");
    let text = fs::read_to_string(&file).unwrap();
    let problem = |options: &str| {
        let line = format!("audit verify {options}");
        let output = user.run(&line.split_whitespace().collect::<Vec<_>>());
        assert_eq!(output.status.code(), Some(1));
        String::from_utf8(output.stdout).unwrap()
    };
    fs::write(&file, text.replace("kim", "eve")).unwrap();
    assert!(problem("").contains("n2: a line after entry 1 was changed"));
    assert!(problem("--dir up/n2/data/audit").contains("after entry 1"));
    fs::write(&file, text.split_inclusive('\n').take(3).collect::<String>()).unwrap();
    assert!(problem("--heads heads").contains("its end was removed"));
    assert_eq!(user.json("audit ls")["entries"][1]["outcome"], "unknown");
    fs::write(&file, text.split_inclusive('\n').skip(1).collect::<String>()).unwrap();
    assert!(problem("--heads heads").contains("its oldest entries were removed"));
    fs::write(&file, "").unwrap();
    assert!(problem("--dir up/n2/data/audit --heads heads").contains("was emptied"));
    fs::write(&file, text).unwrap();
    fs::rename(&file, file.with_file_name("00000007.jsonl")).unwrap();
    assert!(problem("--dir up/n2/data/audit").contains("00000001.jsonl is missing"));
}
