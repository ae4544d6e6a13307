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
        if replaced.is_some_and(|it| voters.len() <= it.len() && !it.difference(voters).any(runs)) {
            // Only down voters leave, so the group cannot get worse.
            return None;
        }
        let asked = replaced.map(|it| it | voters);
        let (marks, survey, disks) = tokio::join!(
            self.known_marks(within),
            self.survey_within(asked.clone(), vec![group.to_owned()], within),
            self.disks_within(group, asked.as_ref(), within)
        );
        let held = marks.into_keys().filter(|(_, mark)| *mark == Mark::Stop).map(|(node, _)| node);
        let held = Names::from_iter(held);
        let present = survey.majorities(&Names::new()).into_iter().find(|it| it.group == group);
        if replaced.is_some() {
            present.as_ref()?.tolerates(&held)?;
        }
        let (held, staying): (Names, Names) =
            voters.iter().filter(|it| runs(it)).cloned().partition(|it| held.contains(it));
        let refusal = |why: String| format!("group {group} {}{why}", Raft::NO_MAJORITY);
        if !is_majority(&staying, voters) {
            let why = format!(
                ", because a hold has reserved the stop of {}: choose other voters, or wait until the hold has ended",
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
        let (impaired, working): (Names, Names) = staying.into_iter().partition(|node| {
            let log = survey.replicas.get(node).and_then(|it| it.get(group));
            disks.is_full(node) || log.is_some_and(|it| it.cannot_vote() && !it.is_excluded)
        });
        if !is_majority(&working, voters) {
            return Some(refusal(format!(
                ", because the disk of {} is full, hangs or is damaged: see `purlin status`, or choose other voters",
                list(&impaired)
            )));
        }
        let can_lead = self.any_reaches_majority(&working, voters, &survey, within).await;
        (!can_lead).then(|| refusal(format!(": repair the links between {}", list(&working))))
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
