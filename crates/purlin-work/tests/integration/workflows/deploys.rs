//! Live workflows under changed code.

use JobState::{Cancelled, Completed, Parked, Suspended};
use purlin_work::workflow::{Resolution, rehearse};

use super::*;

/// An export in format 1. Later releases must still read it, and compute the same input hash.
const EXPORT: &str = r##"{"purlin_workflows":1,"count":1}
{"job":{"id":7,"kind":"flow","state":"suspended","workflow":true,"args":0},"journal":[
{"kind":"step","name":"strict","key":"#1","state":"done","input_hash":12638135523509116079,"output":0,"order":1},
{"kind":"signal","name":"go","key":"#1","state":"started"}]}
"##;

async fn waiting() -> (World, Handle) {
    let world = World::new();
    let run = world.start(world.define(|flow| sequence(flow, "a b strict go c"))).await;
    reaches(&run, Suspended).await;
    (world, run)
}

/// Returns code that does not fit, although its hash is unchanged.
fn unfit(world: &World) -> Workflow {
    world.define(|flow| step(&flow, "strict", 1))
}

#[tokio::test(start_paused = true)]
async fn a_live_workflow_survives_added_dropped_and_moved_steps() {
    let (world, run) = waiting().await;
    let new = world.define(|flow| sequence(flow, "strict plain a go c")).version("2");
    let rehearsal = world.work.serve_workflow(new).await.unwrap();
    assert_eq!((rehearsal.passes(), rehearsal.changed.len()), (true, 1));
    reaches(&run, Suspended).await;
    assert_eq!(world.tries(), "a b strict plain");
    run.signal_named("go", &()).await.unwrap();
    reaches(&run, Completed).await;
    assert_eq!(world.tries(), "a b strict plain c");
}

#[tokio::test(start_paused = true)]
async fn a_workflow_that_does_not_fit_stays_on_the_old_node() {
    let (world, run) = waiting().await;
    let new = world.node(2);
    assert_eq!(
        new.serve_workflow(unfit(&world)).await.unwrap().to_string(),
        "workflows: 1 checked, 1 would stop, 0 changed

would stop: flow 1: strict step strict is called with a different input
  JOURNAL              CODE
  step a               step strict
  step b
  step strict
  signal go (started)
"
    );
    let Ok(QueryResult::Workflows(groups)) = new.query(Query::Workflows).await else { panic!() };
    assert_eq!(groups[0].nodes, ["n1"]);
    run.signal_named("go", &()).await.unwrap();
    reaches(&run, Completed).await;
    assert_eq!(world.tries(), "a b strict c");
}

#[tokio::test(start_paused = true)]
async fn a_workflow_is_parked_until_code_that_fits_is_served() {
    let (world, run) = waiting().await;
    world.work.serve_workflow(unfit(&world)).await.unwrap();
    run.signal_named("go", &()).await.unwrap();
    assert_has(&reaches(&run, Parked).await, "different input");
    assert_eq!(world.work.check_workflows(None).await.unwrap().stopped[0].id, run.id());
    let fixed = world.define(|flow| sequence(flow, "strict go c")).version("3");
    world.work.serve_workflow(fixed).await.unwrap();
    reaches(&run, Completed).await;
    assert_eq!(run.status().await.unwrap().attempt, 1);
}

#[tokio::test(start_paused = true)]
async fn steps_are_undone_although_run_no_longer_fits() {
    let (world, run) = waiting().await;
    world.work.serve_workflow(unfit(&world)).await.unwrap();
    run.cancel().await.unwrap();
    reaches(&run, Cancelled).await;
    assert_eq!(world.tries(), "a b strict -b -a");
}

#[tokio::test(start_paused = true)]
async fn a_rehearsal_names_each_kind_of_mismatch_and_has_no_effect() {
    let (world, run) = waiting().await;
    let (export, journal) = (world.work.export_workflows(None).await.unwrap(), run.journal().await);
    let sleeps = || Workflow::new("flow", |flow, _: u8| flow.sleep("1s"));
    let text = |_, text: String| async { Ok(text) };
    for (workflow, reason) in [
        (Workflow::new("flow", |flow, _: String| flow.now()), "arguments do not decode"),
        (world.define(|flow| flow.sleep("soon")), "is not a duration"),
        (world.define(|_| async { Err::<(), _>(FlowError::new("no")) }), "run would fail"),
        (sleeps(), "step a cannot be undone: the code has no undo `-a`"),
        (sleeps().undo(StepOptions::new("-a"), text), "`-a` cannot decode"),
        (sleeps().step(StepOptions::new("a"), text), "result of step a does not decode"),
    ] {
        assert_has(&rehearse(&[workflow], &export).await.unwrap().stopped[0].reason, reason);
    }
    let other_input = rehearse(&[world.define(|flow| step(&flow, "a", 5))], &export).await.unwrap();
    assert_has(&other_input.changed[0].reason, "step a is called with a different input");
    assert!(!rehearse(&[], &export).await.unwrap().passes());
    assert_eq!(world.work.check_workflows(None).await.unwrap().changed, []);
    assert_eq!(run.journal().await.unwrap(), journal.unwrap());
    assert_eq!(world.tries(), "a b strict");
}

