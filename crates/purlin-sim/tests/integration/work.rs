//! Workflows in virtual time, and the deliberate bugs that the scenarios for jobs must detect.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin::work::{
    JobError,
    workflow::{FlowError, Step},
};
use purlin_sim::{
    Failure, World, ms,
    scenarios::{self, RunOptions},
    secs,
    time::EPOCH,
};
use purlin_work_engine::sabotage::Sabotage;

const DAY: Duration = secs(24 * 3_600);

#[derive(Clone, Default)]
struct Trial {
    /// Each mail, with the day on which it was sent.
    sent: Arc<Mutex<Vec<String>>>,
}

#[purlin::workflow]
impl Trial {
    #[run]
    async fn run(&self, flow: &TrialFlow, user: String) -> Result<(), FlowError> {
        flow.mail(format!("welcome, {user}")).await?;
        flow.sleep("5d").await?;
        flow.mail("two days left".to_owned()).await?;
        if flow.signal_named::<()>("paid").within("2d").await.is_err() {
            flow.mail("the trial has ended".to_owned()).await?;
        }
        Ok(())
    }

    #[step]
    async fn mail(&self, step: &Step, text: String) -> Result<(), JobError> {
        tokio::time::sleep(ms(200)).await;
        let elapsed = ms(step.job().work().clock().wall().as_millis() - EPOCH.as_millis());
        self.sent.lock().push(format!("day {}: {text}", elapsed.as_secs() / DAY.as_secs()));
        Ok(())
    }
}

#[test]
fn a_week_long_workflow_keeps_its_timers_across_power_losses() -> Result<(), Failure> {
    let (mut world, trial) = (World::builder(1).latency(ms(20), ms(20)).build(), Trial::default());
    let sent = Arc::clone(&trial.sent);
    world.start_running("a", move |node| {
        let trial = trial.clone();
        async move {
            let trials = TrialRuns::serve(node.workflows(), trial).await.unwrap();
            // After a restart, the key finds the existing workflow.
            trials.start("ada", "Ada".to_owned()).await.unwrap();
        }
    })?;
    for day in 0..=8 {
        world.run_for(secs(15))?;
        if day % 3 == 0 {
            world.power_off("a").restart("a")?;
        }
        world.advance_wall_clocks(DAY);
    }
    let expected = ["day 0: welcome, Ada", "day 5: two days left", "day 7: the trial has ended"];
    assert_eq!(*sent.lock(), expected);
    Ok(())
}

/// Runs seeds until one violates `guarantee`. That seed must pass without the bug.
fn assert_detected(sabotage: Sabotage, guarantee: &str) {
    let scenario = scenarios::find("work-embedded").unwrap();
    let run = |seed| scenario.run(RunOptions { seed, steps: scenario.steps });
    Sabotage::select(Some(sabotage));
    let seed = (1..=200).find(|seed| run(*seed).is_err_and(|it| it.what().contains(guarantee)));
    Sabotage::select(None);
    run(seed.expect("a seed detects the bug")).unwrap();
}

#[test]
fn a_claim_without_a_fence_is_detected() {
    assert_detected(Sabotage::ClaimWithoutFence, "only the latest claim commits");
}

#[test]
fn an_acknowledgement_before_the_flush_is_detected() {
    assert_detected(Sabotage::AcknowledgeBeforeStore, "an acknowledged write is stored once");
}

#[test]
fn a_slot_that_is_released_twice_is_detected() {
    assert_detected(Sabotage::SlotReleasedTwice, "concurrency limits hold");
}
