//! Lets a command wait for the moves that its change has caused.
//!
//! A recovery, a removal or new voters of `main` leave other groups with fewer copies than they should have. The
//! nodes that will get those copies stay ready meanwhile. So the command must not report success earlier, or a
//! script would stop the only node that has the data.

use std::time::Duration;

use purlin_consensus::node::Replica;
use purlin_host::GroupMembers;
use tokio::time::{Instant, sleep, timeout};

use super::{Catalogue, MAIN, Survey, majority::newest, plan::Names};

/// The longest pause of the planners. The autopilot first watches a new node for 10 s.
const PLANNER_PAUSE_MAX: Duration = Duration::from_secs(20);
const SURVEY_PAUSE: Duration = Duration::from_millis(250);
const READ_WITHIN: Duration = Duration::from_secs(1);

/// A group that has a majority, but not yet the voters that it should have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unfinished {
    /// Its move, or an earlier one, is under way.
    Moving(String),
    /// No move makes progress. A node may not run the group, or moves may be switched off.
    Stalled(String),
}

fn voter_sets(replica: &Replica) -> Vec<Names> {
    replica.voters.iter().map(|set| set.iter().map(|it| it.0.clone()).collect()).collect()
}

/// Whether the voters are `wanted`, and no change of them is under way.
fn has_voters(replica: &Replica, wanted: impl Fn(&Names) -> bool) -> bool {
    replica.members_index.is_some() && matches!(&voter_sets(replica)[..], [set] if wanted(set))
}

impl Survey {
    /// Lists the groups that can change their members, each with its newest replica.
    fn working_groups(&self) -> Vec<(&str, &Replica)> {
        let mut majorities = self.majorities(&Names::new());
        majorities.retain(|it| it.has_leader || it.tolerates(&Names::new()).is_some());
        let groups = self.groups();
        let working = majorities.iter().filter_map(|it| groups.get_key_value(it.group.as_str()));
        working.filter_map(|(group, replicas)| Some((*group, newest(replicas)?.1))).collect()
    }
}

impl Catalogue {
    /// Waits until the groups of jobs, events and tables have the voters of `main`, and each other group has as many
    /// as the running nodes allow. With `owner`, only its groups count. A group without a majority never counts.
    ///
    /// # Errors
    /// Names a group that has not got its voters at `deadline`, or when the moves have stalled.
    #[purlin_macros::compiled_once]
    pub async fn wait_for_moves(
        &self,
        owner: Option<GroupMembers>,
        deadline: Instant,
    ) -> Result<(), Unfinished> {
        let (mut before, mut moved_at) = (Vec::new(), Instant::now());
        loop {
            // The wanted sizes come from the copy, which answers if `main` does not.
            drop(timeout(READ_WITHIN, self.read_now()).await);
            let survey = self.survey().await;
            let mut groups = survey.working_groups();
            let Some(&(_, main)) = groups.iter().find(|(group, _)| *group == MAIN) else {
                return Ok(());
            };
            groups.retain(|(group, _)| owner.is_none() || self.owner(group) == owner);
            self.keep_unfinished(&mut groups, main);
            let Some(group) = Box::pin(self.first_movable(&groups)).await else { return Ok(()) };
            // An operator's learners of `main` stay learners in the groups that follow it.
            let is_copying = groups.iter().any(|(_, it)| !it.learners.is_subset(&main.learners));
            let now = Vec::from_iter(groups.iter().map(|(_, it)| it.members_index));
            if std::mem::replace(&mut before, now) != before || is_copying {
                moved_at = Instant::now();
            }
            if moved_at.elapsed() >= PLANNER_PAUSE_MAX {
                return Err(Unfinished::Stalled(group.to_owned()));
            }
            if Instant::now() >= deadline {
                return Err(Unfinished::Moving(group.to_owned()));
            }
            sleep(SURVEY_PAUSE).await;
        }
    }

    /// Keeps the groups that lack the voters of `main`, or their wanted size.
    fn keep_unfinished(&self, groups: &mut Vec<(&str, &Replica)>, main: &Replica) {
        let (wanted, main_voters) = (self.wanted(), voter_sets(main).pop());
        groups.retain(|(group, replica)| {
            let size = match self.owner(group) {
                Some(GroupMembers::Main) => {
                    return !has_voters(replica, |set| Some(set) == main_voters.as_ref());
                }
                Some(GroupMembers::Balancer) => {
                    self.shard_table().and_then(|it| it.wanted_size(group))
                }
                _ => wanted.iter().find(|(name, _)| name == group).map(|(_, it)| it.size),
            };
            size.is_some_and(|size| !has_voters(replica, |set| set.len() >= size))
        });
    }

    /// Returns the first of `groups` that follows `main`, is changing its voters, or can get another voter.
    async fn first_movable<'a>(&self, groups: &[(&'a str, &Replica)]) -> Option<&'a str> {
        groups.first()?;
        let (view, marks) = (self.0.rpc.cluster().view(), self.known_marks(READ_WITHIN).await);
        let placeable = view.members.iter().filter(|it| it.is_placeable()).map(|it| it.name());
        let unmarked = placeable.filter(|node| marks.keys().all(|it| it.0 != **node));
        let nodes = Names::from_iter(unmarked.cloned());
        for (group, replica) in groups {
            let spare = &nodes - &voter_sets(replica).pop().unwrap_or_default();
            if self.owner(group) == Some(GroupMembers::Main)
                || !has_voters(replica, |_| true)
                || (!spare.is_empty() && !self.0.raft.eligible_for(group).await.is_disjoint(&spare))
            {
                return Some(group);
            }
        }
        None
    }
}
