//! Stops the requests of a restore that another command has taken over.
//!
//! A node that runs gets each new record. One that was frozen has missed it, so it asks the other members before it
//! continues. They have waited for it for longer than [`FROZEN_AFTER`] before they went on.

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

/// Less than [`CALL_WITHIN`].
const FROZEN_AFTER: Duration = Duration::from_secs(2);
const TICK: Duration = Duration::from_millis(250);
/// How long a node that was frozen may need to reach a member again.
const RECONNECT_WITHIN: Duration = Duration::from_secs(10);
const REPLACED: &str = "this restore was abandoned, or another has replaced it";

#[doc(hidden)]
impl Host {
    /// Runs `request`, which belongs to a restore. With an `id`, it is dropped as soon as that is not the unfinished one.
    ///
    /// # Errors
    /// Why it was not begun, or was dropped.
    pub async fn fenced<T>(
        &self,
        id: Option<&str>,
        request: impl Future<Output = T>,
    ) -> Result<T, &'static str> {
        let (restoring, mut request) = (self.restoring(), pin!(request));
        let is_idle = restoring.0.fenced_at.lock().is_none_or(|at| at.elapsed() > FROZEN_AFTER);
        if is_idle && (id.is_some() || restoring.unfinished().is_some()) {
            self.merge(self.newest_record().await?).await;
        }
        let mut seen = (Instant::now(), restoring.version());
        loop {
            let poll = std::future::poll_fn(|context| {
                let is_replaced = id.is_some_and(|id| restoring.0.record.borrow().id != id);
                if is_replaced || seen.0.elapsed() > FROZEN_AFTER {
                    return Poll::Ready(Err(is_replaced));
                }
                // The node may freeze during the poll.
                seen.0 = Instant::now();
                *restoring.0.fenced_at.lock() = Some(seen.0);
                let polled = request.as_mut().poll(context).map(Ok);
                if seen.0.elapsed() <= FROZEN_AFTER {
                    seen.1 = restoring.version();
                }
                polled
            });
            let polled = match select(poll, pin!(sleep(TICK))).await {
                Either::Left((polled, _)) => polled,
                Either::Right(_) => continue,
            };
            match polled {
                Ok(done) => return Ok(done),
                Err(false) if self.newest_record().await?.version == seen.1 => {
                    seen.0 = Instant::now();
                }
                Err(_) => return Err(REPLACED),
            }
        }
    }

    /// Returns the newest record of all members. It stores nothing, because a waiting request may hold the file.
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
