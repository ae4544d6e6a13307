//! Explains what a job waits for, with the same limit checks that a claim uses.

use super::{Engine, queues::Block, record::Job};
use crate::{Blocker, JobId, JobState, Now, StartRate, Why, limits::SCAN_MAX};

impl Engine {
    pub(super) fn why(&self, now: Now, job: &Job) -> Why {
        let available = job.state == JobState::Available;
        let block = available.then(|| self.block(job, now.log_ms)).flatten();
        let ahead = available.then(|| self.jobs_ahead(job));
        let wait_ms = match block {
            Some(block) => block.until.map(|at| at.saturating_sub(now.log_ms)),
            None => job.timer().map(|at| at.saturating_sub(now.wall_ms)),
        };
        let wait = duration(wait_ms.unwrap_or(0));
        let reason = match block {
            Some(block) => format!("waits because {}", self.describe_block(job, block, &wait)),
            None => self.describe_state(job, &wait),
        };
        let line = match ahead {
            Some(SCAN_MAX) => format!("; at least {SCAN_MAX} jobs are ahead of it in line"),
            Some(ahead) => format!("; it is number {} in line", ahead + 1),
            None => String::new(),
        };
        let lacks_code = job.state != JobState::Running && self.lacks_code(job);
        let reason = match job.flow.as_ref().filter(|_| lacks_code && !job.awaits_code()) {
            Some(flow) => format!("{reason}; no node can continue it: {}", flow.unfit_reason),
            None => reason,
        };
        let noun = if job.batch {
            "batch"
        } else if job.workflow {
            "workflow"
        } else {
            "job"
        };
        Why {
            id: job.id,
            state: job.state,
            text: format!("{noun} {} {reason}{line}", job.id),
            blocked_by: block
                .map(|block| block.by)
                .or_else(|| lacks_code.then_some(Blocker::NoRunner)),
            limit: block.and_then(|block| block.limit),
            tenant: Some(job.tenant().to_owned()).filter(|tenant| !tenant.is_empty()),
            position: ahead.map(|ahead| ahead as u64 + 1),
            wait_ms,
        }
    }

    fn block(&self, job: &Job, now: u64) -> Option<Block> {
        let queue = self.queue(job.queue);
        let mut runners = self.runners.iter().filter(|runner| runner.fits(job.kind, job.unfit()));
        let limit = runners.clone().map(|runner| self.slots(runner, job.queue)).max();
        if limit.is_none() && queue.settings.paused_at.is_none() {
            return Some(Block { by: Blocker::NoRunner, limit, until: None });
        }
        let is_full = !runners.any(|runner| self.has_slot(runner, job.queue));
        let local = is_full.then_some(Block { by: Blocker::LocalLimit, limit, until: None });
        queue.block(now).or_else(|| self.tenant_block(job, now)).or(local)
    }

    fn describe_block(&self, job: &Job, block: Block, wait: &str) -> String {
        let settings = &self.queue(job.queue).settings;
        let queue = format!("queue {:?}", self.queue_names.name(job.queue));
        let kind = format!("kind {:?}", self.kind_names.name(job.kind));
        let key = match job.tenant() {
            "" => String::new(),
            tenant => format!(" for key {tenant:?}"),
        };
        let limit = block.limit.unwrap_or(0);
        let rate = |owner: &str, rate: Option<StartRate>, key: &str| {
            let period = duration(rate.map_or(0, |rate| rate.per_ms));
            format!(
                "{owner} is at its rate limit of {limit} per {period}{key}; \
                 the next start is in {wait}"
            )
        };
        match block.by {
            Blocker::Paused => format!("{queue} is paused"),
            Blocker::NoRunner => format!("no node has a handler for {kind}"),
            Blocker::GlobalLimit => format!("{queue} is at its global limit of {limit} at once"),
            Blocker::LocalLimit => {
                format!("{queue} is at its limit of {limit} at once on each node")
            }
            Blocker::TenantLimit => {
                format!("{queue} is at its tenant limit of {limit} at once{key}")
            }
            Blocker::KindLimit => format!("{kind} is at its limit of {limit} at once{key}"),
            Blocker::QueueRate => rate(&queue, settings.rate, ""),
            Blocker::TenantRate => rate(&queue, settings.tenant_rate, &key),
            Blocker::KindRate => rate(&kind, self.kind(job.kind).and_then(|spec| spec.rate), &key),
        }
    }

    fn describe_state(&self, job: &Job, wait: &str) -> String {
        let error = job.error().unwrap_or_default();
        let (attempt, node) = job.run.as_ref().map_or((0, ""), |run| (run.attempt, &run.node));
        let attempt = format!("try {attempt} of {}", self.tries(job));
        match job.state {
            JobState::Available => {
                let nodes = self.nodes(&|runner| {
                    runner.fits(job.kind, job.unfit()) && self.has_slot(runner, job.queue)
                });
                format!("is within all limits and waits for a claim by {}", nodes.join(" or "))
            }
            JobState::Scheduled => format!("is scheduled to start in {wait}"),
            JobState::Waiting => format!("waits for {}", id_list(&self.awaited(job))),
            JobState::Running if job.cancel_requested() => format!("is being cancelled on {node}"),
            JobState::Running => format!("is running on {node}, {attempt}"),
            JobState::Retrying => {
                format!("runs again in {wait}, after {attempt}: {error}")
            }
            JobState::Suspended => {
                let waits_for = job.wait().cloned().unwrap_or_default();
                let mut causes: Vec<_> =
                    waits_for.signals.iter().map(|name| format!("signal {name:?}")).collect();
                if !waits_for.children.is_empty() {
                    causes.push(format!("child {}", id_list(&waits_for.children)));
                }
                causes.extend(waits_for.until.map(|_| format!("a timer in {wait}")));
                format!("waits for {}", causes.join(" or "))
            }
            JobState::Parked if job.awaits_code() => {
                format!("is parked until a node has code that fits its journal: {error}")
            }
            JobState::Parked => {
                format!("is parked until an operator retries or cancels it: {error}")
            }
            JobState::Completed => "has completed".into(),
            JobState::Cancelled | JobState::Discarded => format!("was {}: {error}", job.state),
        }
    }

    /// Returns the dependencies and children whose ending the job has not received.
    pub(super) fn awaited(&self, job: &Job) -> Vec<JobId> {
        job.related().filter(|id| self.waiters.contains(&(*id, job.id))).collect()
    }
}

fn id_list(ids: &[JobId]) -> String {
    let shown = ids.iter().take(5).map(u64::to_string).collect::<Vec<_>>().join(", ");
    match ids.len() {
        1 => format!("job {shown}"),
        count @ 6.. => format!("jobs {shown} and {} more", count - 5),
        _ => format!("jobs {shown}"),
    }
}

/// Formats a duration with its two largest units, such as `1h 30m`.
fn duration(ms: u64) -> String {
    const UNITS: [(u64, &str); 5] =
        [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms")];
    let Some(&[(major, major_name), (minor, minor_name)]) =
        UNITS.windows(2).find(|units| ms >= units[0].0)
    else {
        return format!("{ms}ms");
    };
    match ms % major / minor {
        0 => format!("{}{major_name}", ms / major),
        rest => format!("{}{major_name} {rest}{minor_name}", ms / major),
    }
}
