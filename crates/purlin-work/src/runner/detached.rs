//! The tries that continue without a lease: see [`Kind::outlive_lease`](crate::Kind::outlive_lease).
//!
//! While the store is unreachable, such a try keeps its session, which may still be valid. If the
//! store has ended the session, the try is *detached*: its token is stale, so it cannot store a
//! result. It continues under a new token if the next session claims the same try of its job.

use purlin_core::Instant;
use purlin_work_engine::{Command, JobView};

use super::{
    Output, Runner,
    claim::{Stage, StopReason},
};

impl Runner {
    /// Handles a lease that was not renewed in time. This repeats until a renewal succeeds.
    pub(super) fn lease_lapsed(&mut self, now: Instant, out: &mut Vec<Output>) {
        if self.attached().all(|(_, claim)| claim.outliving.is_none()) {
            return self.lose_lease(now, out);
        }
        let needing_lease = self
            .attached()
            .filter(|(_, claim)| claim.outliving.is_none() && claim.stage == Stage::Running);
        let tokens: Vec<u64> = needing_lease.map(|(token, _)| *token).collect();
        if !tokens.is_empty() {
            out.push(Output::LeaseLost { jobs: tokens.len() });
            self.stop(now, &tokens, StopReason::Released, out);
        }
    }

    /// Detaches the tries that may outlive the session. A draining node would not claim them again.
    pub(super) fn detach(&mut self) {
        if !self.spec.draining {
            let outliving = self.claims.iter().filter(|(_, claim)| claim.outliving.is_some());
            self.detached.extend(outliving.map(|(token, _)| *token));
            self.abandon_at = None;
        }
    }

    /// Continues a detached try under the claim `job`, if there is one. Returns whether it did.
    pub(super) fn reattach(&mut self, job: &JobView, out: &mut Vec<Output>) -> bool {
        let continues =
            |token: &&u64| self.claims.get(token).is_some_and(|it| it.continues_as(job));
        let stale = self.detached.iter().find(continues).copied();
        let Some((stale, claim)) = stale.and_then(|it| self.claims.remove_entry(&it)) else {
            return false;
        };
        self.detached.remove(&stale);
        let (id, token) = (job.id, job.token);
        out.push(match claim.outliving.as_ref().and_then(|it| it.ending.clone()) {
            Some(ending) => Output::Queue(Command::Finish { id, token, ending }),
            None => Output::Reclaimed { handler: claim.handler, token },
        });
        self.claims.insert(token, claim);
        true
    }

    /// Stops the detached tries whose jobs this node has not claimed again.
    pub(super) fn abandon_detached(&mut self, now: Instant, out: &mut Vec<Output>) {
        for token in self.detached.clone() {
            let Some(claim) = self.claims.get_mut(&token) else { continue };
            claim.outliving = None;
            match claim.stage {
                Stage::Ended => self.forget(token),
                _ => self.stop(now, &[token], StopReason::Released, out),
            }
        }
    }
}
