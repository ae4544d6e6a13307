//! Tests of moved votes on real processes: `safe-to-stop`, the autopilot, changes of voters and removals.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    process::Stdio,
};

use nix::sys::signal::Signal;

use crate::{
    catalogue::{
        assert_has_all_data, filled, run, wait_for, wait_until_ready, wipe, with_shard_on_n3,
    },
    support::{Cluster, Sandbox, TIMEOUT},
};

#[test]
fn a_hold_lets_only_one_of_three_voters_stop() {
    let mut cluster = Cluster::start(3);
    wait_for(&cluster, 1, "status", 0, "tolerates 1 failure");
    wait_for(&cluster, 1, "safe-to-stop n9", 1, "no member");
    wait_for(&cluster, 1, "safe-to-stop n2", 0, "n2 is safe to stop");
    wait_for(&cluster, 1, "safe-to-stop n3 --hold 10m", 0, "reserved");
    for line in ["safe-to-stop n2", "safe-to-stop n2 --hold 1m", "drain n2"] {
        let (code, text) = run(&cluster, 1, line);
        assert!(code == Some(1) && text.contains("group main"), "{line}: {code:?} {text}");
    }
    cluster.signal(3, Signal::SIGKILL);
    wait_for(&cluster, 1, "status", 0, "tolerates no failure");
    cluster.start_node(3);
    wait_for(&cluster, 1, "safe-to-stop n2 --wait 20s", 0, "n2 is safe to stop");
}

#[test]
fn a_released_hold_lets_another_voter_stop() {
    let cluster = Cluster::start(3);
    wait_for(&cluster, 1, "safe-to-stop n3 --hold 10m", 0, "reserved");
    assert!(run(&cluster, 1, "safe-to-stop n2").1.contains("--release"));
    assert!(run(&cluster, 2, "safe-to-stop n3 --release").1.contains("no longer reserved"));
    wait_for(&cluster, 1, "safe-to-stop n3 --release", 0, "was not reserved");
    wait_for(&cluster, 1, "safe-to-stop n9 --release", 1, "no member");
    wait_for(&cluster, 1, "safe-to-stop n2", 0, "n2 is safe to stop");
}

#[test]
fn a_change_of_voters_is_refused_if_the_reserved_stops_would_end_its_majority() {
    let cluster = Cluster::start(4);
    wait_for(&cluster, 1, "raft members main --voters n1,n2,n3", 0, "");
    wait_for(&cluster, 1, "safe-to-stop n1 --hold 10m", 0, "reserved");
    wait_for(&cluster, 1, "safe-to-stop n4 --hold 10m", 0, "reserved");
    let (code, text) = run(&cluster, 2, "raft members main --voters n1,n2,n4");
    assert!(code == Some(1) && text.contains("reserved the stop of n1, n4"), "{text}");
    wait_for(&cluster, 2, "raft members main --voters n2,n3,n4", 0, "");
}

#[test]
fn the_autopilot_gives_the_votes_of_a_dead_node_to_another() {
    let cluster = filled(4);
    wait_for(&cluster, 1, "raft members main --voters n1,n2,n3", 0, "");
    wait_for(&cluster, 1, "autopilot status", 0, "autopilot is on");
    wait_for(&cluster, 1, "autopilot off", 0, "autopilot is off");
    wait_for(&cluster, 1, "raft leave purlin.work", 1, "follows group main");
    wait_for(&cluster, 1, "autopilot on --groups nothing", 1, "no group of your application");
    wait_for(&cluster, 1, "autopilot on --dead-after 2s", 0, "autopilot is on");
    cluster.signal(3, Signal::SIGKILL);
    wait_for(&cluster, 1, "raft members main", 0, "n4");
    wait_for(&cluster, 1, "safe-to-stop n2", 0, "safe to stop");
    cluster.signal(2, Signal::SIGKILL);
    assert_has_all_data(&cluster, 4);
}

#[test]
fn a_removal_waits_for_a_successor_that_is_restarting() {
    let mut cluster = filled(4);
    wait_for(&cluster, 1, "raft members main --voters n1,n2,n3", 0, "");
    cluster.signal(4, Signal::SIGKILL);
    wait_for(&cluster, 1, "members", 0, "down");
    let token = cluster.dir().join("admin.token");
    let line = ["drain", "n3", "--remove", "--token-file", token.to_str().unwrap()];
    let mut removal = cluster.at(1, &line);
    let mut removal = removal.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut notes = BufReader::new(removal.stderr.take().unwrap()).lines();
    assert!(notes.any(|line| line.unwrap().contains("removing n3")));
    cluster.start_node(4);
    let printed = String::from_utf8(removal.wait_with_output().unwrap().stdout).unwrap();
    assert!(printed.contains("voters of group main: n1, n2, n4"), "{printed}");
    assert!(printed.lines().all(|line| !line.ends_with(": n1, n2")), "{printed}");
}

