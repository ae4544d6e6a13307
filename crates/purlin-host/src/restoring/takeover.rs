//! Stops the requests of a restore that another command has taken over.
//!
//! A running node receives each new record. A node that was frozen may have missed one, so it reads the records of the
//! other members before it continues.

use std::{pin::pin, task::Poll, time::Duration};

use futures_util::future::{Either, select};
use purlin_cluster::{MemberCallError, Selector};
use purlin_net::rpc::CallError;
use tokio::time::{Instant, sleep};

use super::{
    Record,
    spread::{CALL_WITHIN, EXCHANGE},
};
use crate::Host;

/// A longer gap between two polls counts as a freeze. It is less than [`CALL_WITHIN`], for which a takeover waits for a
/// member that does not answer.
const FROZEN_AFTER: Duration = Duration::from_secs(2);
/// How often a waiting request is polled, so that only a freeze causes a long gap.
const TICK: Duration = Duration::from_millis(250);
/// How long a node that was frozen may need to reach a member again.
const RECONNECT_WITHIN: Duration = Duration::from_secs(10);
const REPLACED: &str = "this restore was abandoned, or another has replaced it";

/// Why a request was not polled.
enum Interruption {
    Replaced,
    Frozen,
}

#[doc(hidden)]
impl Host {
    /// Runs a `request` of a restore. Drops it if the record changes during a freeze of this node, or if `id` is set and is
    /// not that of the unfinished restore.
    ///
    /// # Errors
    /// The request was dropped or not begun. The text is the reason.
    pub async fn unless_taken_over<T>(
        &self,
        id: Option<&str>,
        request: impl Future<Output = T>,
    ) -> Result<T, &'static str> {
        let (restoring, mut request) = (self.restoring(), pin!(request));
        let is_idle =
            restoring.0.request_polled_at.lock().is_none_or(|at| at.elapsed() > FROZEN_AFTER);
        if is_idle && (id.is_some() || restoring.unfinished().is_some()) {
            self.merge(self.newest_record().await?).await;
        }
        let (mut polled_at, mut version) = (Instant::now(), restoring.version());
        loop {
            let poll = std::future::poll_fn(|context| {
                if id.is_some_and(|id| restoring.0.record.borrow().id != id) {
                    return Poll::Ready(Err(Interruption::Replaced));
                } else if polled_at.elapsed() > FROZEN_AFTER {
                    return Poll::Ready(Err(Interruption::Frozen));
                }
                // The node may freeze during the poll.
                polled_at = Instant::now();
                *restoring.0.request_polled_at.lock() = Some(polled_at);
                let polled = request.as_mut().poll(context).map(Ok);
                if polled_at.elapsed() <= FROZEN_AFTER {
                    version = restoring.version();
                }
                polled
            });
            let polled = match select(poll, pin!(sleep(TICK))).await {
                Either::Left((polled, _)) => polled,
                Either::Right(_) => continue,
            };
            match polled {
                Ok(done) => return Ok(done),
                Err(Interruption::Frozen) if self.newest_record().await?.version == version => {
                    polled_at = Instant::now();
                }
                Err(_) => return Err(REPLACED),
            }
        }
    }

    /// Returns the newest record of all members. It does not store it, because the interrupted request may hold the lock
    /// on the record's file.
    #[purlin_macros::compiled_once]
    async fn newest_record(&self) -> Result<Record, &'static str> {
        let own = || self.restoring().0.record.borrow().clone();
        let Ok(rpc) = self.rpc() else { return Ok(own()) };
        let (deadline, mut has_members) = (Instant::now() + RECONNECT_WITHIN, false);
        while Instant::now() < deadline {
            let text = own().encode();
            let replies = rpc.multi_call(&Selector::all(), EXCHANGE, &text, CALL_WITHIN).await;
            has_members |= !replies.is_empty();
            let theirs = replies.into_iter().filter_map(|(_, reply)| match reply {
                // An earlier release has no record.
                Err(MemberCallError::Call(CallError::NoMethod(_))) => Some(Record::default()),
                reply => Record::decode(&reply.ok()?),
            });
            match theirs.max_by_key(|it| it.version) {
                Some(theirs) => return Ok(own().merged_with(theirs)),
                None if has_members => sleep(TICK).await,
                None => return Ok(own()),
            }
        }
        Err("no other member answers, so another restore may have replaced this one")
    }
}
