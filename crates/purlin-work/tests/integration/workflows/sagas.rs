//! Compensation. In the lists of tries, `-a` is the undo of `a`.

use Fault::{Error, Hang, Panic, Refusal, Unknown};
use JobState::{Cancelled, Completed, Discarded, Parked, Suspended};
use purlin_work::{engine::Json, workflow::Resolution};

use super::*;

/// Starts a sequence of steps with these faults.
async fn saga(steps: &'static str, faults: &[(&'static str, &[Fault])]) -> (World, Handle) {
    let world = World::new();
    for (step, faults) in faults {
        world.fail(step, faults);
    }
    let workflow = Workflow::new("flow", move |flow, _: u8| sequence(flow, steps));
    let run = world.start(world.add_steps(workflow)).await;
    (world, run)
}

#[tokio::test(start_paused = true)]
async fn a_failure_undoes_the_finished_steps_in_reverse() {
    let (world, run) = saga("a plain b c", &[("c", &[Error, Error]), ("-b", &[Panic])]).await;
    assert_eq!(reaches(&run, Discarded).await, "step c failed: unreachable");
    assert_eq!(world.tries(), "a plain b c c -b -b -a");
    assert_eq!(world.key(7), world.key(0) + "/undo");
}

#[tokio::test(start_paused = true)]
async fn a_step_with_an_unknown_outcome_is_undone_or_refused_or_parks_the_workflow() {
    for (faults, state, tries) in [
        (&[Unknown, Unknown][..], Discarded, "a b b b -b -a"),
        (&[Panic, Error], Discarded, "a b b b -b -a"),
        (&[Error, Hang], Discarded, "a b b b -b -a"),
        (&[Unknown, Refusal], Discarded, "a b b -a"),
        (&[Unknown, Unknown, Refusal], Discarded, "a b b b -a"),
        (&[Unknown, Error, Error, Error], Parked, "a b b b b"),
    ] {
        let (world, run) = saga("a b", &[("b", faults)]).await;
        reaches(&run, state).await;
        assert_eq!(world.tries(), tries);
        assert_eq!(world.key(1), world.key(tries.matches(" b").count()));
    }
}

#[tokio::test(start_paused = true)]
async fn an_undo_by_key_runs_without_repeating_the_unknown_step() {
    let (world, run) = saga("keyed", &[("keyed", &[Unknown, Unknown])]).await;
    reaches(&run, Discarded).await;
    assert_eq!(world.tries(), "keyed keyed -keyed");
    assert_eq!(world.steps.lock().tries[2].2, Value::Null);
}

#[tokio::test(start_paused = true)]
async fn an_unknown_step_is_undone_although_run_succeeds_another_way() {
    let world = World::new();
    world.fail("a", &[Unknown, Unknown]);
    world.fail("-a", &[Error]);
    let workflow = world.define(|flow| async move {
        match step(&flow, "a", 1).await {
            Err(_) => step(&flow, "b", 2).await,
            paid => paid,
        }
    });
    assert_eq!(reaches(&world.start(workflow).await, Completed).await, "2");
    assert_eq!(world.tries(), "a a b a -a -a");
}

#[tokio::test(start_paused = true)]
async fn a_step_that_a_crash_interrupted_is_undone_on_cancellation() {
    let (world, run) = saga("a b", &[("a", &[Hang])]).await;
    pass(1).await;
    world.work.stop();
    let other = world.node(2);
    let run = Handle::from(other.handle(run.id()));
    run.cancel().await.unwrap();
    other.serve_workflow(world.define(|flow| sequence(flow, "a b"))).await.unwrap();
    reaches(&run, Cancelled).await;
    assert_eq!(world.tries(), "a a -a");
    assert_eq!(world.key(0), world.key(1));
}

