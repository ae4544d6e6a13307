//! Sends clients elsewhere while this node is cut off from the majority or the leader of a group.

use std::time::Duration;

use axum::{
    body::{Body, to_bytes},
    http::{StatusCode, header},
    response::Response,
};
use purlin_api::ProblemDocument;
use purlin_core::{Advice, Outcome};
use purlin_route::problem::ProblemSummary;
use tokio::time::sleep;

use crate::{app::App, groups};

const CHECK_EVERY: Duration = Duration::from_millis(500);
/// How long `main` has to answer before streams end. It covers several elections.
const STREAMS_AFTER: Duration = Duration::from_secs(3);
/// How long `main` has to answer before a failed request gets the advice to go elsewhere.
const REFUSALS_AFTER: Duration = Duration::from_millis(300);

/// Ends the streams that need a majority when this node loses it. Never returns.
///
/// A stream of another store that opens afterwards has reached its own group, or a database, and stays.
pub(crate) async fn end_streams(app: &App) {
    let (node, mut was_cut_off) = (app.host.node(), false);
    loop {
        sleep(CHECK_EVERY).await;
        if was_cut_off || app.context.has_group_streams() {
            let is_cut_off = groups::is_cut_off(node, STREAMS_AFTER).await;
            if is_cut_off {
                app.context.end_group_streams(!was_cut_off);
            }
            if is_cut_off || groups::has_failed_link(node) || groups::misses_shard(node) {
                app.context.check_stores();
            }
            was_cut_off = is_cut_off;
        }
    }
}

/// Changes the advice of a refusal from `retry` to `retry_elsewhere` if this node has left, is cut off, or has a failed link.
pub(crate) async fn advise(app: &App, response: Response) -> Response {
    let is_refusal = response.status() == StatusCode::SERVICE_UNAVAILABLE
        && response.extensions().get::<ProblemSummary>().is_some_and(|it| !it.is_unknown);
    let node = app.host.node();
    if !is_refusal
        || !(node.cluster().has_left()
            || groups::has_failed_link(node)
            || Box::pin(groups::is_cut_off(node, REFUSALS_AFTER)).await)
    {
        return response;
    }
    let (mut head, body) = response.into_parts();
    // A problem document is already in memory.
    let bytes = Box::pin(to_bytes(body, usize::MAX)).await.unwrap_or_default();
    let retries = |it: &ProblemDocument| {
        it.advice == Advice::Retry.as_str() && it.outcome == Outcome::NotDone.as_str()
    };
    let Some(mut problem) = serde_json::from_slice(&bytes).ok().filter(retries) else {
        return Response::from_parts(head, Body::from(bytes));
    };
    Advice::RetryElsewhere(None).as_str().clone_into(&mut problem.advice);
    head.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(
        head,
        Body::from(serde_json::to_vec(&problem).expect("a problem is plain data")),
    )
}
