//! Steps, timers, signals, queries, children and restarts.

use JobState::{Cancelled, Completed, Parked, Suspended};
use purlin_work::workflow::FlowErrorKind;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_step_is_retried_under_one_key_and_a_stored_step_does_not_run_again() {
    let world = World::new();
    world.fail("b", &[Fault::Snooze, Fault::Snooze, Fault::Error]);
    let run = world.start(world.define(|flow| sequence(flow, "a b a"))).await;
    reaches(&run, Completed).await;
    assert_eq!(world.tries(), "a b b b b a");
    assert_eq!(world.key(1), world.key(4));
    assert_ne!(world.key(0), world.key(5));
}

#[tokio::test(start_paused = true)]
async fn a_repeated_key_parks_instead_of_returning_the_other_result() {
    let world = World::new();
    let workflow = world.define(|flow| async move {
        step(&flow, "plain", 0).key("é/1").await?;
        step(&flow, "plain", 1).key("é/1").await
    });
    assert_has(&reaches(&world.start(workflow).await, Parked).await, "called twice");
    assert_has(&world.key(0), "/plain/%C3%A9%2F1");
}

#[tokio::test(start_paused = true)]
async fn a_wait_does_not_abandon_a_running_step() {
    let world = World::new();
    let workflow = world.define(|flow| async move {
        tokio::try_join!(flow.signal_named::<u8>("go"), step(&flow, "a", 20), flow.sleep("5s"))
    });
    let run = world.start(workflow).await;
    reaches(&run, Suspended).await;
    run.signal_named("go", &7).await.unwrap();
    assert_eq!(reaches(&run, Completed).await, "[7,20,null]");
    assert_eq!(world.tries(), "a");
}

#[tokio::test(start_paused = true)]
async fn parallel_branches_keep_their_own_results_after_a_suspension() {
    let world = World::new();
    let workflow = world.define(|flow| async move {
        let flow = &flow;
        let branch = |n| async move { step(flow, "strict", step(flow, "a", n).await?).await };
        let results = flow.join_all([9, 1, 4].map(branch)).await?;
        flow.sleep("1s").await.map(|()| results)
    });
    assert_eq!(reaches(&world.start(workflow).await, Completed).await, "[9,1,4]");
    assert_eq!(world.tries(), "a a a strict strict strict");
}

