//! Produces faults on simulated clusters, and checks that a review names each with the right id.
//!
//! With `--nocapture`, each fault prints its evidence and its fix.

mod configuration;
mod consensus;
mod infrastructure;
mod workload;

use purlin::{
    Node, NodeBuilder,
    review::{Finding, Outcome, Report},
};
use purlin_sim::{World, condition::members, ms, secs};

const NAMES: [&str; 9] = ["n1", "n2", "n3", "n4", "n5", "n6", "n7", "n8", "n9"];

/// Starts `size` nodes in three zones. The first `voters` of them vote.
fn cluster(size: usize, voters: usize) -> World {
    cluster_with(size, move |node| node.raft_voters(&NAMES[..voters]))
}

fn cluster_with(
    size: usize,
    setup: impl Fn(NodeBuilder) -> NodeBuilder + Clone + Send + Sync + 'static,
) -> World {
    let mut world = World::builder(1).latency(ms(2), ms(3)).tolerate_panics().build();
    for (name, zone) in NAMES[..size].iter().zip(["a", "b", "c"].into_iter().cycle()) {
        let setup = setup.clone();
        world.start_with(name, move |node| setup(node.zone(zone))).unwrap();
    }
    world.until(members(&NAMES[..size]), secs(20)).unwrap().run_for(secs(2)).unwrap();
    world
}

/// Runs `act` on n1.
fn on_n1<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
    world: &mut World,
    act: impl FnOnce(Node) -> F,
) -> T {
    world.on("n1", act).unwrap()
}

fn review(world: &mut World) -> Report {
    on_n1(world, async |node| node.review().report().await)
}

/// Requires that the check `id` passes, injects a fault, and requires that the check reports it.
fn fault(world: &mut World, id: &str, evidence: &str, inject: impl FnOnce(&mut World)) {
    passes(world, id);
    inject(world);
    reports(world, id, evidence);
}

fn passes(world: &mut World, id: &str) {
    wait_for(world, id, "a pass", &|finding| finding.outcome == Outcome::Pass);
}

#[expect(clippy::print_stdout, reason = "lists the faults for a reader of the test output")]
fn reports(world: &mut World, id: &str, evidence: &str) {
    let found = wait_for(world, id, evidence, &|finding| {
        finding.is_problem() && finding.evidence.iter().any(|line| line.contains(evidence))
    });
    println!("{id} {}: {}\n    {}", found.outcome, found.evidence[0], found.fix);
}

fn wait_for(world: &mut World, id: &str, what: &str, holds: &dyn Fn(&Finding) -> bool) -> Finding {
    let end = world.now() + secs(40);
    loop {
        let finding = review(world).finding(id).unwrap().clone();
        if holds(&finding) {
            return finding;
        }
        assert!(world.now() < end, "expected {what}: {finding:?}");
        world.run_for(ms(500)).unwrap();
    }
}

#[test]
fn five_healthy_nodes_have_no_finding_above_issues() {
    let report = review(&mut cluster(5, 5));
    let problems: Vec<_> = report.problems().map(|it| (&*it.id, it.outcome)).collect();
    // The cluster is new and has no member policy, and the simulator gives its first nodes too few seeds.
    let expected =
        ["BACKUP-001", "MEMBER-003", "ACCESS-003", "CHAOS-001", "BACKUP-002", "UNUSED-001"];
    assert_eq!(problems, expected.map(|id| (id, Outcome::Issues)));
}

#[test]
fn a_single_node_without_raft_only_lacks_backups() {
    let report = review(&mut cluster(1, 0));
    let problems: Vec<_> = report.problems().map(|finding| &*finding.id).collect();
    assert_eq!(problems, ["BACKUP-001", "BACKUP-002"]);
}
