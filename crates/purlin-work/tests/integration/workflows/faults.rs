//! Obvious code with an unknown outcome, a fault, or a changing order of calls.

#![expect(clippy::unused_async, reason = "the macros require async methods")]

use std::{
    error::Error,
    io,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use JobState::{Cancelled, Completed, Discarded, Parked, Suspended};
use purlin_core::Outcome;
use purlin_guard::{AttemptError, Classified, Guard, GuardError, Policy};
use purlin_work::{Kind, StoreError, Unique, WorkError};

use super::*;

#[derive(Debug, thiserror::Error)]
#[error("the payment failed")]
struct PaymentError(#[from] WorkError);

#[derive(Debug, thiserror::Error)]
#[error("declined")]
struct Declined;

impl AttemptError for Declined {
    fn outcome(&self) -> Outcome {
        Outcome::NotDone
    }
}

async fn pay() -> Result<(), PaymentError> {
    Err(WorkError::from(StoreError::Unknown("no reply".into())).into())
}

struct Checkout;

#[purlin_macros::workflow(crate = purlin_work)]
impl Checkout {
    #[run]
    async fn run(&self, flow: &CheckoutFlow, case: String) -> Result<(), FlowError> {
        if case == "returned" { flow.charge_typed().await } else { flow.charge(case).await }
    }

    #[step(undo = refund, tries = 1)]
    async fn charge(&self, case: String) -> Result<(), JobError> {
        let bank = Guard::new("bank", Policy::new().deadline(Duration::from_millis(20)));
        match case.as_str() {
            "late" => bank.call(std::future::pending::<io::Result<()>>).await?,
            "declined" => bank.call(|| async { Err::<(), _>(Declined) }).await?,
            "source" => pay().await?,
            "boxed" => pay().await.map_err(Box::<dyn Error + Send + Sync>::from)?,
            _ => async { Err::<(), _>(WorkError::Overloaded) }.await?,
        }
        Ok(())
    }

    #[step(undo = refund, tries = 1)]
    async fn charge_typed(&self) -> Result<(), PaymentError> {
        pay().await
    }

    #[undo(tries = 1)]
    async fn refund(&self) -> Result<(), JobError> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_question_mark_keeps_the_outcome_and_the_sources_of_an_error() {
    let world = World::new();
    let checkout = CheckoutRuns::serve(&world.work, Checkout).await.unwrap();
    for (case, state, error) in [
        ("late", Parked, "no result within"),
        ("source", Parked, "the payment failed: no reply"),
        ("boxed", Parked, "the payment failed: no reply"),
        ("returned", Parked, "the payment failed: no reply"),
        ("declined", Discarded, "step charge failed: declined"),
        ("overloaded", Discarded, "step charge failed: too many"),
    ] {
        let run = checkout.start(case, case.to_owned()).await.unwrap();
        assert_has(&reaches(&run, state).await, error);
    }
}

#[test]
fn the_outcome_reaches_a_job_error_without_the_macros() {
    let unknown = || WorkError::from(StoreError::Unknown("no reply".into()));
    for (error, outcome) in [
        (JobError::from(unknown()), Outcome::Unknown),
        (io::Error::other(unknown()).into(), Outcome::Unknown),
        (JobError::retry_after(Duration::ZERO, unknown()), Outcome::Unknown),
        (GuardError::Failed(io::Error::other("reset")).into(), Outcome::Unknown),
        (GuardError::Failed(Classified::NotDone("refused")).into(), Outcome::NotDone),
        ("text".into(), Outcome::NotDone),
    ] {
        assert_eq!(error.outcome(), outcome, "{error:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_fault_of_the_program_parks_the_workflow_and_undoes_nothing() {
    for cause in
        ["not a duration", "needs a key", "no number NaN", "its input", "cannot start child"]
    {
        let world = World::new();
        let workflow = Workflow::new("flow", move |flow, _: u8| async move {
            step(&flow, "a", 0).await?;
            match cause {
                "not a duration" => flow.sleep("1 hour").await,
                "needs a key" => flow.sleep("1h30m").key("").await,
                "no number NaN" => flow.step("plain", &f64::NAN).await,
                "its input" => flow.step("typed", &"text").await,
                _ => flow.child("c", &0).options(&Kind::new("c").unique(Unique::by(&["x"]))).await,
            }
        });
        let typed = |_, _: u8| async { Ok(()) };
        let run =
            world.start(world.add_steps(workflow).step(StepOptions::new("typed"), typed)).await;
        assert_has(&reaches(&run, Parked).await, cause);
        assert_eq!(world.tries(), "a");
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_that_a_cancellation_stopped_is_not_started_again() {
    for (name, state, tries) in
        [("a", Parked, "a"), ("keyed", Cancelled, "keyed -keyed"), ("plain", Cancelled, "plain")]
    {
        let world = World::new();
        world.fail(name, &[Fault::KilledByCancel]);
        let workflow = Workflow::new("flow", move |flow, _: u8| sequence(flow, name));
        let run = world.start(world.add_steps(workflow)).await;
        pass(1).await;
        run.cancel().await.unwrap();
        reaches(&run, state).await;
        assert_eq!(world.tries(), tries);
        if state == Parked {
            run.retry().await.unwrap();
            reaches(&run, Cancelled).await;
            assert_eq!(world.tries(), "a a -a");
        }
    }
}

/// Returns the items in another order after the first call, as a `HashMap` may.
fn items(is_rerun: &AtomicBool) -> [u64; 3] {
    if is_rerun.swap(true, Relaxed) { [3, 1, 2] } else { [1, 2, 3] }
}

#[tokio::test(start_paused = true)]
async fn repeated_steps_are_matched_by_their_input_or_park() {
    for (waits_after, state, ending, tries) in [
        (3, Completed, "[3,1,2]", "a a a"),
        (2, Parked, "another order", "a a"),
        (1, Parked, "another order", "a"),
    ] {
        let (world, is_rerun) = (World::new(), AtomicBool::new(false));
        let workflow = Workflow::new("flow", move |flow: Flow, _: u8| {
            let items = items(&is_rerun);
            async move {
                let mut results = Vec::new();
                for item in items {
                    results.push(step(&flow, "a", item).await?);
                    if results.len() == waits_after {
                        flow.sleep("1m").await?;
                    }
                }
                Ok(results)
            }
        });
        let run = world.start(world.add_steps(workflow)).await;
        assert_has(&reaches(&run, state).await, ending);
        assert_eq!(world.tries(), tries);
    }
}

struct Packing(AtomicBool);

#[purlin_macros::workflow(crate = purlin_work)]
impl Packing {
    #[run]
    async fn run(&self, flow: &PackingFlow) -> Result<(), FlowError> {
        for item in items(&self.0) {
            assert_eq!(flow.pack(item).await?, item);
            flow.signal_named::<()>("go").await?;
        }
        Ok(())
    }

    #[step]
    async fn pack(&self, item: u64) -> Result<u64, JobError> {
        Ok(item)
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_in_a_loop_never_receives_the_result_of_another_item() {
    let world = World::new();
    let packing = PackingRuns::serve(&world.work, Packing(false.into())).await.unwrap();
    let run = packing.start(1).await.unwrap();
    reaches(&run, Suspended).await;
    run.signal_named("go", &()).await.unwrap();
    assert_has(&reaches(&run, Parked).await, "another order");
}

#[tokio::test(start_paused = true)]
async fn a_step_that_finishes_on_cancellation_runs_once_and_is_undone() {
    let world = World::new();
    let copy = |step: Step, ()| async move {
        tokio::select! {
            () = step.cancelled() => Err(step.unknown("killed")),
            () = pass(5) => Ok(()),
        }
    };
    let options = StepOptions::new("copy").undo("-a").finish_on_cancel();
    let workflow = world.define(|flow| flow.step::<()>("copy", &())).step(options, copy);
    let run = world.start(workflow).await;
    pass(1).await;
    run.cancel().await.unwrap();
    reaches(&run, Cancelled).await;
    assert_eq!(world.tries(), "-a");
}
