//! Tests how a review collects facts and keeps its records, with members that fail or misbehave.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use purlin::{
    DrillKind, Node, RecordError, Service,
    review::{Check, OperatorAnswer, Outcome, Records, Report},
};
use purlin_net::Method;
use purlin_sim::{
    Failure, World,
    condition::{down, members},
    ms, secs,
};
use purlin_store::disk;

type ReviewMethod = Method<Vec<u8>, (Option<u64>, Vec<u8>)>;
const FACTS: ReviewMethod = Method::new("purlin.review.facts");
const RECORDS: ReviewMethod = Method::new("purlin.review.records");
const ASKED: &str = "RACE-001";
const FILE: &str = "/data/review.json";

fn cluster<const N: usize>(names: [&'static str; N]) -> Result<World, Failure> {
    let mut world = World::new(1);
    for name in names {
        world.start_with(name, |node| node.services([]))?;
    }
    world.until(members(names), secs(10))?.run_for(secs(1))?;
    Ok(world)
}

fn three_voters() -> Result<World, Failure> {
    let mut world = World::new(1);
    for name in ["a", "b", "c"] {
        world.start_with(name, |node| node.raft_voters(["a", "b", "c"]))?;
    }
    world.until(members(["a", "b", "c"]), secs(10))?.run_for(secs(3))?;
    Ok(world)
}

fn report(world: &mut World, name: &str) -> Result<Report, Failure> {
    world.on(name, async |node| node.review().report().await)
}

fn outcome(report: &Report, id: &str) -> Option<Outcome> {
    report.finding(id).map(|finding| finding.outcome)
}

fn unanswered(report: &Report) -> Vec<&str> {
    report.unanswered.iter().map(|member| &*member.node).collect()
}

fn records(world: &mut World, name: &str) -> Result<Records, Failure> {
    world.on(name, async |node| node.review().records().await.expect("the records are readable"))
}

/// Answers a check on the node `name`, which is also the author.
fn try_answer(world: &mut World, name: &'static str) -> Result<Result<(), RecordError>, Failure> {
    world.on(name, async move |node| {
        let answer = OperatorAnswer::new(ASKED, true, "", name, node.clock().wall(), None);
        node.review().answer(answer.expect("the check is asked")).await
    })
}

fn answer(world: &mut World, name: &'static str) -> Result<(), Failure> {
    try_answer(world, name)?.map_err(|error| world.failure(error.to_string()))
}

fn authors(world: &mut World, name: &str) -> Result<Vec<String>, Failure> {
    Ok(records(world, name)?.answers.into_iter().map(|answer| answer.author).collect())
}

/// Makes `node` reply to `method` with `bytes`, or never.
fn reply_with(node: &Node, method: ReviewMethod, bytes: Option<Vec<u8>>) {
    node.rpc().rpc().stop_serving(method.name());
    let served = node.rpc().serve(method, move |_, _| {
        let bytes = bytes.clone();
        async move {
            match bytes {
                Some(bytes) => Ok((Some(1), bytes)),
                None => std::future::pending().await,
            }
        }
    });
    served.expect("the method was removed");
}

fn count_measurements(world: &World, name: &str) -> Arc<AtomicUsize> {
    let count = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&count);
    world.at(name, |node| {
        node.review().add_source(move |_| {
            counter.fetch_add(1, Ordering::Relaxed);
            true
        });
    });
    count
}

fn restart_with_file(world: &mut World, name: &str, contents: &[u8]) -> Result<(), Failure> {
    disk::replace(world.disk(name), Path::new(FILE), contents).expect("the disk works");
    world.crash(name).restart(name).map(drop)
}

#[test]
fn a_review_names_a_member_that_sends_garbage() -> Result<(), Failure> {
    let mut world = cluster(["a", "b"])?;
    let oversized = format!("{{\"version\":\"{}\"}}", "1".repeat(1 << 20));
    for garbage in [&b"\xff\x1b[2J"[..], b"", br#"{"groups":7}"#, oversized.as_bytes()] {
        world.at("b", |node| reply_with(node, FACTS, Some(garbage.to_vec())));
        let report = report(&mut world, "a")?;
        assert_eq!(unanswered(&report), ["b"]);
        assert!(report.unanswered[0].reason.contains("invalid"), "{:?}", report.unanswered);
        assert!(outcome(&report, "MEMBER-002") >= Some(Outcome::Issues));
    }
    Ok(())
}