#[tokio::test(start_paused = true)]
async fn a_running_step_finishes_and_is_undone_after_a_failure_or_a_cancellation() {
    for state in [Discarded, Cancelled] {
        let world = World::new();
        world.fail("b", &[Refusal]);
        let both = |flow: Flow| flow.join_all([step(&flow, "a", 20), step(&flow, "b", 5)]);
        let run = world.start(world.define(both)).await;
        pass(1).await;
        if state == Cancelled {
            run.cancel().await.unwrap();
        }
        reaches(&run, state).await;
        assert_eq!(world.tries(), "a b -a");
        assert_eq!(world.steps.lock().tries[2].2, 20);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_undo_parks_the_workflow_until_an_operator_decides() {
    for (resolution, tries) in [
        (None, "a b c -b -b -b -b -a"),
        (Some(Resolution::Done(Json::default())), "a b c -b -b -a"),
        (Some(Resolution::Abandon), "a b c -b -b"),
    ] {
        let (world, run) = saga("a b c", &[("c", &[Refusal]), ("-b", &[Error; 3])]).await;
        assert_has(&reaches(&run, Parked).await, "undo of b failed: unreachable");
        world.work.resolve_workflow(run.id(), Resolution::Failed).await.unwrap_err();
        match resolution {
            Some(resolution) => world.work.resolve_workflow(run.id(), resolution).await.unwrap(),
            None => _ = run.retry().await.unwrap(),
        }
        reaches(&run, Discarded).await;
        assert_eq!(world.tries(), tries);
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_undone_after_a_pivot() {
    let (world, run) = saga("a pivot go b", &[("b", &[Refusal])]).await;
    reaches(&run, Suspended).await;
    run.cancel().await.unwrap();
    reaches(&run, Suspended).await;
    run.signal_named("go", &()).await.unwrap();
    assert_has(&reaches(&run, Parked).await, "step b failed after the pivot");
    run.retry().await.unwrap();
    reaches(&run, Completed).await;
    assert_eq!(world.tries(), "a pivot b b");
}

#[tokio::test(start_paused = true)]
async fn an_operator_decides_the_outcome_of_an_unknown_pivot() {
    for (resolution, state, tries) in [
        (Resolution::Done("0".into()), Completed, "a pivot pivot b"),
        (Resolution::Failed, Discarded, "a pivot pivot -a"),
    ] {
        let (world, run) = saga("a pivot b", &[("pivot", &[Unknown, Error])]).await;
        assert_has(&reaches(&run, Parked).await, &world.key(1));
        if state == Completed {
            world.work.resolve_workflow(run.id(), Resolution::Done("[]".into())).await.unwrap();
            assert_has(&reaches(&run, Parked).await, "does not decode");
        }
        world.work.resolve_workflow(run.id(), resolution).await.unwrap();
        reaches(&run, state).await;
        assert_eq!(world.tries(), tries);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_parent_waits_for_its_children_before_it_undoes_its_own_steps() {
    let world = World::new();
    world.fail("-c", &[Error]);
    let child =
        Workflow::new("child", |flow, steps: String| async move { sequence(flow, &steps).await });
    world.work.serve_workflow(world.add_steps(child)).await.unwrap();
    let parent = world.define(|flow| async move {
        step(&flow, "a", 0).await?;
        flow.child::<()>("child", &"plain").undo("-b").await?;
        flow.child::<()>("child", &"c go").await
    });
    let run = world.start(parent).await;
    reaches(&run, Suspended).await;
    run.cancel().await.unwrap();
    reaches(&run, Cancelled).await;
    assert_eq!(world.tries(), "a plain c -c -c -b -a");
}

#[tokio::test(start_paused = true)]
async fn a_step_that_stops_on_cancellation_does_not_hide_an_earlier_unknown_try() {
    for (first, tries) in [(Error, "a a"), (Unknown, "a a a -a")] {
        let (world, run) = saga("a", &[("a", &[first, Fault::AwaitCancel])]).await;
        pass(5).await;
        run.cancel().await.unwrap();
        reaches(&run, Cancelled).await;
        assert_eq!(world.tries(), tries);
    }
}
