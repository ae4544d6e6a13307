//! Decides whether this node can receive revocations. If it cannot, it refuses issued tokens.

use std::time::Duration;

use purlin::Node;
use purlin_cluster::{
    MemberCallError,
    swim::{DownReason, State},
    view::{Member, View},
};
use purlin_net::rpc::CallError;
use tokio::{sync::watch, time::Instant};

use crate::shapes::Severity;

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Each denied call is counted and logged by the member that denies it.
const CHECK_WITHHELD_EVERY: Duration = Duration::from_secs(10);
/// The most members that one check calls. It stops at the first reply.
const PROBES_MAX: usize = 3;
/// Down members leave the view after a day. That must not end an isolation.
const DOWN_FORGOTTEN_AFTER: Duration = Duration::from_secs(23 * 60 * 60);

const ISOLATED: &str = "this node refuses issued tokens, because it has reached too few members to \
                        receive revocations for longer than http.tokens_isolated_max";
const WITHHELD: &str = "this node refuses issued tokens, because the member policy withholds \
                        `tokens` from it and it cannot receive revocations";

/// The result of one check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Contact {
    Connected,
    Isolated,
    /// The members' policy does not share tokens with this node.
    Withheld,
}

/// Why a node refuses issued tokens, as an alarm.
#[derive(Debug)]
pub(crate) struct TokenAlarm(purlin_core::watch::Receiver<Option<(String, bool)>>);

impl TokenAlarm {
    pub(crate) fn of(node: &Node) -> Self {
        Self(node.access_alarm().subscribe())
    }

    pub(crate) fn current(&self) -> Option<(Severity, String)> {
        let (text, is_error) = self.0.borrow().clone()?;
        Some((if is_error { Severity::Error } else { Severity::Warning }, text))
    }

    /// Returns the text of the alarm if it makes the node unready.
    pub(crate) fn unready_reason(&self) -> Option<String> {
        self.current().filter(|it| it.0 == Severity::Error).map(|it| it.1)
    }
}

/// Keeps `refusal` and the alarm current. Never returns.
pub(super) async fn follow(
    node: &Node,
    has_tokens: impl Fn() -> bool,
    refusal: &watch::Sender<Option<&'static str>>,
) {
    let (mut connected_at, mut misses_members) = (Instant::now(), had_members(node));
    loop {
        let (view, has_tokens) = (node.cluster().view(), has_tokens());
        let is_alone = view.members.len() == 1;
        misses_members &= is_alone;
        let has_forgotten = is_alone && connected_at.elapsed() > DOWN_FORGOTTEN_AFTER;
        let contact = match () {
            () if misses_members || has_forgotten || !reaches_enough(&view) => Contact::Isolated,
            () if has_tokens => probe(node, &view).await,
            () => Contact::Connected,
        };
        let is_overdue = connected_at.elapsed() > node.config().http.tokens_isolated_max;
        let reason = match contact {
            Contact::Connected => {
                connected_at = Instant::now();
                None
            }
            Contact::Isolated if is_overdue => Some(ISOLATED),
            Contact::Isolated => *refusal.borrow(),
            Contact::Withheld => Some(WITHHELD),
        };
        refusal.send_if_modified(|current| std::mem::replace(current, reason) != reason);
        // A policy is deliberate and lasts, so the node stays ready for its other clients.
        let alarm = reason.filter(|_| has_tokens).map(|it| (it.to_owned(), it != WITHHELD));
        node.access_alarm().send_replace(alarm);
        let pause = if contact == Contact::Withheld { CHECK_WITHHELD_EVERY } else { CHECK_EVERY };
        tokio::time::sleep(node.clock().now().until_tick(pause)).await;
    }
}

/// Whether this node had other members before its start, and is configured to find them again.
fn had_members(node: &Node) -> bool {
    let cluster = &node.config().cluster;
    let writers = node.data_dir().map(|data| data.writers()).unwrap_or_default();
    cluster.seeds.iter().chain(&cluster.dns).next().is_some()
        && writers.iter().any(|(_, name)| *name != node.id().name)
}

fn reaches_enough(view: &View) -> bool {
    // Only a running member with an API can revoke a token.
    let may_revoke = |member: &&Member| {
        member.id != view.me
            && member.meta.http_addr.is_some()
            && member.state != State::Left
            && member.why != Some(DownReason::Refused)
    };
    let others = || view.members.iter().filter(may_revoke);
    is_enough(others().filter(|it| it.state == State::Alive).count(), others().count())
}

/// Whether a node that reaches `alive` of `others` is not alone, and is with at least half of all.
fn is_enough(alive: usize, others: usize) -> bool {
    others == 0 || (alive > 0 && 2 * (alive + 1) > others)
}

async fn probe(node: &Node, view: &View) -> Contact {
    let mut members: Vec<_> =
        view.members.iter().filter(|it| it.id != view.me && it.is_placeable()).collect();
    // Neighbours come first, so that not all nodes of a large cluster call the same member.
    let overlay = node.cluster().overlay();
    let is_distant = |member: &Member| overlay.neighbours.binary_search(&member.id).is_err();
    members.sort_by_key(|member| (member.meta.http_addr.is_none(), is_distant(member)));
    let mut contact = Contact::Connected;
    for member in members.into_iter().take(PROBES_MAX) {
        match node.probe_access_records(member.name()).await {
            Ok(()) => return Contact::Connected,
            Err(MemberCallError::Call(CallError::Rejected { .. })) => contact = Contact::Withheld,
            // The member has no tokens, so it revokes none.
            Err(MemberCallError::Call(CallError::NoMethod(_))) => {}
            Err(_) if contact == Contact::Connected && member.meta.http_addr.is_some() => {
                contact = Contact::Isolated;
            }
            Err(_) => {}
        }
    }
    contact
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_needs_another_member_and_half_of_the_cluster() {
        for (others, needed) in [(0, 0), (1, 1), (2, 1), (3, 1), (4, 2), (5, 2), (6, 3)] {
            assert_eq!((0..=others).find(|alive| is_enough(*alive, others)), Some(needed));
        }
    }
}
