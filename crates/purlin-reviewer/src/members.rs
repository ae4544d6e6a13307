//! The calls that collect facts and exchange records.

use std::time::Duration;

use futures_util::StreamExt as _;
use purlin_cluster::{MemberCallError, MembersRpc, swim::State, view::View};
use purlin_core::{NodeId, WallTime};
use purlin_host::{
    config::value::Value,
    measure::{millis, shortened},
};
use purlin_net::rpc::{CallError, Method, Rejection, ServeError};
use purlin_review::{ClusterFacts, MemberFacts, Reply};
use tokio::time::Instant;

use crate::{REVIEW_FLUSH_TIMEOUT, Review, capability::WeakReviewer, measure};

/// The digest of the member's records, and a JSON document. JSON lets later releases add fields.
type Response = (Option<u64>, Vec<u8>);

/// Returns the member's facts. The request is empty.
const FACTS: Method<Vec<u8>, Response> = Method::internal("purlin.review.facts");
/// Merges the caller's records. Returns the result, or no bytes if it equals the request.
const RECORDS: Method<Vec<u8>, Response> = Method::internal("purlin.review.records");

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The deadline for calling all members. It allows for 191 members that time out.
const FACTS_DEADLINE: Duration = Duration::from_secs(6);
const CALLS_IN_FLIGHT_MAX: usize = 64;
/// A larger reply is invalid. A typical one has 4 KiB.
const FACTS_BYTES_MAX: usize = 1 << 20;

pub(super) fn serve(rpc: &MembersRpc, weak: &WeakReviewer) -> Result<(), ServeError> {
    for method in [FACTS, RECORDS] {
        let weak = weak.clone();
        rpc.serve(method, move |_, request| respond(weak.clone(), method, request))?;
    }
    Ok(())
}

async fn respond(
    weak: WeakReviewer,
    method: Method<Vec<u8>, Response>,
    request: Vec<u8>,
) -> Result<Response, Rejection> {
    let (host, reviewer) = weak.upgrade().ok_or_else(|| Rejection::new("the node stopped"))?;
    let review = reviewer.on(&host);
    let store = &review.state.store;
    let body = if method.id() == FACTS.id() {
        measure::node_facts(review, false).await.encode()
    } else {
        store.merge(&request).map_err(Rejection::new)?;
        // The store logs a failure. The caller's guarantee covers only its own disk.
        store.flush(REVIEW_FLUSH_TIMEOUT).await.ok();
        store.encode().ok().filter(|merged| *merged != request).unwrap_or_default()
    };
    Ok((store.digest(), body))
}

/// Lists the other alive members in the order of their names, starting after this node.
pub(super) fn successors(view: &View) -> Vec<NodeId> {
    let others = view.alive().filter(|member| member.id.name != view.me.name);
    let mut others: Vec<_> = others.map(|member| member.id.clone()).collect();
    let before = others.partition_point(|id| id.name < view.me.name);
    others.rotate_left(before);
    others
}

/// Collects the facts of all members, and the digests of the other members' records.
pub(super) async fn collect(review: Review<'_>) -> (ClusterFacts, Vec<(NodeId, u64)>) {
    let mut own = measure::node_facts(review, true).await;
    let view = review.cluster().view();
    let mut facts = ClusterFacts::default();
    facts.cluster = cluster_name(review);
    facts.node = review.host.id().name.to_string();
    facts.at = review.host.clock().wall();
    own.wall = Some(facts.at);
    let (mut own, mut targets) = (Some(own), successors(&view));
    for member in view.members.iter().filter(|it| it.state != State::Left || it.id == view.me) {
        let mut entry = MemberFacts::default();
        entry.name = member.name().to_string();
        entry.zone.clone_from(&member.meta.zone);
        entry.region.clone_from(&member.meta.region);
        entry.ip = member.addr().ip().to_string();
        if let Some(own) = own.take_if(|_| member.id.name == view.me.name) {
            entry.reply = Reply::Facts(own);
        } else if member.is_reachable() {
            entry.reply = Reply::Failed("not asked: too many other members timed out".to_owned());
            // Suspects come last, because they are likely to occupy a call until its timeout.
            targets.extend((member.state == State::Suspect).then(|| member.id.clone()));
        }
        facts.members.push(entry);
    }
    let mut digests = Vec::new();
    let mut on_end = |call: EndedCall| {
        let entry = facts.members.iter_mut().find(|it| it.name == call.member.name.as_str());
        let entry = entry.expect("targets and entries come from the same view");
        entry.reply_ms = millis(call.took).saturating_add(1);
        entry.reply = reply(&call.result);
        if let (Reply::Facts(facts), Ok((digest, _))) = (&mut entry.reply, call.result) {
            // The checks assume that all requests were sent at the same moment.
            let queued_ms = millis(call.queued);
            let wall_ms = facts.wall.map(|wall| wall.as_millis().saturating_sub(queued_ms));
            facts.wall = wall_ms.map(WallTime::from_millis);
            digests.extend(digest.map(|digest| (call.member, digest)));
        }
    };
    call_each(review, targets, FACTS, Vec::new(), FACTS_DEADLINE, &mut on_end).await;
    (facts, digests)
}

