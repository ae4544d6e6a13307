//! Starts the steps of messages, within the rate limit.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use purlin_core::Instant as Time;
use purlin_guard::{Guard, Policy, Rate};
use tokio::{task::JoinSet, time::Instant};

use super::{
    attempt::{contain, panicked, rate_delay},
    inline::Inline,
    shell::Ended,
};
use crate::{
    Message,
    core::Core,
    process::{Dispatch, Routes, Started, TimeLimit},
};

/// The steps that start before the shell looks at its channels again.
const PER_TURN: usize = 1_024;

pub(super) struct Steps {
    process: Arc<dyn Dispatch>,
    rate: Option<Guard>,
    /// When the rate limit allows the next start, if it has refused one.
    pub(super) limited_until: Option<Time>,
    inline: Inline,
}

impl Steps {
    pub(super) fn new(process: Arc<dyn Dispatch>) -> Self {
        Self { process, rate: None, limited_until: None, inline: Inline::default() }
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
        let limit = TimeLimit { began: Instant::now(), length: core.options.timeout };
        for _ in 0..PER_TURN {
            if !self.may_start(core) {
                return;
            }
            if let Some(Err(refusal)) = self.rate.as_ref().map(Guard::admit) {
                self.limited_until = rate_delay(&refusal).map(|delay| now + delay);
            } else if let Some((ticket, message, spare)) = core.next_step(now) {
                match self.run(message, &limit, spare) {
                    Started::Ended(result) => core.processed(now, ticket, result),
                    Started::Waiting(rest) => {
                        tasks.spawn(async move { Ended::Steps(ticket, contain(rest).await) });
                    }
                }
            }
        }
    }

    fn run(&mut self, message: &Message, limit: &TimeLimit, spare: &mut Routes) -> Started<Routes> {
        let start = AssertUnwindSafe(|| self.process.start(message, limit, spare));
        match self.inline.run(|| catch_unwind(start)) {
            Some(Ok(started)) => started,
            Some(Err(panic)) => Started::Ended(Err(panicked(&*panic))),
            None => {
                let (process, message, limit) =
                    (Arc::clone(&self.process), message.clone(), *limit);
                Started::Waiting(Box::pin(async move {
                    process.start(&message, &limit, &mut Routes::new()).finish().await
                }))
            }
        }
    }
}
