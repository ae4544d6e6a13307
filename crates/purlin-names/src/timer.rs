//! A deadline on the node's clock that a stream can poll.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use purlin_core::{Clock, Instant};
use tokio::time::{Sleep, sleep};

/// Keeps one sleep alive between polls.
#[derive(Debug, Default)]
pub(crate) struct Timer(Option<(Instant, Pin<Box<Sleep>>)>);

impl Timer {
    /// Is ready once `clock` has reached `deadline`.
    pub(crate) fn poll_until(
        &mut self,
        cx: &mut Context<'_>,
        clock: &dyn Clock,
        deadline: Instant,
    ) -> Poll<()> {
        self.0.take_if(|(planned, _)| *planned != deadline);
        loop {
            let remaining = deadline.saturating_since(clock.now());
            if remaining.is_zero() {
                return Poll::Ready(());
            }
            // Sleep for at least the clock's resolution, so that the deadline has passed on waking.
            let remaining = remaining.max(Duration::from_millis(1));
            let (_, sleeping) =
                self.0.get_or_insert_with(|| (deadline, Box::pin(sleep(remaining))));
            ready!(sleeping.as_mut().poll(cx));
            self.0 = None;
        }
    }
}
