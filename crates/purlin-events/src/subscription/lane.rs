//! The state of one lane, without I/O. It is stored as JSON.

use std::time::Duration;

use purlin_core::backoff::Backoff;
use serde::{Deserialize, Serialize};

use super::{OnFailure, Subscription};
use crate::HandlerError;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));
const BACKOFF_MAX_MS: u64 = 30_000;
/// The pause after a temporary failure.
const OUTAGE_PAUSE_MS: u64 = 500;
const ERROR_CHARS_MAX: usize = 500;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Lane {
    /// The checkpoint: every event of the lane up to here is acknowledged, parked or skipped.
    pub(crate) position: u64,
    /// The checkpoint after the last acknowledged batch.
    pub(crate) handled: u64,
    /// The positions of replayed dead letters, which are delivered first.
    pub(crate) replay: Vec<u64>,
    pub(crate) claim: Option<Claim>,
    /// The size of the next batch, while it is reduced after a failure.
    limit: Option<usize>,
    pub(crate) failure: Option<Failure>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub(crate) token: u64,
    /// `NODE#INCARNATION`, or the name of an HTTP client.
    pub(crate) holder: String,
    pub(crate) first: u64,
    /// The checkpoint after this batch.
    pub(crate) through: u64,
    pub(crate) count: usize,
    pub(crate) is_replay: bool,
    pub(crate) until_ms: u64,
}

/// The last failure of a lane that has not succeeded since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Failure {
    /// The first event of the batch.
    pub(crate) position: u64,
    pub(crate) is_replay: bool,
    /// How often that event has failed alone.
    pub(crate) tries: u32,
    pub(crate) error: String,
    retry_at_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Availability {
    Free,
    /// It is claimed, or waits for its next try.
    Busy,
    /// Its claim must be ended as a failure.
    Expired,
}

impl Lane {
    pub(crate) fn after(position: u64) -> Self {
        Self { position, ..Self::default() }
    }

    /// A time that is too far ahead was written with a wrong clock, and must not block the lane.
    pub(super) fn availability(&self, of: &Subscription, me: &str, now_ms: u64) -> Availability {
        let is_pending = |at_ms, longest: u64| (now_ms + 1..=now_ms + 2 * longest).contains(&at_ms);
        let node = |holder: &'_ str| holder.split_once('#').map(|(node, _)| node.to_owned());
        match (&self.claim, &self.failure) {
            (Some(Claim { holder, until_ms, .. }), _) => {
                let has_restarted =
                    holder != me && node(holder).is_some_and(|it| Some(it) == node(me));
                match is_pending(*until_ms, of.ack_within_ms) && !has_restarted {
                    true => Availability::Busy,
                    false => Availability::Expired,
                }
            }
            (None, Some(it)) if is_pending(it.retry_at_ms, BACKOFF_MAX_MS) => Availability::Busy,
            (None, _) => Availability::Free,
        }
    }

    pub(super) fn batch_size(&self, of: &Subscription) -> usize {
        self.limit.unwrap_or(of.batch).min(of.batch)
    }

    /// Ends the claim as a success.
    pub(super) fn acknowledge(&mut self, of: &Subscription) {
        let Some(claim) = self.claim.take() else { return };
        self.pass(claim.through, claim.is_replay);
        self.handled = if claim.is_replay { self.handled } else { claim.through };
        self.limit = self.limit.map(|limit| 2 * limit).filter(|limit| *limit < of.batch);
    }

    /// Ends the claim as a failure. If `may_give_up` and this was the last try of an event, the lane
    /// passes the event and returns its failure.
    pub(super) fn fail(
        &mut self,
        of: &Subscription,
        error: &HandlerError,
        may_give_up: bool,
        now_ms: u64,
    ) -> Option<Failure> {
        let Claim { first: position, count, is_replay, .. } = self.claim.take()?;
        let before = self.failure.take().filter(|it| it.position == position);
        let mut tries = before.map_or(0, |it| it.tries);
        let pause_ms = if error.is_temporary {
            OUTAGE_PAUSE_MS
        } else if count > 1 {
            self.limit = Some(count / 2);
            0
        } else {
            (self.limit, tries) = (Some(1), tries.saturating_add(1));
            u64::try_from(BACKOFF.after(tries - 1).as_millis()).unwrap_or(BACKOFF_MAX_MS)
        };
        let (text, retry_at_ms) =
            (error.text.chars().take(ERROR_CHARS_MAX).collect(), now_ms + pause_ms);
        self.failure = Some(Failure { position, is_replay, tries, error: text, retry_at_ms });
        let is_last = tries >= of.tries && count == 1 && !error.is_temporary;
        if is_last && may_give_up && of.on_failure != OnFailure::Retry {
            self.give_up()
        } else {
            None
        }
    }

    /// Passes the event that fails, and returns its failure.
    pub(super) fn give_up(&mut self) -> Option<Failure> {
        let failure = self.failure.take()?;
        self.claim = None;
        self.pass(failure.position, failure.is_replay);
        Some(failure)
    }

    pub(super) fn pass(&mut self, position: u64, is_replay: bool) {
        self.failure = None;
        match is_replay {
            true => self.replay.retain(|other| *other != position),
            false => self.position = self.position.max(position),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Query;

    fn claim(lane: &mut Lane, of: &Subscription, head: u64) -> Claim {
        let (first, holder) = (lane.position + 1, "n1#1".to_owned());
        let through = head.min(lane.position + lane.batch_size(of) as u64);
        let count = usize::try_from(through - lane.position).unwrap();
        let claim =
            Claim { token: 1, holder, first, through, count, is_replay: false, until_ms: 30_000 };
        lane.claim.insert(claim).clone()
    }

    #[test]
    fn only_the_failing_event_of_a_batch_is_given_up() {
        let of = Subscription::new("mail", Query::all()).tries(3);
        let (mut lane, mut handled, mut lost, mut claims) = (Lane::default(), 0, Vec::new(), 0);
        while lane.position < 300 {
            let batch = claim(&mut lane, &of, 300);
            claims += 1;
            if (batch.first..=batch.through).contains(&77) {
                lost.extend(
                    lane.fail(&of, &"no".into(), true, 0).map(|it| (it.position, it.tries)),
                );
            } else {
                handled += batch.count;
                lane.acknowledge(&of);
            }
        }
        assert_eq!((handled, lost, lane.limit), (299, vec![(77, 3)], None));
        assert!(claims < 40, "{claims} claims");
    }

    #[test]
    fn an_outage_costs_no_try() {
        let (of, mut lane) = (Subscription::new("mail", Query::all()).tries(1), Lane::default());
        for _ in 0..5 {
            claim(&mut lane, &of, 1);
            assert_eq!(lane.fail(&of, &HandlerError::temporary("down"), true, 0), None);
        }
        assert_eq!(lane.availability(&of, "n1#1", 0), Availability::Busy);
    }

    #[test]
    fn a_claim_ends_with_its_time_or_its_incarnation() {
        let (of, mut lane) = (Subscription::new("mail", Query::all()), Lane::default());
        claim(&mut lane, &of, 1);
        assert_eq!(lane.availability(&of, "n2#1", 29_999), Availability::Busy);
        assert_eq!(lane.availability(&of, "n2#1", 30_000), Availability::Expired);
        assert_eq!(lane.availability(&of, "n1#2", 0), Availability::Expired);
        lane.claim.as_mut().unwrap().until_ms = 3_600_000;
        assert_eq!(lane.availability(&of, "n2#1", 0), Availability::Expired, "a wrong clock");
    }
}