#[tokio::test(start_paused = true)]
async fn a_race_keeps_its_winner_after_the_losers_have_ended() {
    let world = World::new();
    let workflow = world.define(|flow| async move {
        let winner = tokio::select! {
            biased;
            _ = step(&flow, "plain", 10) => "step",
            _ = flow.sleep("5s") => "long timer",
            _ = flow.sleep("2s") => "short timer",
        };
        flow.sleep("1m").await.map(|()| winner)
    });
    assert_eq!(reaches(&world.start(workflow).await, Completed).await, r#""short timer""#);
}

#[tokio::test(start_paused = true)]
async fn a_signal_counts_if_it_was_sent_in_time_although_it_is_read_late() {
    for (sent_after, expected) in
        [(3, r#"{"Ok":7}"#), (8, r#"{"Err":true}"#), (99, r#"{"Err":true}"#)]
    {
        let world = World::new();
        let workflow = world.define(|flow| async move {
            let wait = flow.signal_named::<u8>("go").within("5s");
            let (signal, _) = tokio::join!(wait, step(&flow, "a", 20));
            Ok(signal.map_err(|error| error.kind() == FlowErrorKind::TimedOut))
        });
        let run = world.start(workflow).await;
        pass(sent_after).await;
        assert_eq!(run.signal_named("go", &7).await.is_ok(), sent_after < 20);
        assert_eq!(reaches(&run, Completed).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_signal_of_the_wrong_type_is_kept_in_the_journal_and_the_wait_continues() {
    let world = World::new();
    let run = world.start(world.define(|flow| flow.signal_named::<u8>("go"))).await;
    run.signal_named("go", &"seven").await.unwrap();
    reaches(&run, Suspended).await;
    assert_eq!(run.journal().await.unwrap()[1].input.as_deref(), Some(r#""seven""#));
    run.signal_named("go", &7).await.unwrap();
    assert_eq!(reaches(&run, Completed).await, "7");
}

#[tokio::test(start_paused = true)]
async fn time_ids_and_random_numbers_are_the_same_after_a_suspension() {
    let world = World::new();
    let workflow = world.define(|flow| async move {
        let drawn = (flow.now().await?, flow.random().await?, flow.new_id().await?);
        flow.expose("drawn", &drawn);
        let later = purlin_core::WallTime::from_millis(drawn.0.as_millis() + 9_000);
        flow.sleep_until(later).await.map(|()| drawn)
    });
    let run = world.start(workflow).await;
    reaches(&run, Suspended).await;
    let drawn = world.node(2).query_workflow(run.id(), "drawn").await.unwrap();
    assert_eq!(reaches(&run, Completed).await, *drawn);
    assert_has(&run.query::<u8>("draw").await.unwrap_err().to_string(), r#"it has ["drawn"]"#);
}

#[tokio::test(start_paused = true)]
async fn a_restart_empties_the_journal_and_keeps_the_waiting_signals() {
    let world = World::new();
    let workflow = Workflow::new("flow", |flow, digits: u64| async move {
        step(&flow, "plain", 2).await?;
        match flow.signal_named::<u64>("digit").await? {
            0 => Ok(digits),
            digit => flow.restart_with(&(digits * 10 + digit)).await,
        }
    });
    let run = world.start(world.add_steps(workflow)).await;
    for digit in [1, 2, 3, 0] {
        run.signal_named("digit", &digit).await.unwrap();
    }
    assert_eq!(reaches(&run, Completed).await, "123");
    assert_eq!(run.journal().await.unwrap().len(), 2);
    assert_ne!(world.key(0), world.key(1));
}

#[tokio::test(start_paused = true)]
async fn children_run_in_the_only_slot_while_their_parent_waits() {
    let world = World::new();
    let child = Workflow::new("child", |flow, seconds| step(&flow, "a", seconds));
    world.work.serve_workflow(world.add_steps(child).at_once(1)).await.unwrap();
    let parent =
        world.define(|flow| flow.join_all([3, 1, 2].map(|n| flow.child::<u64>("child", &n))));
    assert_eq!(reaches(&world.start(parent).await, Completed).await, "[3,1,2]");
    assert_eq!(world.tries(), "a a a");
}

#[tokio::test(start_paused = true)]
async fn a_draining_node_finishes_its_step_and_hands_over_the_rest() {
    let world = World::new();
    let workflow = world.define(|flow| async move {
        step(&flow, "a", 5).await?;
        step(&flow, "b", 20).await
    });
    let run = world.start(workflow.clone()).await;
    pass(1).await;
    world.work.drain(Duration::from_secs(10)).await;
    let other = world.node(2);
    other.serve_workflow(workflow).await.unwrap();
    reaches(&run, Completed).await;
    assert_eq!(world.tries(), "a b");
}

#[tokio::test(start_paused = true)]
async fn a_workflow_that_cannot_continue_is_parked_and_can_still_be_undone() {
    let causes =
        ["run panicked", "outside its flow", "no step `typo`", "exceeds limit", "restart_with"];
    for cause in causes {
        let world = World::new();
        let workflow = Workflow::new("flow", move |flow, _: u8| async move {
            step(&flow, "a", 0).await?;
            for _ in 0..20 {
                match cause {
                    "run panicked" => panic!("planned panic"),
                    "outside its flow" => std::future::pending().await,
                    "exceeds limit" => flow.step::<Value>("text", &300_000).await?,
                    "restart_with" => flow.step("text", &100_000).await?,
                    _ => flow.step("typo", &0).await?,
                };
            }
            Ok(())
        });
        let text = |_, length| async move { Ok("x".repeat(length)) };
        let run = world.start(world.add_steps(workflow).step(StepOptions::new("text"), text)).await;
        assert_has(&reaches(&run, Parked).await, cause);
        run.cancel().await.unwrap();
        reaches(&run, Cancelled).await;
        assert_eq!(world.tries(), "a -a");
    }
}

#[tokio::test(start_paused = true)]
async fn an_encrypted_workflow_stores_no_input_or_result_of_a_step_in_the_clear() {
    let world = World::new();
    let workflow = Workflow::new("flow", |flow, card: Value| async move {
        if card == 0 {
            return flow.restart_with(&"secret").await;
        }
        let card: String = flow.step("strict", &card).await?;
        flow.signal_named::<()>("go").await.map(|()| card.len())
    });
    let workflow = world.add_steps(workflow).options(|kind| kind.encrypted());
    let run = world.start(workflow.clone()).await;
    reaches(&run, Suspended).await;
    let export = world.work.export_workflows(None).await.unwrap();
    assert!(export.contains("strict") && !export.contains("secret"), "{export}");
    assert!(world.work.check_exported(&export).await.unwrap().passes());
    assert_eq!(purlin_work::workflow::rehearse(&[workflow], &export).await.unwrap().unchecked, 1);
    let numeric = Workflow::new("flow", |flow, _: u8| flow.now());
    let reason = world.node(2).serve_workflow(numeric).await.unwrap().stopped.remove(0).reason;
    assert!(reason.contains("decode") && !reason.contains("secret"), "{reason}");
    run.signal_named("go", &()).await.unwrap();
    assert_eq!(reaches(&run, Completed).await, "6");
}

#[tokio::test(start_paused = true)]
async fn an_invalid_definition_is_refused() {
    let world = World::new();
    for (options, problem) in [
        (StepOptions::new("a"), "defined twice"),
        (StepOptions::new("d").undo("-d"), "no undo `-d`"),
        (StepOptions::new("d").undo("-a").pivot(), "never undone"),
        (StepOptions::new("d").tries(0), "above zero"),
    ] {
        let workflow = world.define(|flow| flow.now()).step(options, |_, ()| async { Ok(()) });
        assert_has(&world.work.serve_workflow(workflow).await.unwrap_err().to_string(), problem);
    }
}
