//! Partitions in a real kernel: nodes in network namespaces, packets dropped by nftables.
//!
//! Requires root. Otherwise each test prints that it was skipped and why, and `cargo xtask test`
//! repeats that in its summary.
#![cfg(target_os = "linux")]
#![expect(clippy::print_stdout, reason = "tests print skip reasons and timings")]

#[path = "namespaces/cluster.rs"]
mod cluster;
#[path = "namespaces/members.rs"]
mod members;
#[path = "namespaces/writers.rs"]
mod writers;

use std::net::UdpSocket;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use cluster::Cluster;
use members::Sample;
use purlin_injector::network::Network;
use writers::{Snapshot, Writer, WriterPhase};

/// If this environment variable is set, tests fail instead of skipping when namespaces are
/// unavailable.
const REQUIRED: &str = "PURLIN_NAMESPACES_REQUIRED";

/// How long the nodes may take to agree on the membership. It allows for a busy machine.
const CONVERGES_WITHIN: Duration = Duration::from_secs(60);

#[test]
fn one_way_loss_between_two_members_marks_no_member_down() {
    let Some((_alone, cluster)) = three_nodes() else {
        return;
    };
    assert_no_member_goes_down(&cluster, Duration::from_secs(30), |network| {
        network.partition_one_way(1, 2);
    });
}

#[test]
fn a_third_member_names_one_way_loss_with_its_direction() {
    let Some((_alone, cluster)) = three_nodes() else {
        return;
    };
    cluster.network.partition_one_way(1, 2);
    let is_named = |status: String| status.contains("one-way partition from n1 to n2");
    let took = cluster.wait_until("n3 shows the verdict", purlin_testkit::TIMEOUT, |_| {
        cluster.run_on(3, &["status"]).is_some_and(is_named)
    });
    println!("named after {took:?}");
}

#[test]
fn membership_follows_a_partition_until_it_heals() {
    let Some((_alone, cluster)) = three_nodes() else {
        return;
    };
    let before = cluster.incarnations();
    cluster.network.cut(&[1, 2], &[3]);
    let shown =
        cluster.wait_until("each side reports the other as down", CONVERGES_WITHIN, |latest| {
            latest.iter().all(sees_the_partition)
        });
    // Wait long enough for every back-off to grow. No node may flap or mark its own side down.
    let meanwhile = cluster.observe(Duration::from_secs(10));
    for sample in &meanwhile.samples {
        assert!(sees_the_partition(sample), "{sample:?}");
        assert!(!(sample.host == 1 && sample.reports_down(2)), "{sample:?}");
        assert!(!(sample.host == 2 && sample.reports_down(1)), "{sample:?}");
    }
    let dropped = cluster.network.heal();
    assert!(!down_events(&cluster).is_empty(), "the event logs lack the partition");
    let healed = cluster.wait_until_all_alive(CONVERGES_WITHIN);

    assert!(dropped > 0, "the partition dropped no packets");
    assert_eq!(cluster.incarnations(), before, "a partition must not change any incarnation");
    println!("partition detected after {shown:?}, healed after {healed:?}");
}

/// Whether the sampled node reports the other side of the partition {n1, n2} | {n3} as down.
fn sees_the_partition(sample: &Sample) -> bool {
    match sample.host {
        3 => sample.reports_down(1) && sample.reports_down(2),
        _ => sample.reports_down(3),
    }
}

#[test]
fn programs_move_to_the_majority_side_of_a_partition() {
    let split = "[exec]\nenabled = true\nsplit = \"keep-majority\"\n";
    if let Some((_alone, cluster)) = nodes(3, split) {
        assert_program_moves_to_majority(&cluster);
    }
}

#[test]
fn a_singleton_needs_no_policy_where_a_majority_gives_it_a_lease() {
    let voters = "[exec]\nenabled = true\n[raft]\nvoters = [\"n1\", \"n2\", \"n3\"]\n";
    if let Some((_alone, cluster)) = nodes(3, voters) {
        assert_program_moves_to_majority(&cluster);
    }
}

