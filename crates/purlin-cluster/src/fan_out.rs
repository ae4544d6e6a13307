//! Calls to many members, with a bound on the calls in flight and one deadline.

use std::{future::Future, time::Duration};

use futures_util::{Stream, StreamExt as _, stream};
use purlin_core::NodeName;
use purlin_net::rpc::{CallError, CallOptions, Method};
use serde::{Serialize, de::DeserializeOwned};

use crate::members_rpc::{MemberCallError, MembersRpc};

impl MembersRpc {
    /// The most calls that one request to many members has in flight.
    pub const CALLS_IN_FLIGHT_MAX: usize = 256;

    /// Runs `call` for each of `targets` in order, at most `at_once` at a time. Yields one outcome
    /// per target, as the calls end. `call` receives the part of `within` that remains, and must
    /// end in that time.
    ///
    /// # Limits
    /// `at_once` is at most [`Self::CALLS_IN_FLIGHT_MAX`]. A target whose turn comes after `within`
    /// is not called. Its outcome is [`CallError::TooMany`], which is not done.
    ///
    /// # Cancel safety
    /// Dropping the stream drops the calls in flight, and starts no further one.
    pub fn fan_out<'a, T, R, F, C>(
        &'a self,
        targets: Vec<T>,
        at_once: usize,
        within: Duration,
        call: C,
    ) -> impl Stream<Item = (T, Result<R, MemberCallError>)> + Unpin + use<'a, T, R, F, C>
    where
        T: Clone,
        C: Fn(T, Duration) -> F + Copy,
        F: Future<Output = Result<R, MemberCallError>>,
    {
        let (clock, max) = (self.clock(), at_once.clamp(1, Self::CALLS_IN_FLIGHT_MAX));
        let started = clock.now();
        let run = |(turn, target): (usize, T)| async move {
            let queued = if turn < max { Duration::ZERO } else { clock.now() - started };
            let outcome = match turn < max || queued < within {
                true => call(target.clone(), within - queued).await,
                false => Err(CallError::TooMany { calls: max, max }.into()),
            };
            (target, outcome)
        };
        stream::iter(Vec::from_iter(targets.into_iter().enumerate().map(run))).buffer_unordered(max)
    }

    /// Calls `method` on the members called `names`, in any state. Returns one outcome for each,
    /// sorted by name, by the deadline at the latest.
    ///
    /// # Limits
    /// As [`fan_out`](Self::fan_out).
    ///
    /// # Cancel safety
    /// As [`call`](Self::call), for every member.
    pub async fn call_each<Q: Serialize, R: DeserializeOwned>(
        &self,
        names: Vec<NodeName>,
        method: Method<Q, R>,
        request: &Q,
        options: impl Into<CallOptions>,
    ) -> Vec<(NodeName, Result<R, MemberCallError>)> {
        let options = options.into();
        let call = move |name: NodeName, within| async move {
            self.call(&name, method, request, CallOptions { within, ..options }).await
        };
        let mut outcomes: Vec<_> =
            self.fan_out(names, Self::CALLS_IN_FLIGHT_MAX, options.within, call).collect().await;
        outcomes.sort_by(|(a, _), (b, _)| a.cmp(b));
        outcomes
    }
}