fn cluster_name(review: Review<'_>) -> String {
    match review.host.settings().get("cluster.name") {
        Some(Value::ClusterName(name)) => name.to_string(),
        other => unreachable!("cluster.name has a default, found {other:?}"),
    }
}

fn reply(result: &Result<Response, MemberCallError>) -> Reply {
    match result {
        Ok((_, bytes)) if bytes.len() > FACTS_BYTES_MAX => Reply::Invalid(format!(
            "reply of {} bytes exceeds limit {FACTS_BYTES_MAX}",
            bytes.len()
        )),
        Ok((_, bytes)) => Reply::decode(bytes),
        Err(MemberCallError::Gone { .. }) => Reply::Down,
        Err(MemberCallError::Call(CallError::NoMethod(_))) => Reply::Unsupported,
        Err(MemberCallError::Call(CallError::BadReply(reason))) => Reply::Invalid(reason.clone()),
        Err(MemberCallError::Call(CallError::Deadline)) => Reply::Failed("timed out".to_owned()),
        Err(error) => Reply::Failed(shortened(&error.to_string())),
    }
}

/// Sends this node's records to `targets` and merges theirs in memory. Returns those that replied.
pub(super) async fn exchange(review: Review<'_>, targets: Vec<NodeId>) -> Vec<NodeId> {
    let store = &review.state.store;
    let mut replied = Vec::new();
    let Ok(request) = store.encode() else { return replied };
    let mut on_end = |call: EndedCall| {
        let Ok((_, bytes)) = call.result else { return };
        if !bytes.is_empty()
            && let Err(error) = store.merge(&bytes)
        {
            tracing::debug!(member = %call.member, error, "ignoring a member's review records");
        }
        replied.push(call.member);
    };
    call_each(review, targets, RECORDS, request, CALL_TIMEOUT, &mut on_end).await;
    replied
}

struct EndedCall {
    member: NodeId,
    /// How long the request waited before it was sent.
    queued: Duration,
    took: Duration,
    result: Result<Response, MemberCallError>,
}

/// Calls `targets` in order. Those whose turn comes after `within` are not called.
///
/// Unlike `multi_call`, this times each call. Otherwise one member that times out would hide the
/// clock offsets of all others.
async fn call_each(
    review: Review<'_>,
    targets: Vec<NodeId>,
    method: Method<Vec<u8>, Response>,
    request: Vec<u8>,
    within: Duration,
    on_end: &mut (dyn FnMut(EndedCall) + Send),
) {
    let (rpc, request) = (review.rpc(), &request);
    let call = move |member: NodeId, remaining: Duration| async move {
        let started = Instant::now();
        let result = rpc.call(&member.name, method, request, CALL_TIMEOUT.min(remaining)).await;
        Ok(EndedCall { member, queued: within - remaining, took: started.elapsed(), result })
    };
    let mut calls = rpc.fan_out(targets, CALLS_IN_FLIGHT_MAX, within, call);
    while let Some((_, outcome)) = calls.next().await {
        if let Ok(ended) = outcome {
            on_end(ended);
        }
    }
}
