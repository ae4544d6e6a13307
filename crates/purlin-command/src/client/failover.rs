//! Keeps a frozen or cut-off node at the start of a context from failing every command.
//!
//! A program's client leaves such a node after its first failed request. A command often has only that request.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesOrdered};
use purlin_api::operate::{CheckLive, CheckReady};
use purlin_client::{Error, NodeUrl, Outcome, Request, Response};
use purlin_core::Advice;
use tokio::time::timeout;

use super::Client;

/// It covers the wait for one frozen node, and a readiness check.
const PROBE_WITHIN: Duration = Duration::from_secs(5);
/// It covers the readiness check of a node that has just started.
const READY_WITHIN: Duration = Duration::from_secs(3);
/// The refusals of a node that misses a majority or a gateway, or has left. Other refusals may concern a request that is meant for that node.
const REFUSALS_OF_ONE_NODE: [&str; 7] = [
    "left",
    "no_leader",
    "no_quorum",
    "events_unavailable",
    "jobs_unavailable",
    "tables_unavailable",
    "unavailable",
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
                && problem.code.as_deref().is_some_and(|code| REFUSALS_OF_ONE_NODE.contains(&code))
                && matches!(problem.advice, Advice::RetryElsewhere(_))
                && let Some(other) = self.ready_node(api, Some(&problem.node)).await
            {
                return api.at(&other).send(request).await;
            }
            result
        })
    }

    /// Returns a client that contacts a ready node first, if there is one. It is for requests that any node can serve,
    /// and that a cut-off node would accept or refuse only late.
    #[doc(hidden)]
    pub fn preferring_ready(&self) -> BoxFuture<'_, Self> {
        Box::pin(async { self.reordered().await.unwrap_or_else(|| self.clone()) })
    }

    async fn reordered(&self) -> Option<Self> {
        let has_choice = self.endpoints.len() > 1 && self.endpoints[0].member.is_none();
        let api = self.api.as_ref().ok().filter(|_| has_choice)?;
        // While the first node is ready, each command reads what the previous one wrote.
        let first = timeout(PROBE_WITHIN, api.send(Request::to(CheckReady::new(), ()))).await;
        let ready = match first {
            Ok(Ok(response)) => response.node,
            Ok(Err(Error::Unreachable { .. })) => return None,
            Ok(Err(Error::Refused(problem))) => self.ready_node(api, Some(&problem.node)).await?,
            _ => self.ready_node(api, None).await?,
        };
        let mut endpoints = self.endpoints.clone();
        endpoints.sort_by_key(|it| !it.url.parse().is_ok_and(|url: NodeUrl| url == ready));
        let api = Self::of(endpoints.clone()).ok()?.api;
        Some(Self { api, endpoints, probed: Arc::new(().into()), ..self.clone() })
    }

    async fn ready_node(
        &self,
        api: &purlin_client::Client,
        except: Option<&NodeUrl>,
    ) -> Option<NodeUrl> {
        let urls = self.endpoints.iter().filter_map(|it| it.url.parse::<NodeUrl>().ok());
        let check = |url| {
            let node = api.at(&url);
            async move {
                timeout(READY_WITHIN, node.call(CheckReady::new(), ()))
                    .await
                    .ok()?
                    .ok()
                    .and(Some(url))
            }
            .boxed()
        };
        // The order is that of the context, so that successive commands choose the same node.
        let checks = FuturesOrdered::from_iter(urls.filter(|url| Some(url) != except).map(check));
        checks.filter_map(std::future::ready).next().await
    }
}
