//! Finds out which gateways reach each other, and whether others depend on the links of this one.
//!
//! The transport relays a connection whose direct link has failed through one other gateway.

use std::collections::{BTreeMap, BTreeSet};

use purlin_cluster::MemberCallError;
use purlin_core::NodeName;
use purlin_host::Alarm;
use purlin_net::{CallError, Method};
use serde::{Deserialize, Serialize};

use super::{Gateway, WITHIN, federation::Federation};
use crate::config::cell_of;

pub(super) type Names = BTreeSet<NodeName>;
/// The gateways that reply, are not about to stop and can write to their disks.
pub(super) type Usable = BTreeMap<NodeName, Links>;

/// Returns [`Gateway::links_if_usable`]. Releases before 0.1.3 reject it.
pub(super) const LINKS: Method<(), Option<Links>> = Method::internal("purlin-cells.links");

/// The gateways to which one gateway has no direct link.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Links {
    /// They have stopped, or no relay reaches them either.
    pub(super) missed: Names,
    pub(super) relayed: Names,
}

impl Links {
    fn is_direct(&self, gateway: &NodeName) -> bool {
        !self.missed.contains(gateway) && !self.relayed.contains(gateway)
    }

    /// Whether these links reach all that `other` reaches, and either more gateways or more of them directly.
    pub(super) fn are_better(&self, other: &Self) -> bool {
        let failures = |it: &Self| (it.missed.len(), it.relayed.len());
        self.missed.is_subset(&other.missed) && failures(self) < failures(other)
    }
}

/// Explains the outage of a cell that the voters `before` reach, and the voters `after` do not.
pub(super) fn unreached_cell(running: &Names, before: &Usable, after: &Usable) -> Option<String> {
    let cells = |voters: &Usable| {
        let is_reached = |it: &&NodeName| voters.values().any(|links| !links.missed.contains(*it));
        BTreeSet::from_iter(running.iter().filter(is_reached).map(cell_of))
    };
    let cell = (&cells(before) - &cells(after)).pop_first().filter(|_| !after.is_empty())?;
    Some(format!(
        "the cell {cell} would reach no voter of the global group, so its tenants would stop: repair its links first"
    ))
}

/// Names two gateways that `me` can connect, and none of `others`.
fn only_relay(me: &NodeName, own: &Links, others: &Usable) -> Option<String> {
    let mut pairs =
        others.iter().flat_map(|(from, it)| it.relayed.iter().map(move |to| (from, to)));
    let (from, to) = pairs.find(|(from, to)| {
        let connects = |(relay, links): (&NodeName, &Links)| {
            [*from, *to].into_iter().all(|end| end != relay && links.is_direct(end))
        };
        connects((me, own)) && !others.iter().any(connects)
    })?;
    Some(format!(
        "only {me} can relay between {from} and {to}, so requests between cells could fail: repair their link first"
    ))
}

impl Gateway {
    /// Explains why this gateway must keep running, if it is the only relay of a link, or the only voter that a cell reaches.
    #[purlin_macros::compiled_once]
    pub(super) async fn need_of_others(&self) -> Option<String> {
        let federation = self.federation().ok()?;
        let (mut running, voters) = (federation.running(), self.voters());
        let me = running.take(federation.global.node())?;
        let (mut others, earlier) = self.usable(federation, &running).await;
        let own = federation.links();
        only_relay(&me, &own, &others).or_else(|| {
            others.extend(earlier);
            others.retain(|it, _| voters.contains(it) && voters.contains(&me));
            unreached_cell(&running, &[(me, own)].into(), &others)
        })
    }

    /// Asks `gateways` for their links. Those of an earlier release come second: they report no failure, and do not relay.
    #[purlin_macros::compiled_once]
    pub(super) async fn usable(
        &self,
        federation: &Federation,
        gateways: &Names,
    ) -> (Usable, Usable) {
        let mut others = gateways - &federation.links().missed;
        let me = others.take(federation.global.node());
        let mut replies =
            federation.rpc.call_each(others.into_iter().collect(), LINKS, &(), WITHIN).await;
        if let Some(me) = me {
            replies.push((me, Ok(self.links_if_usable().await)));
        }
        let (mut usable, mut earlier) = (Usable::new(), Usable::new());
        for (gateway, reply) in replies {
            match reply {
                Ok(Some(links)) => usable.insert(gateway, links),
                Err(MemberCallError::Call(CallError::NoMethod(_))) => {
                    earlier.insert(gateway, Links::default())
                }
                Ok(None) | Err(_) => None,
            };
        }
        (usable, earlier)
    }

    /// `None` if this gateway is about to stop, or its disk accepts no entries.
    pub(super) async fn links_if_usable(&self) -> Option<Links> {
        let (_, stops) = self.vote().await;
        Some(self.federation().ok().filter(|_| !stops && self.raft.has_disk_space())?.links())
    }

    pub(super) fn relay_alarm(&self) -> Option<Alarm> {
        let transport = self.federation().ok()?.rpc.transport();
        let relayed = transport.relayed_peers().into_iter().map(|it| it.to_string());
        let (me, relayed) =
            (&transport.node().name, relayed.reduce(|all, it| format!("{all}, {it}"))?);
        Some(Alarm::warning("relayed_link", format!("{me} reaches {relayed} only through a relay")))
    }
}