fn assert_program_moves_to_majority(cluster: &Cluster) {
    const TIMEOUT: Duration = Duration::from_secs(60);
    let script = "echo fence $PURLIN_FENCE pid $$; sleep 1000";
    let run = ["run", "--singleton", "nightly", "--", "sh", "-c", script];
    wait_for("the program runs", TIMEOUT, cluster, || cluster.run_on(1, &run));
    // Returns the number of the host that runs the program, and the program's fencing token.
    let place = |host: usize| {
        let json = cluster.run_on(host, &["--output", "json", "ps", "nightly"])?;
        let page: serde_json::Value = serde_json::from_str(&json).ok()?;
        let it = page["programs"].get(0).filter(|it| it["state"] == "running")?;
        let on = it["node"].as_str()?.trim_start_matches('n').parse::<usize>().ok()?;
        Some((on, it["fence"].as_u64()?))
    };
    let has_exited = |pid: i32| !std::path::Path::new(&format!("/proc/{pid}")).exists();
    // A busy node can lose its lease and restart the program at any time. So the last pid in a log may
    // belong to an earlier run, and only the fencing token identifies the current one.
    let running_pid = |(host, fence): (usize, u64)| {
        let logs = ["logs", "nightly", "--tail", "1000", "--on", &members::name(host)];
        let (reported, start) = (cluster.run_on(host, &logs)?, format!("fence {fence} pid "));
        let pid = reported.lines().rev().find_map(|line| line.strip_prefix(&start)?.parse().ok());
        pid.filter(|pid| !has_exited(*pid))
    };
    let ((small, fence), first) =
        wait_for("all nodes have its placement", TIMEOUT, cluster, || {
            let at = place(1).filter(|at| [2, 3].iter().all(|host| place(*host) == Some(*at)))?;
            Some((at, running_pid(at)?))
        });
    let large: Vec<usize> = (1..=3).filter(|host| *host != small).collect();
    cluster.network.cut(&[small], &large);
    wait_for("the minority side stops the program", TIMEOUT, cluster, || {
        has_exited(first).then_some(())
    });
    let (_, later) = wait_for("the majority side runs the program", TIMEOUT, cluster, || {
        let at = place(large[0]).filter(|(on, later)| *on != small && *later > fence)?;
        running_pid(at).map(|_| at)
    });
    let dropped = cluster.network.heal();
    assert!(dropped > 0, "the partition dropped no packets");
    cluster.wait_until_all_alive(TIMEOUT);
    // The program may have restarted to get a greater fencing token than any copy that ran during
    // the partition.
    wait_for("all nodes agree on the one running copy", TIMEOUT, cluster, || {
        let at = place(1).filter(|(_, now)| *now >= later)?;
        let all_know = [2, 3].iter().all(|host| place(*host) == Some(at));
        let all = (1..=3).filter_map(|host| {
            cluster.run_on(1, &["logs", "nightly", "--on", &members::name(host)])
        });
        let pids: Vec<i32> = all
            .flat_map(|reported| reported.lines().map(str::to_owned).collect::<Vec<_>>())
            .filter_map(|line| line.split_once(" pid ")?.1.parse().ok())
            .collect();
        let running = pids.iter().filter(|pid| !has_exited(**pid)).count();
        (all_know && running == 1).then_some(())
    });
}

/// Polls `look` until it returns a value. Panics after `within`.
fn wait_for<T>(
    what: &str,
    within: Duration,
    cluster: &Cluster,
    mut look: impl FnMut() -> Option<T>,
) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(started.elapsed() < within, "not within {within:?}: {what}\n{}", cluster.logs());
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[test]
fn losing_a_quarter_of_all_datagrams_marks_no_member_down() {
    let Some((_alone, cluster)) = three_nodes() else {
        return;
    };
    assert_no_member_goes_down(&cluster, Duration::from_secs(20), |network| {
        (1..=3).for_each(|host| network.lose_datagrams(host, 25));
    });
}

#[test]
fn a_one_way_partition_leaves_the_other_direction_open() {
    let Some(network) = network(2) else {
        return;
    };
    assert!(passes(&network, 1, 2) && passes(&network, 2, 1));
    network.partition_one_way(1, 2);
    assert!(!passes(&network, 1, 2), "the partition lets datagrams through");
    assert!(passes(&network, 2, 1), "the partition also blocks the other direction");
    assert!(network.heal() > 0, "the drops were not counted");
    assert!(passes(&network, 1, 2), "healing did not end the partition");
}