#[test]
fn a_node_that_was_cut_off_does_not_forget_a_running_voter_when_it_reaches_the_others_again() {
    let cluster = Cluster::start(3);
    [1, 2].into_iter().for_each(|node| cluster.signal(node, Signal::SIGSTOP));
    cluster.wait_for_state(3, "n1", "down", TIMEOUT);
    let token = cluster.dir().join("admin.token");
    let mut removal = cluster.at(3, &["forget", "n1", "--token-file", token.to_str().unwrap()]);
    let mut removal = removal.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut notes = BufReader::new(removal.stderr.take().unwrap()).lines();
    assert!(notes.any(|line| line.unwrap().contains("removing n1")));
    // The request reaches n3 while this command waits for a majority.
    run(&cluster, 3, "kv get a");
    [1, 2].into_iter().for_each(|node| cluster.signal(node, Signal::SIGCONT));
    let ended = removal.wait_with_output().unwrap();
    assert_eq!((ended.status.code(), &ended.stdout[..]), (Some(1), &b""[..]));
    wait_for(&cluster, 3, "status", 0, "voters n1 n2 n3");
}

#[test]
fn a_removal_warns_of_the_embedded_data_that_no_other_node_takes_over() {
    let mut cluster = Cluster::start(3);
    replace_n3(&mut cluster, "\n[tables]\nstore = \"embedded\"\n[work]\nstore = \"embedded\"\n");
    wait_for(&cluster, 3, "table create own --key id", 0, "");
    wait_for(&cluster, 3, "jobs enqueue remind --after 5h", 0, "");
    let (code, text) = run(&cluster, 1, "drain n3 --remove");
    assert!(code == Some(0) && text.contains("its embedded tables and jobs"), "{text}");
}

#[test]
fn a_removal_does_not_count_on_a_node_with_a_hold() {
    let cluster = Cluster::start(3);
    wait_for(&cluster, 3, "safe-to-stop n1 --hold 5m", 0, "");
    let (code, text) = run(&cluster, 3, "drain n2 --remove");
    assert!(code == Some(1) && text.contains("until a hold has ended"), "{text}");
}

#[test]
fn a_change_of_the_voters_of_main_ends_when_the_other_groups_have_followed() {
    let cluster = filled(3);
    let change = |option| {
        let (code, text) = run(&cluster, 1, &format!("raft members main {option}"));
        assert_eq!(code, Some(0), "{text}");
    };
    change("--voters n1");
    wait_for(&cluster, 1, "status", 0, "purlin.events.default: leader n1, voters n1,");
    change("--spread 3");
    wipe(&cluster, 1);
    assert_has_all_data(&cluster, 2);
}

#[test]
fn a_voter_that_has_missed_its_removal_can_vote_again() {
    let mut cluster = Cluster::start(3);
    cluster.signal(3, Signal::SIGKILL);
    wait_for(&cluster, 1, "raft members main --voters n1,n2", 0, "");
    cluster.start_node(3);
    wait_for(&cluster, 3, "status", 0, "voters n1 n2,");
    wait_for(&cluster, 1, "raft members main --voters n1,n3", 0, "");
}

/// Starts n3 with an empty disk, and with `section` added to its configuration.
fn replace_n3(cluster: &mut Cluster, section: &str) {
    wipe(cluster, 3);
    let path = cluster.dir().join("n3/purlin.toml");
    fs::write(&path, fs::read_to_string(&path).unwrap() + section).unwrap();
    cluster.start_node(3);
    wait_until_ready(cluster, 3);
}

#[test]
fn no_command_hides_that_a_group_cannot_follow_the_voters_of_main() {
    let mut cluster = filled(3);
    wait_for(&cluster, 1, "raft members main --voters n1", 0, "");
    replace_n3(&mut cluster, "\n[tables]\nstore = \"embedded\"\n");
    wait_for(&cluster, 1, "raft members main --voters n1,n2,n3", 3, "group purlin.tables.default");
    wait_for(&cluster, 1, "recover --yes-lose", 3, "group purlin.tables.default");
    wait_for(&cluster, 1, "status", 0, "fewer voters than main");
}

