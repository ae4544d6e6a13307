//! The detectors that read this node's counters once a second: gray failure, repeated elections,
//! growing queues and metastable overload.

use std::time::Duration;

use purlin_core::{Instant, NodeName};
use purlin_process::guard::ServedCalls;

use crate::{
    Detector,
    finding::{Finding, number},
    latch::{Latch, Streaks},
    link::LinkState,
};

const GRAY_STREAKS: Streaks = Streaks { raise: 4, clear: 4 };
/// The share of a second's calls that must fail, in percent.
const GRAY_PERCENT: u64 = 20;
/// After this long without a call, earlier failures stop counting.
const GRAY_IDLE: Duration = Duration::from_secs(10);
/// How long failures are ignored after a link was interrupted: the default timeout of a call.
const GRAY_GRACE: Duration = Duration::from_secs(5);

const ELECTIONS_MIN: usize = 4;
const ELECTIONS_WINDOW: Duration = Duration::from_secs(60);
/// The most groups that are tracked, and the most elections of each. Further ones are ignored.
const ELECTIONS_TRACKED_MAX: usize = 256;

const QUEUE_STREAKS: Streaks = Streaks { raise: 5, clear: 3 };
/// A queue below this share of its limit is never reported, in percent.
const QUEUE_PERCENT_MIN: u64 = 1;
/// A queue above this share of its limit is reported even if it no longer grows.
const QUEUE_PERCENT_FULL: u64 = 90;

const OVERLOAD_STREAKS: Streaks = Streaks { raise: 5, clear: 3 };
/// Fewer late calls in a second are not overload.
const OVERLOAD_LATE_MIN: u64 = 10;

/// This node's counters at one moment.
#[derive(Debug, Default)]
pub(crate) struct Sample {
    pub(crate) calls: Vec<Calls>,
    pub(crate) served: ServedCalls,
    /// `None` if the queues were not read in this second.
    pub(crate) queues: Option<Vec<Queue>>,
    /// The elections since the last sample, as (group, new leader).
    pub(crate) elections: Vec<(String, NodeName)>,
}

/// All calls of one method that this node has made to one member.
#[derive(Debug, Clone)]
pub(crate) struct Calls {
    pub(crate) peer: NodeName,
    pub(crate) method: u64,
    /// The method's name; `None` for calls to processes.
    pub(crate) name: Option<&'static str>,
    pub(crate) ended: u64,
    pub(crate) failed: u64,
}

#[derive(Debug, Clone)]
pub(crate) struct Queue {
    pub(crate) name: String,
    pub(crate) length: u64,
    pub(crate) limit: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Workload {
    /// Sorted by member and method.
    callees: Vec<Callee>,
    groups: Vec<Group>,
    queues: Vec<QueueHistory>,
    overload: Overload,
}

impl Workload {
    /// Applies the sample of one second and returns the current findings.
    pub(crate) fn check(
        &mut self,
        now: Instant,
        sample: Sample,
        links: &[LinkState],
    ) -> Vec<Finding> {
        self.check_calls(now, sample.calls, links);
        self.check_elections(now, sample.elections);
        if let Some(queues) = sample.queues {
            self.check_queues(now, queues);
        }
        let mut findings = Vec::from_iter(self.overload.check(now, sample.served));
        // One cause usually affects all groups, so only the first is reported.
        let unstable = || self.groups.iter().filter(|it| it.elections.len() >= ELECTIONS_MIN);
        findings
            .extend(unstable().min_by_key(|it| &it.name).map(|it| it.finding(unstable().count())));
        findings.extend(self.callees.iter().filter_map(Callee::finding));
        findings.extend(self.queues.iter().filter_map(QueueHistory::finding));
        findings
    }

    fn check_calls(&mut self, now: Instant, all: Vec<Calls>, links: &[LinkState]) {
        for calls in all {
            let Ok(link) = links.binary_search_by(|it| it.peer.name.cmp(&calls.peer)) else {
                continue;
            };
            let is_interrupted = links[link].interrupted_at.is_some_and(|at| now < at + GRAY_GRACE);
            let key = (&calls.peer, calls.method);
            match self.callees.binary_search_by(|it| (&it.last.peer, it.last.method).cmp(&key)) {
                Ok(at) if is_interrupted => self.callees[at] = Callee::new(now, calls),
                Ok(at) => self.callees[at].check(now, calls),
                Err(at) => self.callees.insert(at, Callee::new(now, calls)),
            }
        }
        self.callees.retain(|callee| callee.sampled_at == now);
    }

