//! Checks the new voters of a group before each change.
//!
//! Its leader checks only that a majority of them replies. That leader may be leaving, or about to stop.

use std::time::Duration;

use purlin_consensus::Raft;
use purlin_core::NodeName;

use super::{Catalogue, Mark, Survey, plan::Names, survey::SURVEY_WITHIN};

fn list(nodes: &Names) -> String {
    Vec::from_iter(nodes.iter().map(NodeName::as_str)).join(", ")
}

impl Catalogue {
    /// Explains why `group` must not have these `voters`, because of holds, disks or links.
    /// It waits for only a part of `within`, because a group can change without `main` or a silent member.
    ///
    /// A step of a move or a removal names the voters that it has `replaced`. It is refused only if those are more
    /// reliable, and its planner has checked the disk space.
    #[purlin_macros::compiled_once]
    pub async fn voters_refusal(
        &self,
        group: &str,
        voters: &Names,
        replaced: Option<&Names>,
        within: Duration,
    ) -> Option<String> {
        let (within, view) = (SURVEY_WITHIN.min(within / 5), self.0.rpc.cluster().view());
        let runs = |name: &NodeName| view.get(name).is_some_and(|it| it.is_reachable());
        if replaced.is_some_and(|it| self.drops_only_down_voters(voters, it)) {
            return None;
        }
        let asked = replaced.map(|it| it | voters);
        let (held, survey, disks) = tokio::join!(
            self.stopping(asked.as_ref().unwrap_or(voters), within),
            self.survey_within(asked.clone(), vec![group.to_owned()], within),
            self.disks_within(group, asked.as_ref(), within)
        );
        let present = survey.majorities(&Names::new()).into_iter().find(|it| it.group == group);
        // One of `held` may be refused and stay, so a group that shrinks can still get worse.
        if replaced.is_some_and(|it| voters.len() >= it.len() && (voters - it).is_disjoint(&held)) {
            present.as_ref()?.tolerates(&held)?;
        }
        let (held, staying): (Names, Names) =
            voters.iter().filter(|it| runs(it)).cloned().partition(|it| held.contains(it));
        let refusal = |why: String| format!("group {group} {}{why}", Raft::NO_MAJORITY);
        if !is_majority(&staying, voters) {
            let why = format!(
                ", because a hold or a drain has reserved the stop of {}: choose other voters, or wait until that has ended",
                list(&held)
            );
            return (!held.is_empty()).then(|| refusal(why));
        }
        let present = present?;
        let mut new = voters.iter().filter(|node| replaced.is_none() && !present.has_voter(node));
        if let Some(why) = new.find_map(|node| disks.refusal(node)) {
            return Some(why);
        }
        // A change may be the way out for a group that already lacks a reliable majority.
        present.tolerates(&Names::new())?;
        let (impaired, working): (Names, Names) =
            staying.into_iter().partition(|it| disks.is_full(it) || present.impaired.contains(it));
        if !is_majority(&working, voters) {
            return Some(refusal(format!(
                ", because the disk of {} is full, hangs or is damaged: see `purlin status`, or choose other voters",
                list(&impaired)
            )));
        }
        let can_lead = self.any_reaches_majority(&working, voters, &survey, within).await;
        (!can_lead).then(|| refusal(format!(": repair the links between {}", list(&working))))
    }

    /// As [`Catalogue::voters_refusal`], but quick unless one of `voters` is about to stop.
    #[purlin_macros::compiled_once]
    pub(super) async fn stop_refusal(
        &self,
        group: &str,
        voters: &Names,
        replaced: &Names,
        within: Duration,
    ) -> Option<String> {
        if self.drops_only_down_voters(voters, replaced)
            || self.stopping(voters, SURVEY_WITHIN.min(within / 5)).await.is_disjoint(voters)
        {
            return None;
        }
        self.voters_refusal(group, voters, Some(replaced), within).await
    }

    /// Such a change cannot make a group worse.
    fn drops_only_down_voters(&self, voters: &Names, replaced: &Names) -> bool {
        let view = self.0.rpc.cluster().view();
        let runs = |name: &NodeName| view.get(name).is_some_and(|it| it.is_reachable());
        voters.len() <= replaced.len() && !replaced.difference(voters).any(runs)
    }

    /// Lists the nodes with a hold, and those of `asked` that drain.
    async fn stopping(&self, asked: &Names, within: Duration) -> Names {
        let (marks, draining) =
            tokio::join!(self.known_marks(within), self.draining(asked, within));
        let held = marks.into_keys().filter(|(_, mark)| *mark == Mark::Stop).map(|(node, _)| node);
        held.chain(draining).collect()
    }

    /// Whether one of `working` reaches enough of them for a majority of `voters`.
    async fn any_reaches_majority(
        &self,
        working: &Names,
        voters: &Names,
        survey: &Survey,
        within: Duration,
    ) -> bool {
        let missed = self.missed_nodes(working, working.clone(), false, within).await;
        working.iter().any(|node| match missed.get(node) {
            Some(missed) => is_majority(&(working - missed), voters),
            // A node of an earlier release replies without a list.
            None => survey.has_reply(node),
        })
    }
}

fn is_majority(nodes: &Names, voters: &Names) -> bool {
    nodes.len() * 2 > voters.len()
}
