//! Tests of `--cluster` and `purlin context`.

use std::fs;

use nix::sys::signal::Signal;

use crate::{
    catalogue::wait_for,
    removals::cut_link,
    support::{Background, Cluster, Sandbox, TIMEOUT, code_and_output},
};

/// Starts two clusters of one user. The register `name` identifies each.
fn two_clusters() -> (Cluster, Cluster) {
    let first = Cluster::start(1);
    let second = Cluster::start_with(first.sandbox.of_same_user(), 1, &[]);
    first.run_ok(1, &["register", "put", "name", "first"]);
    second.run_ok(1, &["register", "put", "name", "second"]);
    (first, second)
}

#[test]
fn a_second_up_gets_commands_only_when_it_is_selected() {
    let (first, second) = two_clusters();
    let user = &first.sandbox;
    second.wait_for_stdout("purlin --cluster up-2 members");
    assert_eq!(user.expect_exit(0, "register get name"), "first");
    assert_eq!(user.expect_exit(0, "register get name --node n1"), "first");
    assert_eq!(user.expect_exit(0, "register get name --cluster up-2"), "second");
    let mut named = user.purlin(&["--cluster", "up-2", "register", "get", "name"]);
    assert_eq!(
        code_and_output(&named.env("PURLIN_NODE", first.url(1)).output().unwrap()).1.trim(),
        "second"
    );
    user.expect_exit(0, "context use up-2");
    assert_eq!(user.expect_exit(0, "register get name"), "second");
}

#[test]
fn a_node_name_means_a_member_of_the_selected_cluster() {
    let (first, second) = two_clusters();
    let user = &first.sandbox;
    let mut named = user.purlin(&["register", "get", "name", "--node", "n1"]);
    let output = named.env("PURLIN_NODE", second.url(1)).output().unwrap();
    assert_eq!(code_and_output(&output).1.trim(), "second");
    user.expect_exit(0, &format!("context add prod {}", second.url(1)));
    assert_eq!(user.expect_exit(0, "--cluster prod register get name --node n1"), "second");
    assert!(user.expect_exit(1, "--cluster prod register get name --node n9").contains("n9"));
}

#[test]
fn commands_do_not_fall_back_when_the_selected_cluster_stops() {
    let (first, second) = two_clusters();
    first.sandbox.expect_exit(0, "context use up-2");
    drop(second);
    assert!(first.sandbox.expect_exit(2, "register get name").contains("is not running"));
    first.sandbox.expect_exit(0, "context use --none");
    assert_eq!(first.sandbox.expect_exit(0, "register get name"), "first");
}

#[test]
fn a_saved_context_gives_admin_access_until_it_is_removed() {
    let (cluster, user) = (Cluster::start(1), Sandbox::new());
    fs::copy(cluster.dir().join("admin.token"), user.path("token")).unwrap();
    let add = format!("context add prod {} --token-file token", cluster.url(1));
    user.expect_exit(0, &add);
    assert!(user.expect_exit(1, &add).contains("exists"));
    assert_eq!(user.json("context use prod")["selected"], "prod");
    user.wait_for_output("backup file", "wrote file");
    assert!(user.json("context remove prod")["selected"].is_null());
    user.expect_exit(2, "--cluster prod backup file");
    let by_url = format!("--node {} backup file", cluster.url(1));
    assert!(user.expect_exit(1, &by_url).contains("token_required"));
}

#[test]
fn the_selected_context_does_not_name_a_new_authority() {
    let user = Sandbox::new();
    user.purlin(&["cert", "new-ca"]).env("PURLIN_CLUSTER", "prod").output().unwrap();
    assert!(!user.expect_exit(0, "cert show ca/ca.pem").contains("prod"));
    user.expect_exit(0, "cert new-ca --cluster shop --out other");
    assert!(user.expect_exit(0, "cert show other/ca.pem").contains("shop"));
}

#[test]
fn a_write_goes_to_another_node_of_the_context_if_the_first_is_frozen() {
    let cluster = Cluster::start(3);
    cluster.signal(1, Signal::SIGSTOP);
    wait_for(&cluster, 2, "kv put a one", 0, "");
    cluster.sandbox.expect_exit(0, "kv put a two");
    cluster.signal(1, Signal::SIGCONT);
}