    fn check_elections(&mut self, now: Instant, elections: Vec<(String, NodeName)>) {
        for (name, leader) in elections {
            if let Some(group) = self.groups.iter_mut().find(|group| group.name == name) {
                group.leader = leader;
                group.elections.push(now);
                group.elections.truncate(ELECTIONS_TRACKED_MAX);
            } else if self.groups.len() < ELECTIONS_TRACKED_MAX {
                self.groups.push(Group { name, leader, elections: vec![now] });
            }
        }
        self.groups.retain_mut(|group| {
            group.elections.retain(|at| now - *at < ELECTIONS_WINDOW);
            !group.elections.is_empty()
        });
    }

    fn check_queues(&mut self, now: Instant, queues: Vec<Queue>) {
        let mut before = std::mem::take(&mut self.queues);
        for queue in queues {
            let mut history = match before.iter().position(|it| it.queue.name == queue.name) {
                Some(at) => before.swap_remove(at),
                None => QueueHistory::new(queue.clone()),
            };
            history.check(now, queue);
            self.queues.push(history);
        }
    }
}

#[derive(Debug)]
struct Callee {
    last: Calls,
    sampled_at: Instant,
    called_at: Instant,
    /// The failed and the ended calls since the latch was last idle.
    totals: (u64, u64),
    latch: Latch,
}

impl Callee {
    fn new(now: Instant, last: Calls) -> Self {
        Self { last, sampled_at: now, called_at: now, totals: (0, 0), latch: Latch::default() }
    }

    fn check(&mut self, now: Instant, calls: Calls) {
        let ended = calls.ended.saturating_sub(self.last.ended);
        let failed = calls.failed.saturating_sub(self.last.failed);
        (self.last, self.sampled_at) = (calls, now);
        if ended > 0 {
            self.called_at = now;
            self.latch.check(now, failed * 100 >= ended * GRAY_PERCENT, GRAY_STREAKS);
        } else if now - self.called_at >= GRAY_IDLE {
            self.latch = Latch::default();
        }
        self.totals = match self.latch.is_idle() {
            true => (0, 0),
            false => (self.totals.0 + failed, self.totals.1 + ended),
        };
    }

    fn finding(&self) -> Option<Finding> {
        let values = [number(self.totals.0), number(self.totals.1), 1];
        let finding = Finding::new(Detector::GrayFailure, self.latch.raised_since()?, values);
        let subject = self.last.name.unwrap_or("processes");
        Some(Finding { peers: vec![self.last.peer.clone()], ..finding.about(subject) })
    }
}

#[derive(Debug)]
struct Group {
    name: String,
    leader: NodeName,
    /// Oldest first, and never empty.
    elections: Vec<Instant>,
}

impl Group {
    fn finding(&self, groups: usize) -> Finding {
        let values =
            [number(self.elections.len()), number(ELECTIONS_WINDOW.as_secs()), number(groups)];
        let finding = Finding::new(Detector::RepeatedElections, self.elections[0], values);
        Finding { peers: vec![self.leader.clone()], ..finding.about(&self.name) }
    }
}

#[derive(Debug)]
struct QueueHistory {
    queue: Queue,
    /// The length one sample before `queue`. Comparing with it tolerates a batching consumer.
    earlier: u64,
    /// The length when the growth began.
    start: u64,
    latch: Latch,
}

impl QueueHistory {
    fn new(queue: Queue) -> Self {
        Self { earlier: queue.length, start: queue.length, queue, latch: Latch::default() }
    }

    fn check(&mut self, now: Instant, queue: Queue) {
        let is_stuck = self.latch.raised_since().is_some() && queue.length == self.earlier;
        let is_growing = queue.length > self.earlier;
        self.earlier = std::mem::replace(&mut self.queue, queue).length;
        let is_faulty = is_growing || is_stuck || self.percent() >= QUEUE_PERCENT_FULL;
        self.latch.check(now, is_faulty, QUEUE_STREAKS);
        if self.latch.is_idle() {
            self.start = self.queue.length;
        }
    }

