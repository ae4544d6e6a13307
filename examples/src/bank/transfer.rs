//! A transfer between two accounts, as a workflow that an event starts.

use purlin::{
    ProcessManager,
    events::{DecisionError, Done, Scope},
    prelude::*,
    work::{
        JobError,
        workflow::{FlowError, Step},
    },
};
use serde::{Deserialize, Serialize};

use crate::account::{AccountHandle, Refused};

#[purlin::event(tag = from, tag = to)]
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TransferRequested {
    pub(crate) from: String,
    pub(crate) to: String,
    pub(crate) cents: u32,
}

/// Starts one workflow for each request. Its key is the position of the event.
pub(crate) fn manager(runs: TransferRuns) -> ProcessManager {
    ProcessManager::new("transfers").start(move |event, request: TransferRequested| {
        Some(runs.prepare(event.position(), event.id().into_owned(), request))
    })
}

pub(crate) struct Transfer {
    pub(crate) scope: Scope,
}

#[purlin::workflow(queue = "transfers", at_once = 100)]
impl Transfer {
    #[run]
    pub(crate) async fn run(
        &self,
        flow: &TransferFlow,
        cause: String,
        request: TransferRequested,
    ) -> Result<(), FlowError> {
        flow.take(cause.clone(), request.from, request.cents).await?;
        flow.give(cause, request.to, request.cents).await // An error here runs `give_back`.
    }

    #[step(undo = give_back, strict)]
    async fn take(
        &self,
        step: &Step,
        cause: String,
        from: String,
        cents: u32,
    ) -> Result<Taken, JobError> {
        let command = AccountHandle::of(&self.scope, &from).withdraw(cents);
        outcome(step, command.causation(&cause).once(step.key()).await)?;
        Ok((cause, from, cents))
    }

    async fn give_back(&self, step: &Step, (cause, from, cents): Taken) -> Result<(), JobError> {
        self.give(step, cause, from, cents).await
    }

    #[step(strict)]
    async fn give(
        &self,
        step: &Step,
        cause: String,
        to: String,
        cents: u32,
    ) -> Result<(), JobError> {
        let command = AccountHandle::of(&self.scope, to).deposit(cents);
        outcome(step, command.causation(cause).once(step.key()).await)
    }
}

/// The cause, the account and the cents of a withdrawal.
type Taken = (String, String, u32);

fn outcome(step: &Step, done: Result<Done, DecisionError<Refused>>) -> Result<(), JobError> {
    done.map(drop).map_err(|error| match error {
        DecisionError::Refused(why) => JobError::discard(why),
        _ if error.outcome() == Outcome::Unknown => step.unknown(error),
        _ => error.to_string().into(),
    })
}
