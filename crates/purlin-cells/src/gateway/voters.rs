//! Changes the voters of the global group: for `purlin cells voters`, a removal and the autopilot.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use purlin_cluster::MemberCallError;
use purlin_consensus::ManageError;
use purlin_coordination::catalogue::GLOBAL;
use purlin_core::NodeName;
use purlin_net::{CallError, Method};

use super::{Gateway, WITHIN, federation::Federation};
use crate::{config::cell_of, state::directory::Command};

type Names = BTreeSet<NodeName>;
/// The gateways on which the global group can count, each with those that it cannot reach.
type Usable = BTreeMap<NodeName, Names>;

/// Returns [`Gateway::missed_as_voter`]. Releases before 0.1.3 reject it.
pub(super) const CANDIDATE: Method<(), Option<Names>> = Method::new("purlin-cells.candidate");

/// Explains why `after` must not replace the voters `before`.
fn refusal(before: &[NodeName], after: &Names, usable: &Usable) -> Option<String> {
    let unusable =
        Vec::from_iter(after.iter().filter(|it| !usable.contains_key(*it)).map(NodeName::as_str));
    if !unusable.is_empty() && unusable.len() * 2 >= after.len() {
        return Some(format!(
            "the global group would have no majority, because these gateways are held, drain, do not reply or cannot \
             write to their disks: {}",
            unusable.join(", ")
        ));
    }
    usable.iter().filter(|(voter, _)| !before.contains(voter)).find_map(|(voter, missed)| {
        let other = missed.iter().find(|it| usable.contains_key(*it))?;
        Some(format!("{voter} cannot vote in the global group, because it does not reach {other}: repair that link"))
    })
}

/// Explains the outage of a cell that the voters `before` reach, and the voters `after` do not.
fn unreached_cell(federation: &Federation, before: &Usable, after: &Usable) -> Option<String> {
    let view = federation.rpc.cluster().view();
    let cells = |voters: &Usable| {
        let reached = view
            .members
            .iter()
            .filter(|it| it.is_reachable())
            .filter(|it| voters.values().any(|missed| !missed.contains(it.name())));
        BTreeSet::from_iter(reached.map(|it| cell_of(it.name())))
    };
    let cell = (&cells(before) - &cells(after)).pop_first().filter(|_| !after.is_empty())?;
    Some(format!(
        "the cell {cell} would reach no voter of the global group, so its tenants would stop: repair its links first"
    ))
}

impl Gateway {
    /// Explains why this voter must keep running, if it is the only one that some cell reaches.
    #[purlin_macros::compiled_once]
    pub(super) async fn need_of_other_cell(&self) -> Option<String> {
        let (federation, mut others) = (self.federation().ok()?, Names::from_iter(self.voters()));
        let me = others.take(federation.global.node())?;
        let after = self.usable(federation, &others).await;
        unreached_cell(federation, &[(me, federation.missed_gateways())].into(), &after)
    }

    async fn usable(&self, federation: &Federation, gateways: &Names) -> Usable {
        let mut others = gateways - &federation.missed_gateways();
        let me = others.take(federation.global.node());
        let mut replies =
            federation.rpc.call_each(others.into_iter().collect(), CANDIDATE, &(), WITHIN).await;
        if let Some(me) = me {
            replies.push((me, Ok(self.missed_as_voter().await)));
        }
        Usable::from_iter(replies.into_iter().filter_map(|(voter, reply)| match reply {
            Err(MemberCallError::Call(CallError::NoMethod(_))) => Some((voter, Names::new())),
            reply => Some((voter, reply.ok()??)),
        }))
    }

    /// Lists the gateways that this one cannot reach. `None` if it is about to stop, or its disk accepts no entries.
    pub(super) async fn missed_as_voter(&self) -> Option<Names> {
        let (_, stops) = self.vote().await;
        Some(
            self.federation()
                .ok()
                .filter(|_| !stops && self.raft.has_disk_space())?
                .missed_gateways(),
        )
    }

    /// Changes the voters, and enters them into the directory. The next removal reads them there.
    #[purlin_macros::compiled_once]
    pub(super) async fn change_voters(
        &self,
        voters: &Names,
        within: Duration,
    ) -> Result<(), ManageError> {
        let federation =
            self.federation().map_err(|_starting| ManageError::NoGroup(GLOBAL.to_owned()))?;
        let before = self.voters();
        let all = self.usable(federation, &before.iter().chain(voters).cloned().collect()).await;
        let after = Usable::from_iter(all.clone().into_iter().filter(|it| voters.contains(&it.0)));
        if let Some(why) =
            refusal(&before, voters, &after).or_else(|| unreached_cell(federation, &all, &after))
        {
            return Err(ManageError::Refused(why));
        }
        federation.raft.set_members(GLOBAL, voters, &Names::new(), within).await?;
        let listed = Command::Voters(voters.iter().map(ToString::to_string).collect());
        // After a failure, the leader of the global group enters them.
        if self.global_command(listed, WITHIN).await.is_ok() {
            self.read_directory(WITHIN).await.ok();
        }
        Ok(())
    }
}
