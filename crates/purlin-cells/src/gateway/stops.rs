//! Decides whether the global group can spare this gateway.
//!
//! A drain announces itself, and a hold is stored in its own cell, before either asks the other voters. Of
//! two at the same time, at least one therefore sees the other.

use std::{collections::BTreeSet, time::Duration};

use purlin_cluster::MemberCallError;
use purlin_consensus::node::Replica;
use purlin_coordination::catalogue::{Majority, Mark, Survey};
use purlin_core::NodeName;
use purlin_host::Objection;
use purlin_net::{CallError, Method};
use tokio::time::timeout;

use super::{Gateway, federation::GLOBAL};

/// Returns a gateway's log of the global group, and whether that gateway is about to stop.
pub(super) const VOTE: Method<(), (Option<Replica>, bool)> = Method::new("purlin-cells.vote");
const REPLY_WITHIN: Duration = Duration::from_secs(3);
/// No hold can be made while the cell's `main` has no majority.
const HOLDS_WITHIN: Duration = Duration::from_secs(1);

impl Gateway {
    fn global_replica(&self) -> Option<Replica> {
        self.federation().ok()?.raft.stored_replicas(&[GLOBAL.to_owned()]).remove(GLOBAL)
    }

    pub(super) async fn vote(&self) -> (Option<Replica>, bool) {
        let marks = timeout(HOLDS_WITHIN, self.catalogue.marks()).await.ok().and_then(Result::ok);
        let is_held =
            marks.is_some_and(|it| it.contains_key(&(self.group.node().clone(), Mark::Stop)));
        (self.global_replica(), is_held || self.catalogue.will_drain())
    }

    /// Returns this gateway's name, the global group, and the other voters that are about to stop. `None`
    /// unless this gateway is a voter.
    async fn survey(&self) -> Option<(NodeName, Majority, BTreeSet<NodeName>)> {
        let (federation, mut own) = (self.federation().ok()?, self.global_replica()?);
        let (view, mut others) = (federation.rpc.cluster().view(), self.voters());
        let me = view.me.name.clone();
        others.contains(&me).then_some(())?;
        others.retain(|it| *it != me && view.get(it).is_some_and(|it| it.is_reachable()));
        let (mut survey, mut earlier, mut stopping) =
            (Survey::default(), BTreeSet::new(), BTreeSet::new());
        let mut add = |node, replica: Option<Replica>| {
            survey
                .replicas
                .insert(node, replica.map(|it| (GLOBAL.to_owned(), it)).into_iter().collect());
        };
        for (node, reply) in federation.rpc.call_each(others, VOTE, &(), REPLY_WITHIN).await {
            match reply {
                Ok((replica, stops)) => {
                    stopping.extend(stops.then(|| node.clone()));
                    add(node, replica);
                }
                Err(MemberCallError::Call(CallError::NoMethod(_))) => _ = earlier.insert(node),
                Err(_) => {}
            }
        }
        // A leader of an earlier release does not report which voters are caught up.
        if federation.global.leader().is_some_and(|it| earlier.contains(&it)) {
            own.leads = true;
            own.voters.iter_mut().flatten().for_each(|(.., is_current)| *is_current = true);
        }
        add(me.clone(), Some(own));
        Some((me, survey.majorities(&earlier).pop()?, stopping))
    }

    /// Explains why the global group would have no caught-up majority without this gateway.
    #[purlin_macros::compiled_once]
    pub(crate) async fn global_need(&self) -> Option<String> {
        let (me, global, stopping) = self.survey().await?;
        global.needs(&me, &stopping)
    }

    /// Objects if the global group has a majority only with this gateway. A sole voter may drain.
    #[purlin_macros::compiled_once]
    pub(crate) async fn may_drain(&self) -> Result<(), Objection> {
        let need = self.survey().await.filter(|_| self.voters().len() > 1);
        let need = need.filter(|(me, global, stopping)| global.is_lost_without(me, stopping));
        match need.and_then(|(me, global, stopping)| global.needs(&me, &stopping)) {
            None => Ok(()),
            Some(why) => Err(Objection::new(
                "global_majority",
                format!("no tenant of any cell could be served: {why}"),
            )),
        }
    }
}