#[test]
fn invalid_records_of_a_member_are_ignored() -> Result<(), Failure> {
    let mut world = cluster(["a", "b"])?;
    world.at("b", |node| reply_with(node, RECORDS, Some(br#"{"format":1,"entries":7}"#.to_vec())));
    answer(&mut world, "a")?;
    assert_eq!(authors(&mut world, "a")?, ["a"]);
    Ok(())
}

#[test]
fn a_review_reports_an_older_release_as_version_skew() -> Result<(), Failure> {
    let mut world = cluster(["a", "b"])?;
    world.at("b", |node| [FACTS, RECORDS].map(|it| node.rpc().rpc().stop_serving(it.name())));
    answer(&mut world, "a")?;
    let report = report(&mut world, "a")?;
    assert_eq!(unanswered(&report), ["b"]);
    assert_eq!(outcome(&report, "VERSION-001"), Some(Outcome::Issues));
    assert_eq!(outcome(&report, "MEMBER-002"), Some(Outcome::Pass));
    Ok(())
}

#[test]
fn a_member_that_never_replies_does_not_hide_the_clock_offset_of_another() -> Result<(), Failure> {
    let mut world = cluster(["a", "b", "c"])?;
    world.skew("c", ms(300)).at("b", |node| reply_with(node, FACTS, None));
    let started = world.now();
    let report = report(&mut world, "a")?;
    assert!(world.now() - started < secs(3));
    assert_eq!(unanswered(&report), ["b"]);
    assert_eq!(outcome(&report, "CLOCK-002"), Some(Outcome::Issues));
    Ok(())
}

#[test]
fn a_review_with_a_third_of_the_members_down_names_them() -> Result<(), Failure> {
    let mut world = three_voters()?;
    world.crash("c").until(down("a", "c"), secs(5))?.run_for(secs(2))?;
    let report = report(&mut world, "a")?;
    assert_eq!(unanswered(&report), ["c"]);
    assert!(outcome(&report, "MEMBER-001") >= Some(Outcome::Issues));
    assert_ne!(outcome(&report, "QUORUM-001"), Some(Outcome::Fail));
    Ok(())
}

#[test]
fn reviews_and_answers_need_no_majority() -> Result<(), Failure> {
    let mut world = three_voters()?;
    world.isolate("a").until(members(["a"]), secs(20))?;
    answer(&mut world, "a")?;
    let report = report(&mut world, "a")?;
    assert_eq!(unanswered(&report), ["b", "c"]);
    assert_eq!(outcome(&report, "QUORUM-001"), Some(Outcome::Fail));
    assert_eq!(outcome(&report, ASKED), Some(Outcome::Pass));
    Ok(())
}

#[test]
fn review_records_of_both_sides_merge_after_a_partition() -> Result<(), Failure> {
    let mut world = cluster(["a", "b"])?;
    answer(&mut world, "a")?;
    world.isolate("a");
    world.on("a", async |node| node.review().record(DrillKind::Chaos, true, "").await)?.unwrap();
    let check = Check::find(ASKED).unwrap();
    world.on("b", async move |node| node.review().withdraw(check).await)?.unwrap();
    world.heal().until(members(["a", "b"]), secs(20))?.run_for(secs(3))?;
    for name in ["a", "b"] {
        let records = records(&mut world, name)?;
        assert!(records.answers.is_empty() && records.chaos.is_some(), "{records:?}");
    }
    Ok(())
}

#[test]
fn an_answer_survives_a_power_loss_of_all_nodes() -> Result<(), Failure> {
    let mut world = cluster(["a", "b"])?;
    answer(&mut world, "a")?;
    world.power_off("a").power_off("b");
    for name in ["a", "b"] {
        assert_eq!(authors(world.restart(name)?, name)?, ["a"]);
        world.power_off(name);
    }
    Ok(())
}

#[test]
fn a_new_member_receives_the_answers_without_a_review() -> Result<(), Failure> {
    let mut world = cluster(["a"])?;
    answer(&mut world, "a")?;
    world.start("b")?.until(members(["a", "b"]), secs(10))?.run_for(secs(2))?.crash("a");
    assert_eq!(authors(&mut world, "b")?, ["a"]);
    Ok(())
}

#[test]
fn a_new_answer_replaces_an_unseen_one_from_a_clock_that_was_ahead() -> Result<(), Failure> {
    let mut world = cluster(["a", "b"])?;
    world.skew("a", secs(600)).at("b", |node| node.rpc().rpc().stop_serving(RECORDS.name()));
    answer(&mut world, "a")?;
    answer(&mut world, "b")?;
    assert_eq!(authors(&mut world, "a")?, ["b"]);
    Ok(())
}

#[test]
fn an_answer_on_a_full_disk_has_an_unknown_outcome() -> Result<(), Failure> {
    let mut world = cluster(["a", "b"])?;
    let error = try_answer(world.fill_disk("a"), "a")?.unwrap_err();
    assert_eq!(error.outcome(), purlin_core::Outcome::Unknown);
    assert_eq!(authors(world.crash("a"), "b")?, ["a"]);
    Ok(())
}

#[test]
fn a_node_with_a_full_disk_reports_it() -> Result<(), Failure> {
    let report = report(cluster(["a"])?.fill_disk("a"), "a")?;
    assert_eq!(outcome(&report, "DISK-001"), Some(Outcome::Fail));
    Ok(())
}

#[test]
fn damaged_review_records_are_replaced_from_other_members() -> Result<(), Failure> {
    let mut world = cluster(["a", "b"])?;
    answer(&mut world, "a")?;
    restart_with_file(&mut world, "a", b"{\"form")?;
    world.until(members(["a", "b"]), secs(10))?.run_for(secs(1))?;
    assert_eq!(authors(&mut world, "a")?, ["a"]);
    Ok(())
}

#[test]
fn review_records_of_a_newer_format_are_not_overwritten() -> Result<(), Failure> {
    let (mut world, newer) = (cluster(["a"])?, br#"{"format":2}"#);
    restart_with_file(&mut world, "a", newer)?;
    assert!(try_answer(&mut world, "a")?.unwrap_err().to_string().contains("newer release"));
    assert_eq!(outcome(&report(&mut world, "a")?, ASKED), Some(Outcome::Skipped));
    assert_eq!(disk::read(world.disk("a"), Path::new(FILE)).unwrap().unwrap(), newer);
    Ok(())
}

#[test]
fn concurrent_reviews_share_their_collections() -> Result<(), Failure> {
    let mut world = cluster(["a", "b"])?;
    let count = count_measurements(&world, "b");
    for _ in 0..50 {
        world.spawn("a", async |node| drop(node.review().report().await)).run_for(ms(2))?;
    }
    world.run_for(secs(2))?;
    assert_eq!(count.load(Ordering::Relaxed), 2);
    Ok(())
}

#[test]
fn one_member_reviews_the_cluster_after_an_hour() -> Result<(), Failure> {
    let mut world = cluster(["a", "b"])?;
    let count = count_measurements(&world, "b");
    // The pause saves simulating an hour of probes.
    world.pause("a", secs(3_580)).pause("b", secs(3_580)).run_for(secs(3_590))?;
    assert_eq!(disk::read(world.disk("b"), Path::new(FILE)).unwrap(), None);
    world.run_for(secs(30))?;
    assert_eq!(count.load(Ordering::Relaxed), 1);
    let now = report(world.crash("a"), "b")?;
    assert!(now.changes.iter().any(|change| change.id.starts_with("MEMBER")), "{:?}", now.changes);
    Ok(())
}

#[test]
fn a_review_starts_no_deferred_service() -> Result<(), Failure> {
    let mut world = cluster(["a", "b"])?;
    assert!(report(&mut world, "a")?.unanswered.is_empty());
    for name in ["a", "b"] {
        let started = |node: &Node| [Service::Cache, Service::Names].map(|it| node.has_started(it));
        assert_eq!(world.at(name, started), Some([false; 2]));
    }
    Ok(())
}

#[test]
fn a_simulated_review_has_the_same_facts_in_every_run() -> Result<(), Failure> {
    let run = || cluster(["a", "b"])?.on("a", async |node| node.review().facts().await.to_json());
    assert_eq!(run()?, run()?);
    Ok(())
}
