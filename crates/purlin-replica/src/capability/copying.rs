//! Keeps a node unready until it has copied the durable sets.
//!
//! A node with a new disk fetches them from its neighbours. If those are replaced first, the entries that it
//! has not fetched yet are lost. A set that was complete once does not count again, or each healed partition
//! would make all nodes unready.

use std::time::Duration;

use purlin_core::Instant;
use purlin_host::{Alarm, Host};

use super::{ReplicaCapability, ReplicaSets};
use crate::sync::FirstFetches;

/// How long a new set waits for the greetings of the members. Some of them may not run it.
pub(super) const GREETED_WITHIN: Duration = Duration::from_secs(2);
/// How long a node that may be a wiped seed waits for a member. Members contact a missing seed every 2 s.
const CONTACTED_WITHIN: Duration = Duration::from_secs(3);
/// A copy that fetches nothing for this long no longer counts.
const STALLED_AFTER: Duration = Duration::from_secs(30);
/// How long a check waits for a copy. It covers the comparison of two equal replicas.
const COPIED_WITHIN: Duration = Duration::from_millis(500);
pub(super) const CHECK_EVERY: Duration = Duration::from_millis(20);

/// The first copy of one set since its start. Pure.
#[derive(Debug)]
pub(super) struct FirstCopy {
    /// Until then, the set waits for a first member.
    contacted_by: Instant,
    /// While it is incomplete: the fetched entries, and when that number was first seen.
    progress: Option<(u64, Instant)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Members that may run the set have not answered its greeting yet.
    Greeting,
    /// It has fetched this many entries, and lacks more.
    Fetching(u64),
    /// It has no neighbour, or its copy has stalled.
    Idle,
    Complete,
}

impl FirstCopy {
    pub(super) fn new(host: &Host) -> Self {
        let wait = if may_be_wiped_seed(host) { CONTACTED_WITHIN } else { Duration::ZERO };
        Self { contacted_by: host.clock().now() + wait, progress: None }
    }

    /// `members` is the number of the other alive members, or `usize::MAX` while the node joins.
    fn state(&mut self, now: Instant, fetches: FirstFetches, members: usize) -> State {
        let FirstFetches { neighbours, is_incomplete, entries } = fetches;
        self.progress.take_if(|(before, _)| !is_incomplete || *before != entries);
        if members > 0 && members < usize::MAX {
            self.contacted_by = self.contacted_by.min(now);
        }
        if is_incomplete {
            let (_, since) = self.progress.get_or_insert((entries, now));
            let has_stalled = now.saturating_since(*since) >= STALLED_AFTER;
            return if has_stalled { State::Idle } else { State::Fetching(entries) };
        }
        match neighbours {
            0 if now < self.contacted_by => State::Greeting,
            _ if neighbours < members && now < self.contacted_by + GREETED_WITHIN => {
                State::Greeting
            }
            0 => State::Idle,
            _ => State::Complete,
        }
    }
}

/// Whether members may know this node's address, although its disk knows none of them. With Raft, the group
/// `main` keeps such a node unready.
fn may_be_wiped_seed(host: &Host) -> bool {
    let settings = host.settings();
    host.data_dir().is_ok_and(|data| !data.was_used())
        && settings.address("cluster.bind").is_some_and(|it| it.port() != 0)
        && settings.list("raft.voters").is_empty()
}

impl ReplicaSets {
    /// Returns why this node is not ready, if it is still copying a durable set, or cannot store one.
    #[doc(hidden)]
    pub async fn unready_reason(host: &Host) -> Option<String> {
        let Some(set) = Self::incomplete_set(host).await else { return Self::unsaved(host) };
        Some(format!("this node is still copying the replicated data `{set}`"))
    }

    /// Explains why this node may have changes of the durable sets only in memory.
    pub(super) fn unsaved(host: &Host) -> Option<String> {
        let hang = host.data_dir().ok()?.hang_alarm();
        hang.map(|it| format!("on {}, {}", host.id().name, it.text))
            .or_else(|| Self::failed_set(host))
    }

    /// Describes a set that has changes which this node has failed to store.
    pub(super) fn failed_set(host: &Host) -> Option<String> {
        let sets = host.started::<ReplicaCapability>()?.started.lock().clone();
        let (set, error) = sets.iter().find_map(|(set, _)| Some((set, set.append_failure()?)))?;
        let (me, set) = (&host.id().name, set.status().name);
        Some(format!("{me} has changes of the replicated data `{set}` only in memory ({error})"))
    }

    pub(super) fn copying_alarm(&self, host: &Host) -> Option<Alarm> {
        // Each start compares the replicas for a moment, which is no alarm.
        let (set, _) =
            self.states(host).into_iter().find(|it| matches!(it.1, State::Fetching(1..)))?;
        let text = format!(
            "{} is still copying the replicated data `{set}`, and reads only a part of it: stop no other node",
            host.id().name
        );
        Some(Alarm::warning("copying", text))
    }

    /// Waits briefly for the copies, and returns the name of a set that is still incomplete.
    pub(super) async fn incomplete_set(host: &Host) -> Option<&'static str> {
        let (sets, began) = (host.started::<ReplicaCapability>()?, host.clock().now());
        loop {
            let is_late = host.clock().now() >= began + COPIED_WITHIN;
            let states = sets.states(host);
            match states.iter().find(|it| matches!(it.1, State::Fetching(_))) {
                Some((set, _)) if is_late => return Some(set),
                None if states.iter().all(|it| it.1 != State::Greeting) => return None,
                _ => tokio::time::sleep(CHECK_EVERY).await,
            }
        }
    }

    /// Returns the state of each set that has not been complete before.
    fn states(&self, host: &Host) -> Vec<(&'static str, State)> {
        let Ok(cluster) = host.cluster() else { return Vec::new() };
        let view = cluster.view();
        let others = view.alive().filter(|it| it.id != view.me).count();
        let members = if cluster.is_joining() { usize::MAX } else { others };
        let (now, mut states) = (host.clock().now(), Vec::new());
        self.copying.lock().retain_mut(|(name, set, copy)| {
            let state = copy.state(now, set.first_fetches(), members);
            states.push((*name, state));
            state != State::Complete
        });
        states
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the state after each of these steps, in a cluster with two other members.
    fn states<const N: usize>(steps: [(u64, usize, Option<u64>); N]) -> [State; N] {
        let mut copy = FirstCopy { contacted_by: Instant::ZERO, progress: None };
        steps.map(|(seconds, neighbours, fetched)| {
            let (is_incomplete, entries) = (fetched.is_some(), fetched.unwrap_or(0));
            let now = Instant::ZERO + Duration::from_secs(seconds);
            copy.state(now, FirstFetches { neighbours, is_incomplete, entries }, 2)
        })
    }

    #[test]
    fn a_new_set_waits_only_briefly_for_a_member_that_does_not_answer() {
        assert_eq!(states([(1, 1, None), (2, 1, None)]), [State::Greeting, State::Complete]);
        assert_eq!(states([(1, 2, None)]), [State::Complete]);
    }

    #[test]
    fn a_set_without_a_neighbour_is_not_complete() {
        assert_eq!(states([(9, 0, None), (99, 1, Some(0))]), [State::Idle, State::Fetching(0)]);
    }

    #[test]
    fn a_copy_counts_for_as_long_as_it_fetches_entries() {
        assert_eq!(
            states([(0, 2, Some(1)), (40, 2, Some(2)), (70, 2, Some(2))]),
            [State::Fetching(1), State::Fetching(2), State::Idle]
        );
    }
}
