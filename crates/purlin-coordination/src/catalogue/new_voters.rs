//! Checks the voters that an operator has chosen for a group. Its leader checks only that a majority of them replies.

use std::time::Duration;

use purlin_core::NodeName;

use super::{Catalogue, Mark, plan::Names, survey::SURVEY_WITHIN};

fn list(nodes: &Names) -> String {
    Vec::from_iter(nodes.iter().map(NodeName::as_str)).join(", ")
}

impl Catalogue {
    /// Explains why `group` must not have these `voters`, because of holds, disks or links.
    /// It waits for only a part of `within`, because a group can change without `main` or a silent member.
    #[purlin_macros::compiled_once]
    pub async fn voters_refusal(
        &self,
        group: &str,
        voters: &Names,
        within: Duration,
    ) -> Option<String> {
        let within = SURVEY_WITHIN.min(within / 5);
        let (marks, survey, disks) = tokio::join!(
            self.known_marks(within),
            self.survey_within(None, vec![group.to_owned()], within),
            self.disks_within(group, None, within)
        );
        let is_majority = |nodes: &Names| nodes.len() * 2 > voters.len();
        let view = self.0.rpc.cluster().view();
        let running =
            voters.iter().filter(|name| view.get(name).is_some_and(|it| it.is_reachable()));
        let (held, staying): (Names, Names) =
            running.cloned().partition(|it| marks.contains_key(&(it.clone(), Mark::Stop)));
        if !is_majority(&staying) {
            return (!held.is_empty()).then(|| {
                format!(
                    "a hold has reserved the stop of {}, and group {group} would then have {} of {} voters: choose \
                     other voters, or wait until the hold has ended",
                    list(&held),
                    staying.len(),
                    voters.len()
                )
            });
        }
        let present = survey.majorities(&Names::new()).into_iter().find(|it| it.group == group)?;
        let mut new = voters.iter().filter(|node| !present.has_voter(node));
        if let Some(why) = new.find_map(|node| disks.refusal(node)) {
            return Some(why);
        }
        // A change may be the way out for a group that already lacks a reliable majority.
        present.tolerates(&Names::new())?;
        let (impaired, working): (Names, Names) = staying.into_iter().partition(|node| {
            let log = survey.replicas.get(node).and_then(|it| it.get(group));
            disks.is_full(node) || log.is_some_and(|it| it.cannot_vote() && !it.is_excluded)
        });
        if !is_majority(&working) {
            return Some(format!(
                "group {group} would have no majority, because the disk of {} is full, hangs or is \
                 damaged: see `purlin status`, or choose other voters",
                list(&impaired)
            ));
        }
        let missed = self.missed_nodes(&working, working.clone(), false, within).await;
        let can_lead = |node| match missed.get(node) {
            Some(missed) => is_majority(&(&working - missed)),
            // A node of an earlier release replies without a list.
            None => survey.has_reply(node),
        };
        (!working.iter().any(can_lead)).then(|| {
            format!(
                "group {group} would have no majority: repair the links between {}",
                list(&working)
            )
        })
    }
}
