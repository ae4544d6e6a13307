//! Changes the voters of the global group: for `purlin cells voters`, a removal and the autopilot.

use std::time::Duration;

use purlin_consensus::ManageError;
use purlin_coordination::catalogue::GLOBAL;
use purlin_core::NodeName;

use super::{
    Gateway, WITHIN,
    links::{Names, Usable, unreached_cell},
};
use crate::state::directory::Command;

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
    usable.iter().filter(|(voter, _)| !before.contains(voter)).find_map(|(voter, links)| {
        let other = links.missed.iter().find(|it| usable.contains_key(*it))?;
        Some(format!("{voter} cannot vote in the global group, because it does not reach {other}: repair that link"))
    })
}

impl Gateway {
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
        let (mut all, earlier) =
            self.usable(federation, &before.iter().chain(voters).cloned().collect()).await;
        all.extend(earlier);
        let after = Usable::from_iter(all.clone().into_iter().filter(|it| voters.contains(&it.0)));
        if let Some(why) = refusal(&before, voters, &after)
            .or_else(|| unreached_cell(&federation.running(), &all, &after))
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
