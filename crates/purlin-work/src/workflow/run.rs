//! Polls a workflow's `run` function.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures_util::{future::BoxFuture, task::AtomicWaker};
use parking_lot::Mutex;
use purlin_work_engine::{Ending, Json};

use super::{Flow, execution::Execution};
use crate::error::panic_message;

pub(super) struct Run {
    pub(super) flow: Flow,
    /// Returns how the workflow ends, or why this code does not fit.
    future: BoxFuture<'static, Result<Ending, String>>,
    wakeup: Arc<Wakeup>,
}

/// Records that `run` can continue. Without it, a combinator that yields would look like a wait.
struct Wakeup {
    is_set: AtomicBool,
    driver: AtomicWaker,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, Ordering::Release);
        self.driver.wake();
    }
}

impl Run {
    /// Runs `run` as far as the journal has results, and checks that the code fits the journal.
    pub(super) fn start(execution: Execution, args: Json) -> Self {
        let function = Arc::clone(&execution.workflow.run);
        let flow = Flow(Arc::new(Mutex::new(execution)));
        let context = flow.clone();
        let future = Box::pin(async move {
            let future = function(context, &args)
                .map_err(|error| format!("the arguments do not decode: {error}"))?;
            match future.await {
                Ok(Ok(result)) => Ok(Ending::Complete { result: result.into() }),
                Ok(Err(error)) => Err(format!("the result does not encode as JSON: {error}")),
                Err(error) => Ok(Ending::Discard { error: error.message }),
            }
        });
        let wakeup = Arc::new(Wakeup { is_set: AtomicBool::new(true), driver: AtomicWaker::new() });
        let mut run = Self { flow, future, wakeup };
        run.advance();
        run.flow.0.lock().check_fit();
        run
    }

    /// Delivers results and polls `run` until it returns or needs a new result.
    pub(super) fn advance(&mut self) {
        let waker = Waker::from(Arc::clone(&self.wakeup));
        while self.flow.0.lock().is_forward() {
            if !self.wakeup.is_set.swap(false, Ordering::AcqRel) {
                let Some(call) = self.flow.0.lock().deliver_next() else { return };
                call.wake();
                continue;
            }
            let poll = || self.future.as_mut().poll(&mut Context::from_waker(&waker));
            let polled = catch_unwind(AssertUnwindSafe(poll));
            let mut execution = self.flow.0.lock();
            match polled {
                Ok(Poll::Pending) => {}
                Ok(Poll::Ready(Ok(ending))) => execution.close(ending),
                Ok(Poll::Ready(Err(reason))) => execution.decline(reason),
                Err(panic) => {
                    execution.decline(format!("run panicked: {}", panic_message(&*panic)))
                }
            }
        }
    }

    /// Is ready when a future outside the flow has woken `run`.
    pub(super) fn poll_woken(&mut self, context: &Context<'_>) -> Poll<()> {
        self.wakeup.driver.register(context.waker());
        match self.wakeup.is_set.load(Ordering::Acquire) && self.flow.0.lock().is_forward() {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    }
}
