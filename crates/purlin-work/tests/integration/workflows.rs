//! Workflows on an in-memory store with paused time, so every test is deterministic.

mod deploys;
mod faults;
mod flushes;
mod macros;
mod pins;
mod sagas;
mod steps;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use purlin_core::{Clock, Incarnation, NodeId, NodeName, Rng};
use purlin_work::{
    JobError, Keys, Settings, Work,
    engine::{JobState, Query, QueryResult},
    store::{EmbeddedStore, Store},
    testing::TestClock,
    workflow::{Call, Flow, FlowError, Step, StepOptions, Workflow, WorkflowHandle},
};
use serde_json::Value;

type Handle = WorkflowHandle<Value>;

/// What the next try of a step or undo does instead of succeeding.
#[derive(Debug, Clone, Copy)]
enum Fault {
    Error,
    Refusal,
    Unknown,
    Panic,
    Hang,
    Snooze,
    AwaitCancel,
    KilledByCancel,
}

/// A store, a node, and steps that record their tries.
struct World {
    store: Arc<dyn Store>,
    clock: Arc<dyn Clock>,
    work: Work,
    steps: Arc<Mutex<Steps>>,
}

#[derive(Debug, Default)]
struct Steps {
    faults: Vec<(&'static str, Fault)>,
    /// The name, idempotency key and input of each try.
    tries: Vec<(String, String, Value)>,
}

impl World {
    fn new() -> Self {
        let clock: Arc<dyn Clock> = Arc::new(TestClock::new());
        let store: Arc<dyn Store> = Arc::new(EmbeddedStore::in_memory(clock.clone()));
        Self { work: start_node(&store, &clock, 1), store, clock, steps: Arc::default() }
    }

    fn node(&self, number: u64) -> Work {
        start_node(&self.store, &self.clock, number)
    }

    fn fail(&self, step: &'static str, faults: &[Fault]) {
        self.steps.lock().faults.extend(faults.iter().map(|fault| (step, *fault)));
    }

    /// Defines the kind `flow`. Each step takes as many seconds as its input, and returns the
    /// input.
    fn define<R: serde::Serialize, F: Future<Output = Result<R, FlowError>> + Send + 'static>(
        &self,
        run: fn(Flow) -> F,
    ) -> Workflow {
        self.add_steps(Workflow::new("flow", move |flow, _: Value| run(flow)))
    }

    fn add_steps(&self, mut workflow: Workflow) -> Workflow {
        let steps = self.steps.clone();
        let body = move |step, input| perform(steps.clone(), step, input);
        let options = |name: &str| StepOptions::new(name).tries(2).timeout(Duration::from_secs(30));
        for name in ["a", "b", "c", "keyed"] {
            let undo = options(&format!("-{name}"));
            workflow = workflow
                .step(options(name).undo(format!("-{name}")), body.clone())
                .undo(if name == "keyed" { undo.by_key() } else { undo }, body.clone());
        }
        [options("plain"), options("strict").strict(), options("pivot").pivot()]
            .into_iter()
            .fold(workflow, |workflow, options| workflow.step(options, body.clone()))
    }

    async fn start(&self, workflow: Workflow) -> Handle {
        self.work.serve_workflow(workflow).await.unwrap();
        WorkflowHandle::start(self.work.job("flow", &0)).await.unwrap()
    }

    /// Returns the names of the tries so far.
    fn tries(&self) -> String {
        let steps = self.steps.lock();
        steps.tries.iter().map(|(name, ..)| name.as_str()).collect::<Vec<_>>().join(" ")
    }

    fn key(&self, position: usize) -> String {
        self.steps.lock().tries[position].1.clone()
    }
}

fn start_node(store: &Arc<dyn Store>, clock: &Arc<dyn Clock>, number: u64) -> Work {
    let node = NodeId::new(NodeName::parse(&format!("n{number}")).unwrap(), Incarnation(1));
    let mut settings = Settings::new(node, clock.clone(), Rng::from_seed(number));
    settings.keys = Keys::parse(&"0123456789abcdef".repeat(4)).unwrap();
    Work::start(store.clone(), settings)
}

async fn perform(steps: Arc<Mutex<Steps>>, step: Step, input: Value) -> Result<Value, JobError> {
    let fault = {
        let mut steps = steps.lock();
        steps.tries.push((step.name().to_owned(), step.key().to_owned(), input.clone()));
        let position = steps.faults.iter().position(|(name, _)| *name == step.name());
        position.map(|position| steps.faults.remove(position).1)
    };
    if let Some(seconds @ 1..) = input.as_u64() {
        pass(seconds).await;
    }
    match fault {
        None => Ok(input),
        Some(Fault::Error) => Err("unreachable".into()),
        Some(Fault::Refusal) => Err(JobError::discard("refused")),
        Some(Fault::Unknown) => Err(step.unknown("no reply")),
        Some(Fault::Panic) => panic!("planned panic"),
        Some(Fault::Hang) => std::future::pending().await,
        Some(Fault::AwaitCancel) => {
            step.cancelled().await;
            Err(JobError::cancel("stopped early"))
        }
        Some(Fault::KilledByCancel) => {
            step.cancelled().await;
            Err(step.unknown("killed"))
        }
        Some(Fault::Snooze) => Err(JobError::snooze(Duration::from_secs(1))),
    }
}

fn step(flow: &Flow, name: &str, seconds: u64) -> Call<u64> {
    flow.step(name, &seconds)
}

/// Runs the steps in `names` one after the other. `go` waits for the signal with that name.
async fn sequence(flow: Flow, names: &str) -> Result<(), FlowError> {
    for name in names.split(' ') {
        match name {
            "go" => flow.signal_named("go").await?,
            _ => _ = step(&flow, name, 0).await?,
        }
    }
    Ok(())
}

async fn pass(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

/// Waits for `state`, checks the engine's invariants, and returns the result or the error.
async fn reaches<R>(workflow: &WorkflowHandle<R>, state: JobState) -> String {
    for _ in 0..200 {
        pass(1).await;
        let job = workflow.status().await.unwrap();
        if job.state == state {
            let violations = workflow.work().query(Query::Violations).await.unwrap();
            assert_eq!(violations, QueryResult::Violations(Vec::new()));
            return job.result.map(|json| json.to_string()).or(job.error).unwrap_or_default();
        }
    }
    panic!("not {state}: {:?}\n{:#?}", workflow.status().await, workflow.journal().await);
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}
