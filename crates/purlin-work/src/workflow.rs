//! Workflows: jobs that store the result of each step, and undo their steps if they fail.
//!
//! Most programs define a workflow with `#[purlin::workflow]`, which generates calls to this
//! module.
//!
//! A workflow's `run` function calls steps through a [`Flow`]. Each result is stored in a journal
//! under the step's name, and its key or occurrence. When `run` can only wait, the workflow is
//! suspended and frees its slot. Later `run` starts again from the top on any node, and stored
//! steps return their results without running. So `run` must await only the flow, and have no
//! effects.
//!
//! In reading order:
//! - `definition`: [`Workflow`] and [`StepOptions`]
//! - `flow`, `call` and `step`: what `run` and a step can do
//! - `journal` and `execution`: the pure core, which decides what runs next and how a claim ends
//! - `run` and `driver`: the shell, which polls `run`, runs steps and stores the journal
//! - `rehearsal`: the same core without the driver, and therefore without effects
//! - `wake`: workflows that wait for a signal or a timer that new code lacks
//! - `pin`: workflows that stay on the release that started them
//! - `handle`: signals, queries and parked workflows
//! - `signals`: the compile-time check of a workflow's signals

mod call;
mod definition;
mod driver;
mod execution;
mod flow;
mod handle;
mod journal;
mod pin;
mod rehearsal;
mod run;
mod signals;
mod step;
mod wake;

use std::sync::Arc;

use parking_lot::Mutex;
use purlin_work_engine::limits::DEFAULT_QUEUE;

#[doc(hidden)]
pub use self::flow::signal_name;
pub use self::{
    call::{Call, ChildCall, FlowError, FlowErrorKind, IntoDuration, SignalCall},
    definition::{StepOptions, Workflow},
    flow::Flow,
    handle::{Resolution, WorkflowHandle, keyed},
    rehearsal::{Finding, Rehearsal, rehearse},
    signals::{HasSignal, TypedHandle},
    step::Step,
};
use crate::{Job, Running, Work, WorkError, Worker};

/// The workflows that this node serves.
#[derive(Debug, Default)]
pub(crate) struct Registry(Mutex<Vec<Arc<Workflow>>>);

impl Registry {
    /// Drops the workflows. One that owns a [`Work`] would otherwise keep the store open.
    pub(crate) fn clear(&self) {
        let workflows = std::mem::take(&mut *self.0.lock());
        drop(workflows);
    }
}

impl Workflow {
    /// Checks the steps and options as [`Work::serve_workflow`] does, but without a store.
    ///
    /// # Errors
    /// The first invalid step or option.
    pub fn check(&self) -> Result<(), WorkError> {
        self.validate().map_err(WorkError::Invalid)?;
        self.kind.check(None)
    }
}

impl Work {
    /// Rehearses the unfinished workflows of this kind, and then runs those that fit on this node.
    ///
    /// The others stay on nodes with another [version](Workflow::version). Without such a node they
    /// are parked until one starts. A workflow whose signal or `sleep` this code lacks is woken.
    ///
    /// # Errors
    /// [`WorkError::Invalid`] if names clash or an undo is missing. Safe to repeat after any error.
    #[purlin_macros::compiled_once]
    pub async fn serve_workflow(&self, workflow: Workflow) -> Result<Rehearsal, WorkError> {
        workflow.validate().map_err(WorkError::Invalid)?;
        let release = workflow.release().map(str::to_owned);
        let workflow = Arc::new(release.as_deref().into_iter().fold(workflow, Workflow::version));
        // A changed type may leave the hash unchanged. Code that stops a workflow takes another
        // version, so that the old nodes are not excluded with it.
        let unfit = workflow.version.update(b"unfit");
        let nodes = Box::pin(self.serving_nodes(workflow.name())).await?;
        let (rehearsal, mut stranded) =
            Box::pin(self.exclude_unfit(&workflow, unfit.finish())).await?;
        let fits_all = rehearsal.stopped.is_empty() && rehearsal.pinned == 0;
        let version = if fits_all { workflow.version } else { unfit }.finish();
        let served = Arc::clone(&workflow);
        let handler = move |job: Job| -> Running { Box::pin(driver::drive(served.clone(), job)) };
        let kind = workflow.kind.clone().workflow().version(version);
        let mut worker = Worker::new();
        if let Some(limit) = workflow.at_once {
            worker =
                worker.at_once(kind.to_spec().queue.as_deref().unwrap_or(DEFAULT_QUEUE), limit);
        }
        self.register(worker.handler(kind, Arc::new(handler))).await?;
        Box::pin(self.wake_by_signal(&mut stranded)).await?;
        let newest = (release.is_some() || rehearsal.pinned > 0).then_some(0);
        let code = Arc::downgrade(&workflow);
        let deploy = wake::Deploy { code, version, nodes, stranded, newest };
        self.spawn(Box::pin(self.unowned().follow_deploy(deploy)));
        let mut registry = self.inner.workflows.0.lock();
        registry.retain(|other| other.name() != workflow.name());
        registry.push(workflow);
        Ok(rehearsal)
    }
}