#[tokio::test(start_paused = true)]
async fn only_a_complete_export_of_a_known_format_is_read() {
    let code = [World::new().define(|flow| sequence(flow, "strict go"))];
    for export in [EXPORT, &format!("\u{feff}{}", EXPORT.replace('\n', "\r\n"))] {
        let text = rehearse(&code, export).await.unwrap().to_string();
        assert_eq!(text, "workflows: 1 checked, 0 would stop, 0 changed\n");
    }
    for (export, problem) in [
        ("", "not an export"),
        (EXPORT.lines().next().unwrap(), "0 of its 1"),
        (&EXPORT[..60], "line 2"),
        (r#"{"purlin_workflows":2}"#, "newer Purlin"),
    ] {
        assert_has(&rehearse(&code, export).await.unwrap_err().to_string(), problem);
    }
}

#[tokio::test(start_paused = true)]
async fn a_workflow_can_be_abandoned_after_its_code_is_gone() {
    let (world, run) = waiting().await;
    world.work.drain(Duration::ZERO).await;
    world.work.resolve_workflow(run.id(), Resolution::Abandon).await.unwrap();
    assert_has(&reaches(&run, JobState::Discarded).await, "abandoned");
    assert_eq!(world.tries(), "a b strict");
}

#[tokio::test(start_paused = true)]
async fn new_code_wakes_a_workflow_whose_signal_it_has_dropped() {
    let (world, run) = waiting().await;
    let new = world.define(|flow| sequence(flow, "a b strict c")).version("2");
    let rehearsal = world.work.serve_workflow(new).await.unwrap();
    assert_has(&rehearsal.changed[0].reason, "wakes it from its wait for go");
    reaches(&run, Completed).await;
    assert_eq!(world.tries(), "a b strict c");
}

#[tokio::test(start_paused = true)]
async fn a_renamed_signal_arrives_after_the_last_old_node_has_left() {
    let world = World::new();
    let run = world.start(world.define(|flow| flow.signal_named::<Value>("old"))).await;
    reaches(&run, Suspended).await;
    // Without slots on the new node, the old code receives the first wake.
    let (new, code) = (world.node(2), world.define(|flow| flow.signal_named::<u8>("new")));
    new.serve_workflow(code.version("2").at_once(0)).await.unwrap();
    run.signal_named("new", &7).await.unwrap();
    pass(30).await;
    assert_eq!(run.status().await.unwrap().state, Suspended);
    new.register(purlin_work::Worker::new().at_once("default", 1)).await.unwrap();
    world.work.drain(Duration::ZERO).await;
    assert_eq!(reaches(&run, Completed).await, "7");
}

#[tokio::test(start_paused = true)]
async fn new_code_wakes_a_workflow_whose_sleep_it_has_dropped() {
    let world = World::new();
    let run = world.start(world.define(|flow| flow.sleep("30d"))).await;
    reaches(&run, Suspended).await;
    let kept = world.define(|flow| flow.sleep("30d")).version("2");
    assert_eq!(world.work.serve_workflow(kept).await.unwrap().changed, []);
    let dropped = world.define(|flow| sequence(flow, "a")).version("3");
    let rehearsal = world.work.serve_workflow(dropped).await.unwrap();
    assert_has(&rehearsal.changed[0].reason, "wakes it from its wait for a timer");
    reaches(&run, Completed).await;
}

#[tokio::test(start_paused = true)]
async fn the_undo_of_a_cancelled_workflow_learns_of_a_drain() {
    let (world, notices) = (World::new(), Arc::new(Mutex::new(0)));
    let counted = Arc::clone(&notices);
    let undo = move |step: Step, _: Value| {
        let counted = Arc::clone(&counted);
        async move {
            step.interrupted().await;
            *counted.lock() += 1;
            std::future::pending::<Result<(), JobError>>().await
        }
    };
    let code = world.define(|flow| sequence(flow, "own go")).undo(StepOptions::new("-own"), undo);
    let own = StepOptions::new("own").undo("-own");
    let run = world.start(code.step(own, |_, input: u8| async move { Ok(input) })).await;
    reaches(&run, Suspended).await;
    run.cancel().await.unwrap();
    reaches(&run, JobState::Running).await;
    assert_eq!(*notices.lock(), 0);
    world.work.drain(Duration::ZERO).await;
    assert_eq!(*notices.lock(), 1);
}
