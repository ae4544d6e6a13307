//! RPCs that ping a member and query its links to other members.
//!
//! A node sees only its own end of each link. Showing a one-way fault needs both ends, so the node
//! queries the other members over the cluster transport.

use std::time::Duration;

use axum::http::StatusCode;
use purlin::Node;
use purlin_cluster::{Cluster, swim::State, view::Member};
use purlin_core::{NodeName, Outcome};
use purlin_net::{
    Peer, Transport,
    rpc::{CallError, Method},
};
use purlin_route::Problem;
use serde::{Deserialize, Serialize};

use crate::shapes::{LinkReport, LinksReport, NodeLinks, PingReport};

const PING: Method<(), ()> = Method::internal("purlin.ping");
const LINKS: Method<(), Vec<Link>> = Method::internal("purlin.links");

/// The timeout for members to report their links. A healthy member needs about a millisecond.
const LINKS_WITHIN: Duration = Duration::from_secs(1);
const PING_WITHIN: Duration = Duration::from_secs(3);
/// With the overlay on, the most faulty links that a node reports besides those to its neighbours.
const OTHER_LINKS_MAX: usize = 16;

/// The wire form of one node's view of a link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Link {
    to: NodeName,
    state: LinkState,
    rtt_us: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum LinkState {
    Up,
    Suspect,
    Down,
}

impl LinkState {
    fn of(member: State, is_connected: bool) -> Self {
        match member {
            State::Alive if is_connected => Self::Up,
            State::Suspect => Self::Suspect,
            State::Alive | State::Down | State::Left => Self::Down,
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Suspect => "suspect",
            Self::Down => "down",
        }
    }
}

/// Registers the RPC handlers for ping and links.
pub(crate) fn register_rpc(node: &Node) {
    let rpc = node.rpc();
    // The node owns the handler. Capturing the node would create a reference cycle, and its data
    // directory would never be released.
    let (cluster, transport) = (node.cluster().clone(), node.transport().clone());
    let served = rpc.serve(PING, |_, ()| async { Ok(()) }).and_then(|()| {
        let links = move || own_links(&cluster, &transport);
        rpc.serve(LINKS, move |_, ()| std::future::ready(Ok(links())))
    });
    if let Err(error) = served {
        // Another HTTP server on this node has already registered the same handlers.
        tracing::debug!(%error, "the links RPC is already registered");
    }
}

/// Returns the links to all members or, with the overlay on, to neighbours and faulty members.
fn own_links(cluster: &Cluster, transport: &Transport) -> Vec<Link> {
    let (overlay, me) = (cluster.overlay(), transport.node());
    // The overlay's own view lacks the latest round trips.
    let view = cluster.view();
    let others =
        view.members.iter().filter(|member| member.id != *me && member.state != State::Left);
    let (mut listed, others): (Vec<&Member>, Vec<&Member>) =
        others.partition(|member| !overlay.is_on() || overlay.neighbours.contains(&member.id));
    let is_faulty = |member: &&Member| {
        member.state != State::Alive || transport.peer(&member.id).is_some_and(|it| it.is_down())
    };
    listed.extend(others.into_iter().filter(is_faulty).take(OTHER_LINKS_MAX));
    listed.sort_by(|a, b| a.name().cmp(b.name()));
    listed.into_iter().map(|member| own_link(transport, member)).collect()
}

fn own_link(transport: &Transport, member: &Member) -> Link {
    let peer = transport.peer(&member.id);
    let is_connected = peer.as_ref().is_some_and(Peer::is_up);
    let rtt = member.rtt.or_else(|| peer?.rtt());
    Link {
        to: member.id.name.clone(),
        state: LinkState::of(member.state, is_connected),
        rtt_us: rtt.map(|rtt| u32::try_from(rtt.as_micros()).unwrap_or(u32::MAX)),
    }
}