fn cut_off_first_node(cluster: &Cluster) -> Background {
    let plan = "steady_state = { probes = 'members', tolerate = '9m' }\n\
        [[fault]]\nkind = 'partition'\ntarget = 'n1'\nfor = '9m'";
    fs::write(cluster.sandbox.path("cut.toml"), plan).unwrap();
    cluster.sandbox.spawn("--node n2 chaos run cut.toml --force")
}

#[test]
fn a_node_is_not_drained_before_it_has_noticed_that_it_is_cut_off() {
    let cluster = Cluster::start_with(Sandbox::new(), 3, &["--allow-chaos"]);
    let _experiment = cut_off_first_node(&cluster);
    wait_for(&cluster, 1, "chaos show", 0, "(lease");
    assert!(cluster.sandbox.expect_exit(1, "drain n1").contains("n1 runs, but is cut off"));
}

#[test]
fn a_command_goes_to_another_node_of_the_context_if_the_first_is_ready_but_lacks_a_link() {
    let cluster = Cluster::start_with(Sandbox::new(), 3, &["--allow-chaos"]);
    wait_for(&cluster, 2, "raft transfer main n2", 0, "");
    wait_for(&cluster, 2, "shards create s --count 1", 0, "");
    let _experiment = cut_link(&cluster, ["n1", "n3"], "n2");
    wait_for(&cluster, 1, "status", 0, "the link between n1 and n3");
    // n1 reaches too few nodes for the new shards, and only n2 can name the cause.
    let refusal = cluster.sandbox.expect_exit(1, "shards reshard s --count 2");
    assert!(refusal.contains("repair the link between n1 and n3"), "{refusal}");
}

/// Runs `check` on a cluster whose node n1 is cut off.
fn with_first_node_cut_off(check: impl FnOnce(&Cluster)) {
    let cluster = Cluster::start_with(Sandbox::new(), 3, &["--allow-chaos"]);
    let _experiment = cut_off_first_node(&cluster);
    cluster.wait_for_state(1, "n2", "down", TIMEOUT);
    cluster.wait_for_state(1, "n3", "down", TIMEOUT);
    cluster.wait_for_state(2, "n1", "down", TIMEOUT);
    check(&cluster);
}

#[test]
fn a_running_node_that_is_cut_off_is_neither_safe_to_stop_nor_drained() {
    with_first_node_cut_off(|cluster| {
        wait_for(cluster, 2, "kv put a one", 0, "");
        for line in ["safe-to-stop n1", "drain n1", "drain n1 --remove"] {
            let refusal = cluster.sandbox.expect_exit(1, line);
            assert!(refusal.contains("n1 runs, but is cut off"), "{line}: {refusal}");
        }
        wait_for(cluster, 2, "forget n1", 0, "n1 runs, but is cut off");
    });
}

#[test]
fn writes_and_recoveries_go_to_another_node_of_the_context_if_the_first_is_cut_off() {
    with_first_node_cut_off(|cluster| {
        cluster.sandbox.expect_exit(0, "kv put a two");
        assert_eq!(cluster.sandbox.expect_exit(0, "recover"), "no group has lost its majority");
        cluster.sandbox.expect_exit(0, "register put name value");
        wait_for(cluster, 3, "register get name", 0, "value");
        cluster.sandbox.expect_exit(0, "token create deploy");
        wait_for(cluster, 3, "token ls", 0, "deploy");
        cluster.sandbox.expect_exit(0, "lock nightly --wait 0s -- true");
        cluster.sandbox.expect_exit(0, "backup file");
        cluster.sandbox.expect_exit(0, "raft transfer main n3");
        let refusal = cluster.sandbox.expect_exit(1, "--node n1 raft members main --voters n1,n2");
        assert!(refusal.contains("ask another node"), "{refusal}");
        assert!(cluster.sandbox.expect_exit(1, "drain n2").contains("group main"));
    });
}
