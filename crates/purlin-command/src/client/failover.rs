//! Keeps a frozen or cut-off node at the start of a context from failing every command.
//!
//! A program's client leaves such a node after its first failed request. A command often has only that request.

use std::time::Duration;

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, select_ok},
};
use purlin_api::operate::{CheckLive, CheckReady};
use purlin_client::{Error, NodeUrl, Outcome, Request, Response};
use purlin_core::Advice;
use tokio::time::timeout;

use super::Client;

/// It covers the wait for one frozen node, and a readiness check.
const PROBE_WITHIN: Duration = Duration::from_secs(5);
/// The refusals of a node that misses a majority, or has left. Other refusals may concern a request that is meant for that node.
const NO_MAJORITY: [&str; 6] = [
    "left",
    "no_leader",
    "no_quorum",
    "events_unavailable",
    "jobs_unavailable",
    "tables_unavailable",
];

impl Client {
    /// Sends `request` to the first node that responds. If that node is cut off and has done nothing, a ready
    /// node gets the request.
    pub(super) fn send<'a>(
        &'a self,
        api: &'a purlin_client::Client,
        request: Request,
    ) -> BoxFuture<'a, Result<Response, Error>> {
        Box::pin(async move {
            if self.endpoints.len() == 1 {
                return api.send(request).await;
            }
            // A write to a frozen node would have an unknown outcome, but a read moves to the next node.
            let probe = async || drop(timeout(PROBE_WITHIN, api.call(CheckLive::new(), ())).await);
            self.probed.get_or_init(probe).await;
            let result = api.send(request.clone()).await;
            if let Err(Error::Refused(problem)) = &result
                && problem.outcome == Outcome::NotDone
                && problem.code.as_deref().is_some_and(|code| NO_MAJORITY.contains(&code))
                && matches!(problem.advice, Advice::RetryElsewhere(_))
                && let Some(other) = self.ready_node(api, Some(&problem.node)).await
            {
                return api.at(&other).send(request).await;
            }
            result
        })
    }

    /// Returns a client for the first node that responds. If that node is not ready and another is, it is for that other.
    #[doc(hidden)]
    pub async fn preferring_ready(&self) -> Self {
        let has_choice = self.endpoints.len() > 1 && self.endpoints[0].member.is_none();
        let Some(api) = self.api.as_ref().ok().filter(|_| has_choice) else { return self.clone() };
        let ready = match timeout(PROBE_WITHIN, api.send(Request::to(CheckReady::new(), ()))).await
        {
            Ok(Ok(response)) => Some(response.node),
            _ => self.ready_node(api, None).await,
        };
        ready.map_or_else(|| self.clone(), |url| self.at(url.as_str()))
    }

    async fn ready_node(
        &self,
        api: &purlin_client::Client,
        except: Option<&NodeUrl>,
    ) -> Option<NodeUrl> {
        let urls = self.endpoints.iter().filter_map(|it| it.url.parse::<NodeUrl>().ok());
        let check = |url| {
            let node = api.at(&url);
            async move { node.call(CheckReady::new(), ()).await.map(|_| url) }.boxed()
        };
        let checks = Some(Vec::from_iter(urls.filter(|url| Some(url) != except).map(check)));
        let first = select_ok(checks.filter(|it| !it.is_empty())?);
        Some(timeout(PROBE_WITHIN, first).await.ok()?.ok()?.0)
    }
}
