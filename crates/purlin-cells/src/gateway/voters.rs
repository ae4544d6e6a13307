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

use super::{Gateway, WITHIN};
use crate::state::directory::Command;

type Names = BTreeSet<NodeName>;

/// Returns [`Gateway::missed_as_voter`]. Releases before 0.1.3 reject it.
pub(super) const CANDIDATE: Method<(), Option<Names>> = Method::new("purlin-cells.candidate");

/// Explains why `after` must not replace the voters `before`. `usable` has the gateways on which the group can count,
/// each with those that it cannot reach.
fn refusal(
    before: &[NodeName],
    after: &Names,
    usable: &BTreeMap<NodeName, Names>,
) -> Option<String> {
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

impl Gateway {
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
        let me = federation.global.node();
        let others = voters.iter().filter(|it| *it != me).cloned().collect();
        let mut replies = federation.rpc.call_each(others, CANDIDATE, &(), WITHIN).await;
        if voters.contains(me) {
            replies.push((me.clone(), Ok(self.missed_as_voter().await)));
        }
        let usable =
            BTreeMap::from_iter(replies.into_iter().filter_map(|(voter, reply)| match reply {
                Err(MemberCallError::Call(CallError::NoMethod(_))) => Some((voter, Names::new())),
                reply => Some((voter, reply.ok()??)),
            }));
        if let Some(why) = refusal(&self.voters(), voters, &usable) {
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
