//! Workflows that stay on the release that started them.

use JobState::{Cancelled, Completed, Parked, Suspended};
use purlin_work::workflow::{Resolution, rehearse};

use super::*;

fn old(world: &World) -> Workflow {
    world.define(|flow| sequence(flow, "a go b")).pin("1")
}

fn new(world: &World) -> Workflow {
    world.define(|flow| sequence(flow, "a go c")).pin("2")
}

/// Serves release 2 on a second node, and then starts a workflow on the node of release 1. Returns
/// the second node's handle of it.
async fn waiting() -> (World, Handle) {
    let world = World::new();
    let second = world.node(2);
    second.serve_workflow(new(&world)).await.unwrap();
    let run = world.start(old(&world)).await;
    reaches(&run, Suspended).await;
    pass(11).await;
    (world, second.handle(run.id()).into())
}

async fn why(run: &Handle) -> String {
    let Ok(QueryResult::Why(why)) = run.work().query(Query::Why(run.id())).await else { panic!() };
    why.text
}

#[tokio::test(start_paused = true)]
async fn a_pinned_workflow_runs_only_on_the_release_that_started_it() {
    let world = World::new();
    world.work.serve_workflow(old(&world)).await.unwrap();
    let second = world.node(2);
    second.serve_workflow(new(&world)).await.unwrap();
    for (starter, sender) in [(&world.work, &second), (&second, &world.work)] {
        let run = WorkflowHandle::start(starter.job("flow", &0)).await.unwrap();
        reaches(&run, Suspended).await;
        // The node that sends the signal claims the workflow first.
        Handle::from(sender.handle(run.id())).signal_named("go", &()).await.unwrap();
        reaches(&run, Completed).await;
        assert_eq!(run.status().await.unwrap().attempt, 1);
    }
    assert_eq!(world.tries(), "a b a c");
}

#[tokio::test(start_paused = true)]
async fn a_check_passes_while_the_pinned_release_has_a_node() {
    let (world, run) = waiting().await;
    let export = run.work().export_workflows(None).await.unwrap();
    for check in [run.work().check_workflows(None).await, rehearse(&[new(&world)], &export).await] {
        let check = check.unwrap();
        assert!(check.passes() && check.pinned == 1, "{check}");
    }
    let Ok(QueryResult::Workflows(groups)) = run.work().query(Query::Workflows).await else {
        panic!()
    };
    assert_eq!(groups[0].nodes, ["n1"]);
}

#[tokio::test(start_paused = true)]
async fn a_missing_release_is_reported_and_parks_the_workflow_until_it_returns() {
    let (world, run) = waiting().await;
    world.work.drain(Duration::ZERO).await;
    let missing = "no node can continue it: it is pinned to release \"1\"";
    assert_has(&why(&run).await, missing);
    assert_has(&run.work().check_workflows(None).await.unwrap().stopped[0].reason, missing);
    run.signal_named("go", &()).await.unwrap();
    reaches(&run, Parked).await;
    assert_has(&why(&run).await, "pinned to release \"1\"");
    let third = world.node(3);
    third.serve_workflow(old(&world)).await.unwrap();
    reaches(&run, Completed).await;
    assert_eq!(world.tries(), "a b");
}

#[tokio::test(start_paused = true)]
async fn an_unpinned_workflow_continues_on_another_release() {
    for is_parked in [false, true] {
        let (world, run) = waiting().await;
        world.work.drain(Duration::ZERO).await;
        if is_parked {
            run.signal_named("go", &()).await.unwrap();
            reaches(&run, Parked).await;
        }
        run.work().resolve_workflow(run.id(), Resolution::Unpin).await.unwrap();
        if !is_parked {
            pass(30).await;
            run.signal_named("go", &()).await.unwrap();
        }
        reaches(&run, Completed).await;
        assert_eq!(world.tries(), "a c");
    }
}

#[tokio::test(start_paused = true)]
async fn another_release_undoes_a_cancelled_workflow_only_after_it_is_unpinned() {
    let (world, run) = waiting().await;
    world.work.drain(Duration::ZERO).await;
    run.cancel().await.unwrap();
    assert_has(&reaches(&run, Parked).await, "pinned");
    assert_eq!(world.tries(), "a");
    run.work().resolve_workflow(run.id(), Resolution::Unpin).await.unwrap();
    reaches(&run, Cancelled).await;
    assert_eq!(world.tries(), "a -a");
}

#[tokio::test(start_paused = true)]
async fn a_workflow_that_starts_again_is_pinned_to_the_release_that_runs_it() {
    let (world, run) = waiting().await;
    run.cancel().await.unwrap();
    reaches(&run, Cancelled).await;
    world.work.drain(Duration::ZERO).await;
    run.retry().await.unwrap();
    reaches(&run, Suspended).await;
    let third = world.node(3);
    assert_eq!(third.serve_workflow(old(&world)).await.unwrap().pinned, 1);
}