#[test]
fn a_removal_gives_no_shard_to_a_node_that_holds_none() {
    let mut cluster = Cluster::start(4);
    replace_n3(&mut cluster, "\n[shards]\nhost = false\n");
    for line in ["shards create orders --count 1", "kv put a one --store orders"] {
        wait_for(&cluster, 3, line, 0, "");
    }
    let (code, text) = run(&cluster, 1, "drain n4 --remove");
    let shard = text.lines().find(|line| line.starts_with("voters of group purlin.shard."));
    assert!(code == Some(0) && shard.is_some_and(|it| it.ends_with(": n1, n2")), "{text}");
}

#[test]
fn two_concurrent_removals_both_succeed() {
    let cluster = &filled(5);
    std::thread::scope(|scope| {
        for (node, line) in [(1, "drain n4 --remove"), (2, "drain n5 --remove")] {
            scope.spawn(move || {
                let (code, text) = run(cluster, node, line);
                assert_eq!(code, Some(0), "{line}: {text}");
            });
        }
    });
    wait_for(cluster, 1, "status", 0, "tolerates 1 failure");
    assert_has_all_data(cluster, 1);
}

#[test]
fn forgetting_the_node_with_the_only_copy_of_a_shard_warns_of_that() {
    let cluster = with_shard_on_n3();
    cluster.signal(3, Signal::SIGKILL);
    cluster.wait_for_state(1, "n3", "down", TIMEOUT);
    let (code, text) = run(&cluster, 1, "forget n3");
    assert!(code == Some(0) && text.contains("keep the data directory of n3"), "{text}");
}

#[test]
fn a_hold_ends_with_the_removal_of_its_node() {
    let cluster = Cluster::start(3);
    wait_for(&cluster, 1, "safe-to-stop n3 --hold 10m", 0, "reserved");
    wait_for(&cluster, 1, "drain n3 --remove", 0, "");
    let (code, text) = run(&cluster, 1, "safe-to-stop n2");
    assert!(code == Some(1) && !text.contains("n3"), "{text}");
}

#[test]
fn a_voter_leaves_main_only_without_a_conflicting_hold_and_waits_for_the_other_groups() {
    let cluster = filled(3);
    wait_for(&cluster, 1, "safe-to-stop n1 --hold 5m", 0, "reserved");
    let (code, text) = run(&cluster, 2, "raft leave main");
    assert!(code == Some(1) && text.contains("reserved the stop of n1"), "{text}");
    wait_for(&cluster, 1, "safe-to-stop n1 --release", 0, "");
    let (code, text) = run(&cluster, 2, "raft leave main");
    assert_eq!(code, Some(0), "{text}");
    let (_, members) = run(&cluster, 1, "raft members purlin.events.default");
    assert!(members.contains("n3") && !members.contains("n2    yes"), "{members}");
}

/// Cuts the link between two nodes until the result is dropped. The node `third` runs the experiment.
pub(crate) fn cut_link(
    cluster: &Cluster,
    [one, other]: [&str; 2],
    third: &str,
) -> impl Sized + use<> {
    let plan = format!(
        "steady_state = {{ probes = 'members', tolerate = '9m' }}\n\
        [[fault]]\nkind = 'partition'\ntarget = '{one}'\npeers = '{other}'\nfor = '9m'"
    );
    fs::write(cluster.sandbox.path("cut.toml"), plan).unwrap();
    cluster.sandbox.spawn(&format!("--node {third} chaos run cut.toml --force"))
}

/// Starts three nodes, makes n1 the leader of `main`, and cuts the link between n2 and n3 until the second value is dropped.
fn with_unlinked_followers() -> (Cluster, impl Sized) {
    let cluster = Cluster::start_with(Sandbox::new(), 3, &["--allow-chaos"]);
    wait_for(&cluster, 1, "raft transfer main n1", 0, "");
    let experiment = cut_link(&cluster, ["n2", "n3"], "n1");
    wait_for(&cluster, 2, "chaos show", 0, "(lease");
    (cluster, experiment)
}

#[test]
fn the_status_of_each_node_names_a_failed_link() {
    let (cluster, _experiment) = with_unlinked_followers();
    for node in 1..=3 {
        wait_for(&cluster, node, "status", 0, "the link between n2 and n3 has failed");
    }
}

#[test]
fn a_voter_with_a_failed_link_is_refused_as_the_leader() {
    let (cluster, _experiment) = with_unlinked_followers();
    wait_for(
        &cluster,
        1,
        "raft transfer main n2",
        1,
        "does not reach n3: repair that, or choose n1",
    );
}

#[test]
fn a_leader_is_not_removed_while_the_other_two_voters_have_no_link() {
    let (cluster, _experiment) = with_unlinked_followers();
    wait_for(&cluster, 2, "drain n1 --remove", 1, "repair the links between n2, n3");
    wait_for(&cluster, 2, "kv put a two", 0, "");
    wait_for(&cluster, 3, "kv put a three", 0, "");
}