    fn percent(&self) -> u64 {
        self.queue.length.saturating_mul(100) / self.queue.limit.max(1)
    }

    fn finding(&self) -> Option<Finding> {
        let since = self.latch.raised_since().filter(|_| self.percent() >= QUEUE_PERCENT_MIN)?;
        let values = [self.queue.length, self.start, self.queue.limit].map(number);
        Some(Finding::new(Detector::GrowingQueue, since, values).about(&self.queue.name))
    }
}

#[derive(Debug, Default)]
struct Overload {
    last: ServedCalls,
    /// The highest goodput of one second.
    peak: u64,
    values: [i64; 3],
    latch: Latch,
}

impl Overload {
    /// A node that refuses excess calls and answers the rest in time has no late calls, so load
    /// shedding is not reported.
    fn check(&mut self, now: Instant, served: ServedCalls) -> Option<Finding> {
        let last = std::mem::replace(&mut self.last, served);
        let received = served.received.saturating_sub(last.received);
        let good = served.in_time.saturating_sub(last.in_time);
        let late = served.late.saturating_sub(last.late);
        self.peak = self.peak.max(good);
        // If fewer calls arrive than expire, the backlog shrinks and the node will recover.
        let is_overloaded = late >= OVERLOAD_LATE_MIN && late > good && received * 2 > late + good;
        if is_overloaded {
            self.values = [received, good, self.peak].map(number);
        }
        self.latch.check(now, is_overloaded, OVERLOAD_STREAKS);
        Some(Finding::new(Detector::MetastableOverload, self.latch.raised_since()?, self.values))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether any of 20 seconds has a finding. `sample` gets the number of the second.
    fn is_reported(link: LinkState, sample: impl Fn(u64) -> Sample) -> bool {
        let (mut workload, links) = (Workload::default(), [link]);
        (1..=20).any(|n| !workload.check(at(n), sample(n), &links).is_empty())
    }

    fn at(second: u64) -> Instant {
        Instant::from_start(Duration::from_secs(second))
    }

    fn link() -> LinkState {
        LinkState::new("n2@1".parse().unwrap())
    }

    fn calls(ended: u64, failed: u64) -> Sample {
        let calls = vec![Calls { peer: link().peer.name, method: 1, name: None, ended, failed }];
        Sample { calls, ..Sample::default() }
    }

    #[test]
    fn only_lasting_and_frequent_failures_are_a_gray_failure() {
        assert!(is_reported(link(), |n| calls(n * 10, n * 5)));
        assert!(is_reported(link(), |n| calls(n / 3, n / 3)));
        assert!(!is_reported(link(), |n| calls(n * 10, n)));
        assert!(!is_reported(link(), |n| calls(n * 10, n.min(3) * 10)));
    }

    #[test]
    fn timeouts_after_a_partition_are_no_gray_failure() {
        let mut healed = link();
        healed.interrupted_at = Some(at(10));
        assert!(!is_reported(healed, |n| calls(n * 10, n.min(15) * 10)));
    }

    #[test]
    fn only_a_growing_or_full_queue_is_reported() {
        let queue = |length| Sample {
            queues: Some(vec![Queue { name: "q".to_owned(), length, limit: 1_000 }]),
            ..Sample::default()
        };
        assert!(is_reported(link(), |n| queue(n * 20 + n % 2 * 30)));
        assert!(is_reported(link(), |_| queue(1_000)));
        assert!(!is_reported(link(), |n| queue(500 + n % 3)));
        assert!(!is_reported(link(), |n| queue(n.min(9))));
    }

    #[test]
    fn shedding_and_a_shrinking_backlog_are_no_overload() {
        let rates = |received: u64, good: u64, late: u64| {
            move |n| Sample {
                served: ServedCalls { received: received * n, in_time: good * n, late: late * n },
                ..Sample::default()
            }
        };
        assert!(is_reported(link(), rates(300, 5, 100)));
        assert!(!is_reported(link(), rates(300, 90, 10)));
        assert!(!is_reported(link(), rates(10, 5, 100)));
    }
}
