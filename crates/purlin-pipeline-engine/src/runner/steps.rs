//! Starts the steps of messages, within the rate limit.

use std::{
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use purlin_core::Instant as Time;
use purlin_guard::{Guard, Policy, Rate};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout},
};

use super::{
    attempt::{contain, rate_delay},
    shell::Ended,
};
use crate::{
    Message,
    core::{Core, Ticket},
    flow::Process,
    route::Routed,
};

/// The steps that start before the shell looks at its channels again.
const PER_TURN: usize = 1_024;
/// Steps that compute for longer than this run in tasks of their own, and so on all cores.
const HEAVY: Duration = Duration::from_micros(20);

pub(super) struct Steps {
    process: Arc<dyn Process<Vec<Routed>>>,
    rate: Option<Guard>,
    /// When the rate limit allows the next start, if it has refused one.
    pub(super) limited_until: Option<Time>,
    /// The steps that have started, and the count up to which they get tasks of their own.
    started: u64,
    heavy_until: u64,
}

impl Steps {
    pub(super) fn new(process: Arc<dyn Process<Vec<Routed>>>) -> Self {
        Self { process, rate: None, limited_until: None, started: 0, heavy_until: 0 }
    }

    pub(super) fn set_rate(&mut self, pipeline: &str, per_second: Option<u32>) {
        // A burst of a tenth of a second keeps the rate even.
        let rate = per_second.map(|rate| Rate::per_second(rate).burst(rate / 10));
        let guard = |rate| Guard::new(&format!("pipeline.{pipeline}"), Policy::new().rate(rate));
        (self.rate, self.limited_until) = (rate.map(guard), None);
    }

    pub(super) fn may_start(&self, core: &Core) -> bool {
        core.has_step() && self.limited_until.is_none()
    }

    pub(super) fn start(&mut self, core: &mut Core, now: Time, tasks: &mut JoinSet<Ended>) {
        self.limited_until = self.limited_until.filter(|until| *until > now);
        for _ in 0..PER_TURN {
            if !self.may_start(core) {
                return;
            }
            if let Some(Err(refusal)) = self.rate.as_ref().map(Guard::admit) {
                self.limited_until = rate_delay(&refusal).map(|delay| now + delay);
            } else if let Some(step) = core.next_step(now) {
                self.run(core, now, tasks, step);
            }
        }
    }

    /// Runs the steps here if they neither wait nor compute for long, because a task costs more than they do.
    fn run(
        &mut self,
        core: &mut Core,
        now: Time,
        tasks: &mut JoinSet<Ended>,
        (ticket, message): (Ticket, Message),
    ) {
        let process = Arc::clone(&self.process);
        let mut steps = Box::pin(contain(async move { process.run(&message).await }));
        self.started += 1;
        if self.started > self.heavy_until {
            let began = (self.started % 32 == 1).then(Instant::now);
            let polled = steps.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            if began.is_some_and(|began| began.elapsed() > HEAVY) {
                self.heavy_until = self.started + 255;
            }
            if let Poll::Ready(result) = polled {
                return core.processed(now, ticket, result);
            }
        }
        let limit = core.options.timeout;
        tasks.spawn(async move {
            let late = |_| Err(format!("no result within {limit:?}").into());
            Ended::Steps(ticket, timeout(limit, steps).await.unwrap_or_else(late))
        });
    }
}