fn report(name: &NodeName, links: Vec<Link>) -> NodeLinks {
    let link = |link: Link| LinkReport {
        to: link.to.to_string(),
        state: link.state.as_str().to_owned(),
        rtt_us: link.rtt_us.map(u64::from),
    };
    NodeLinks { name: name.to_string(), links: links.into_iter().map(link).collect() }
}

/// Collects the links of every reachable member. A member whose connection is missing is listed in
/// `silent` without waiting for it.
pub(crate) async fn collect(node: &Node) -> LinksReport {
    let (view, dials) = (node.cluster().view(), node.cluster().overlay().is_on());
    let me = &node.id().name;
    let mut nodes = vec![report(me, own_links(node.cluster(), node.transport()))];
    let mut unresponsive = Vec::new();
    let mut names = Vec::new();
    for member in
        view.members.iter().filter(|member| member.is_reachable() && member.id != *node.id())
    {
        match node.transport().peer(&member.id) {
            Some(peer) if peer.is_up() || (dials && !peer.is_down()) => {
                names.push(member.name().clone());
            }
            Some(_) | None => unresponsive.push(member.id.name.to_string()),
        }
    }
    for (name, reply) in node.rpc().call_each(names, LINKS, &(), LINKS_WITHIN).await {
        match reply {
            Ok(links) => nodes.push(report(&name, links)),
            Err(_no_answer) => unresponsive.push(name.to_string()),
        }
    }
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    unresponsive.sort();
    LinksReport { nodes, silent: unresponsive }
}

/// Pings the member `name` and measures the round-trip time.
pub(crate) async fn ping(node: &Node, name: &NodeName) -> Result<PingReport, Problem> {
    let member = node.cluster().member(name).ok_or_else(|| no_such_member(node, name))?;
    let started = node.clock().now();
    if member.id != *node.id() {
        let peer = node.transport().peer(&member.id).ok_or_else(|| {
            let detail =
                format!("{name} is {}, and this node keeps no connection to it", member.state);
            unreachable(StatusCode::SERVICE_UNAVAILABLE, detail)
        })?;
        match node.rpc().rpc().call(&peer, PING, &(), PING_WITHIN).await {
            // A node without an HTTP server replies with `NoMethod`, which also completes the ping.
            Ok(()) | Err(CallError::NoMethod(_)) => {}
            Err(error) => {
                let status = match error {
                    CallError::Deadline => StatusCode::GATEWAY_TIMEOUT,
                    _ => StatusCode::SERVICE_UNAVAILABLE,
                };
                // A ping changes nothing, so the outcome is "not done" even if it arrived.
                let advice = error.advice();
                return Err(unreachable(status, format!("{name}: {error}"))
                    .with_outcome(Outcome::NotDone, &advice));
            }
        }
    }
    let rtt = node.clock().now().saturating_since(started);
    Ok(PingReport {
        node: name.to_string(),
        incarnation: member.id.incarnation.0,
        rtt_us: u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX),
    })
}

fn unreachable(status: StatusCode, detail: String) -> Problem {
    Problem::new(status, "unreachable", "The member is unreachable", detail)
}

fn no_such_member(node: &Node, name: &NodeName) -> Problem {
    let known: Vec<String> =
        node.cluster().view().members.iter().map(|member| member.id.name.to_string()).collect();
    let known = known.join(", ");
    let detail = format!("unknown member {name}; the members are {known}");
    Problem::new(StatusCode::NOT_FOUND, "no_such_member", "Member not found", detail).with_field(
        "node",
        name.as_str(),
        &known,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_up_only_to_a_connected_alive_member() {
        assert_eq!(LinkState::of(State::Alive, true), LinkState::Up);
        assert_eq!(LinkState::of(State::Alive, false), LinkState::Down);
        assert_eq!(LinkState::of(State::Suspect, true), LinkState::Suspect);
        assert_eq!(LinkState::of(State::Down, true), LinkState::Down);
    }
}
