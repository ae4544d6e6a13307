//! Checks the voters that an operator has chosen for a group. Its leader checks only that a majority of them replies.

use purlin_core::NodeName;

use super::{Catalogue, Mark, plan::Names, survey::SURVEY_WITHIN};

fn list(nodes: &Names) -> String {
    Vec::from_iter(nodes.iter().map(NodeName::as_str)).join(", ")
}

impl Catalogue {
    /// Explains why `group` would have no majority with these `voters`, because of holds, disks or links.
    #[purlin_macros::compiled_once]
    pub async fn voters_refusal(&self, group: &str, voters: &Names) -> Option<String> {
        let (marks, survey) = tokio::join!(
            self.known_marks(SURVEY_WITHIN),
            self.survey_of(None, vec![group.to_owned()])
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
        // A change may be the way out for a group that already lacks a reliable majority.
        survey
            .majorities(&Names::new())
            .iter()
            .find(|it| it.group == group)?
            .tolerates(&Names::new())?;
        let (impaired, working): (Names, Names) = staying.into_iter().partition(|node| {
            let log = survey.replicas.get(node).and_then(|it| it.get(group));
            log.is_some_and(|it| it.cannot_vote() && !it.is_excluded)
        });
        if !is_majority(&working) {
            return Some(format!(
                "group {group} would have no majority, because the disk of {} is full, hangs or is damaged: see `purlin status`",
                list(&impaired)
            ));
        }
        let missed = self.missed_nodes(working.clone(), false).await;
        let can_lead = |node| missed.get(node).is_none_or(|it| is_majority(&(&working - it)));
        (!working.iter().any(can_lead)).then(|| {
            format!(
                "no voter of group {group} would reach a majority: repair the links between {}",
                list(&working)
            )
        })
    }
}
