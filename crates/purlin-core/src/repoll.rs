//! Polls a future again at once if it woke itself.
//!
//! `FuturesUnordered` and `Shared` wake their own task in most polls. tokio treats that as a yield,
//! and wakes a second thread to take the task. For a single request, that costs more than its work.

use std::{
    future::{Future, poll_fn},
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Wake, Waker},
};

/// After this many polls in a row, the task yields to other tasks.
const POLLS_MAX: usize = 3;

#[derive(Default)]
struct Relay(Mutex<State>);

#[derive(Default)]
struct State {
    is_woken: bool,
    /// The task's waker. Unset during a poll.
    task: Option<Waker>,
}

impl Relay {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let task = std::mem::replace(&mut *self.lock(), State { is_woken: true, task: None }).task;
        task.into_iter().for_each(Waker::wake);
    }
}

/// Runs `future`, and handles a wake-up during a poll without the scheduler.
pub fn repolled<F: Future + Unpin>(mut future: F) -> impl Future<Output = F::Output> {
    let relay = Arc::new(Relay::default());
    let waker = Waker::from(Arc::clone(&relay));
    poll_fn(move |context| {
        for _ in 0..POLLS_MAX {
            *relay.lock() = State::default();
            if let ready @ Poll::Ready(_) =
                Pin::new(&mut future).poll(&mut Context::from_waker(&waker))
            {
                return ready;
            }
            let mut state = relay.lock();
            if !state.is_woken {
                state.task = Some(context.waker().clone());
                return Poll::Pending;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    /// Returns the result of one poll of a future that wakes itself `times` times, and whether the
    /// task was woken.
    fn poll_after(mut times: usize) -> (Poll<()>, bool) {
        let future = poll_fn(|context| {
            let Some(left) = times.checked_sub(1) else { return Poll::Ready(()) };
            times = left;
            context.waker().wake_by_ref();
            Poll::Pending
        });
        let task = Arc::new(Relay::default());
        let waker = Waker::from(Arc::clone(&task));
        let result = pin!(repolled(future)).poll(&mut Context::from_waker(&waker));
        (result, task.lock().is_woken)
    }

    #[test]
    fn a_future_that_wakes_itself_does_not_wake_the_task() {
        assert_eq!(poll_after(POLLS_MAX - 1), (Poll::Ready(()), false));
    }

    #[test]
    fn a_future_that_keeps_waking_itself_yields() {
        assert_eq!(poll_after(POLLS_MAX), (Poll::Pending, true));
    }
}