/// Whether one of several datagrams from one host reaches the other.
fn passes(network: &Network, from: usize, to: usize) -> bool {
    const ATTEMPTS: usize = 5;
    let target = format!("{}:9999", network.address(to));
    let bind = target.clone();
    let receiver = network.on_host(to, move || UdpSocket::bind(bind)).join();
    let receiver = receiver.expect("the thread only binds").expect("the port is free");
    let sender = network.on_host(from, move || {
        let socket = UdpSocket::bind("0.0.0.0:0").expect("a free port");
        for _ in 0..ATTEMPTS {
            socket.send_to(b"hello", &target).expect("dropped only on arrival");
        }
    });
    sender.join().expect("the sender sends");
    receiver.set_read_timeout(Some(Duration::from_millis(500))).expect("the timeout is not zero");
    receiver.recv(&mut [0; 8]).is_ok()
}

/// Writes to three of five nodes for a minute, while two nodes are killed and restarted and a
/// partition forms and heals. A fourth writer's node is isolated, killed, and loses its disk.
#[test]
fn acknowledged_writes_survive_kills_during_a_partition() {
    let Some((_alone, mut cluster)) = nodes(5, "") else {
        return;
    };
    let started = Instant::now();
    let until = |second: u64| {
        let left = Duration::from_secs(second).saturating_sub(started.elapsed());
        std::thread::sleep(left);
    };
    let hosts = [1, 2, 3, 5];
    let mut writers = hosts
        .map(|host| Writer::start(&cluster.network, host, cluster::api()))
        .into_iter()
        .collect::<Vec<_>>();
    let doomed = writers.pop().expect("four were started");

    until(8);
    cluster.kill(2);
    until(14);
    cluster.restart(2);
    until(20);
    cluster.network.cut(&[1, 4], &[2, 3, 5]);
    until(32);
    let mut dropped = cluster.network.heal();
    until(36);
    cluster.kill(4);
    until(42);
    cluster.restart(4);
    until(47);
    // Set this before the partition, because a write can be acknowledged before it is replicated.
    doomed.expects(WriterPhase::Doomed);
    until(48);
    cluster.network.cut(&[5], &[1, 2, 3, 4]);
    until(50);
    let mut records = vec![doomed.stop()];
    cluster.kill(5);
    cluster.lose_disk(5);
    dropped += cluster.network.heal();
    cluster.restart(5);
    until(60);
    records.extend(writers.into_iter().map(Writer::stop));

    assert!(dropped > 0, "the partitions dropped no packets");
    let (readable, after) = wait_for_convergence(&cluster, hosts, Duration::from_secs(60));
    match writers::check(&records, &readable) {
        Ok(verdict) => println!(
            "{} writes acknowledged, {} of unknown outcome, {} refused; all five nodes alike \
             {after:?} after the last write: {}; lost with the disk of n5, never replicated: \
             {} writes: {}",
            verdict.acknowledged,
            verdict.unknown,
            verdict.refused,
            readable.size(),
            verdict.lost_with_the_disk.len(),
            verdict.lost_with_the_disk.join(", ")
        ),
        Err(violation) => panic!("{violation}\n{}", cluster.logs()),
    }
}

/// Runs `purlin chaos` for about half a minute, with a seed that injects every kind of fault early.
/// Then forges a line in the exported history to show that the checker detects violations.
#[test]
fn eight_clients_see_a_linearizable_history_under_faults() {
    if network(1).is_none() {
        return;
    }
    let _alone = alone();
    let folder = tempfile::tempdir().expect("a temporary folder");
    let history = folder.path().join("history.jsonl");
    let purlin = |args: &[&str]| {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_purlin"));
        let output = command.env("TMPDIR", folder.path()).arg("chaos").args(args).output();
        let output = output.expect("the purlin binary");
        let text = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8_lossy(&text).into_owned())
    };
    let path = history.to_str().expect("a path that is text");
    let chaos = ["--for", "24s", "--clients", "8", "--seed", "7", "--history", path];
    let (code, reported) = purlin(&chaos);
    assert_eq!(code, Some(0), "{reported}");
    for kind in ["kill", "pause", "cut", "one-way", "loss", "disk"] {
        let faults = reported.lines().find(|line| line.starts_with("faults"));
        assert!(faults.is_some_and(|faults| faults.contains(kind)), "no {kind}: {reported}");
    }
    assert!(!reported.contains("packets dropped  0"), "the partitions dropped nothing: {reported}");
    println!("{reported}");

    // The exported file can be checked again, and a single impossible read must fail the check.
    let (code, reported) = purlin(&["--check", path]);
    assert_eq!(code, Some(0), "{reported}");
    let text = std::fs::read_to_string(&history).expect("the history");
    let is_write =
        |line: &&str| line.contains("\"op\":\"write\"") && line.contains("\"outcome\":\"done\"");
    let write = text.lines().find(is_write).expect("something was written");
    let mut read: serde_json::Value = serde_json::from_str(write).expect("a line is JSON");
    read["op"] = "read".into();
    read["value"] = "never written".into();
    std::fs::write(&history, format!("{text}{read}\n")).expect("the history once more");
    let (code, reported) = purlin(&["--check", path]);
    assert!(code == Some(1) && reported.contains("not linearizable"), "{code:?}: {reported}");
}

/// Waits until all five nodes return the same state. Returns that state and the time taken.
fn wait_for_convergence(
    cluster: &Cluster,
    writers: [usize; 4],
    within: Duration,
) -> (Snapshot, Duration) {
    let started = Instant::now();
    loop {
        let reads = (1..=5)
            .map(|host| {
                let read = move || Snapshot::at(cluster::api(), &writers);
                cluster.network.on_host(host, read).join().expect("the thread only reads")
            })
            .collect::<Vec<_>>();
        if let [Some(first), others @ ..] = &*reads
            && others.iter().all(|other| other.as_ref() == Some(first))
        {
            return (first.clone(), started.elapsed());
        }
        if started.elapsed() > within {
            let sizes = reads
                .iter()
                .map(|read| read.as_ref().map_or_else(|| "no answer".to_owned(), Snapshot::size));
            panic!(
                "the nodes differ after {within:?}: {:?}\n{}",
                sizes.collect::<Vec<_>>(),
                cluster.logs()
            );
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

fn three_nodes() -> Option<(MutexGuard<'static, ()>, Cluster)> {
    nodes(3, "")
}

/// Starts a cluster and returns it with a guard that keeps this file's other clusters from running.
/// The tested deadlines are seconds, so concurrent clusters on two cores would measure the
/// scheduler.
fn nodes(count: usize, more: &str) -> Option<(MutexGuard<'static, ()>, Cluster)> {
    let alone = alone();
    let network = network(count)?;
    Some((alone, Cluster::start(network, count, more)))
}

fn alone() -> MutexGuard<'static, ()> {
    static ALONE: Mutex<()> = Mutex::new(());
    ALONE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Creates a network of `hosts` hosts. If namespaces are unavailable, prints the reason and returns
/// `None`.
///
/// # Panics
/// If namespaces are unavailable although `PURLIN_NAMESPACES_REQUIRED` is set.
fn network(hosts: usize) -> Option<Network> {
    match Network::of(hosts) {
        Ok(network) => Some(network),
        Err(why) if std::env::var_os(REQUIRED).is_some() => {
            panic!("{REQUIRED} is set, and network namespaces are unavailable: {why}")
        }
        Err(why) => {
            println!("SKIPPED: network namespaces are not available here: {why}");
            None
        }
    }
}

/// Observes three nodes for `lasts` under the fault that `inject` begins, then heals the network.
/// Asserts that no node was declared down.
fn assert_no_member_goes_down(cluster: &Cluster, lasts: Duration, inject: impl FnOnce(&Network)) {
    let (earlier, cut) = (down_events(cluster), Instant::now());
    inject(&cluster.network);
    let history = cluster.observe(lasts);
    assert!(cluster.network.heal() > 0, "nothing was dropped, so nothing was proved");
    assert_eq!(
        history.false_reports(3),
        Vec::<String>::new(),
        "member lists:\n{}\n{}",
        history.timeline(cut),
        cluster.logs()
    );
    // The samples can miss a member that was briefly down, but the event logs cannot.
    assert_eq!(down_events(cluster), earlier, "{}", cluster.logs());
    cluster.wait_until_all_alive(CONVERGES_WITHIN);
}

/// Returns the events of all nodes that declare a member down.
fn down_events(cluster: &Cluster) -> Vec<serde_json::Value> {
    let log_of = |host| cluster.run_on(host, &["events", "--output", "json"]);
    let logs: Option<String> = (1..=cluster.size).map(log_of).collect();
    let parse = |line| serde_json::from_str::<serde_json::Value>(line).expect("a line is JSON");
    let logs = logs.expect("every node responds");
    logs.lines().map(parse).filter(|event| event["kind"] == "down").collect()
}
