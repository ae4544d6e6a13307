//! Says what a recovery has done with each group. Pure.

use std::collections::{BTreeMap, BTreeSet};

use purlin_api::raft::RecoveredGroupReport;
use purlin_coordination::catalogue::{MAIN, Remedy, Step, Survey};
use purlin_core::NodeName;
use purlin_handler::build;
use purlin_shards::Shards;

/// The group in which a cell keeps its tenants.
const TENANTS: &str = "purlin.cells";

/// The results of all rounds of one recovery.
#[derive(Debug)]
pub(super) struct Reports {
    /// The lost nodes that did not reply when the operator confirmed.
    absent: BTreeSet<NodeName>,
    /// Those that a later survey has found with an old log, each with its group.
    returned: BTreeMap<NodeName, String>,
    /// Each with its group's epoch before the first step.
    groups: BTreeMap<String, (RecoveredGroupReport, u32)>,
}

impl Reports {
    pub(super) fn new(survey: &Survey, lost: &BTreeSet<NodeName>) -> Self {
        let absent = lost.iter().filter(|it| !survey.replicas.contains_key(*it));
        Self {
            absent: absent.cloned().collect(),
            returned: BTreeMap::new(),
            groups: BTreeMap::new(),
        }
    }

    pub(super) fn is_done(&self, group: &str) -> bool {
        self.groups.get(group).is_some_and(|(it, _)| it.done)
    }

    /// Whether `step` would delete a log that the operator believed to be gone. It may have the lost writes.
    pub(super) fn discards_returned_log(&self, step: &Step, survey: &Survey) -> bool {
        let mut nodes = step.discarding.intersection(&self.absent);
        step.remedy.only_discards() && nodes.any(|node| has_old_log(survey, node, &step.group))
    }

    /// Records the `steps` that `survey` has led to. Without `failures`, they were not tried.
    pub(super) fn add_round(
        &mut self,
        survey: &Survey,
        steps: &[Step],
        failures: Option<&BTreeMap<String, (String, bool)>>,
    ) {
        self.finish_unneeded(survey, steps);
        for step in steps {
            let problem = failures.and_then(|it| it.get(&step.group)).map(|(text, _)| text.clone());
            let done = failures.is_some()
                && problem.is_none()
                && !matches!(step.remedy, Remedy::Unopened(_) | Remedy::Impossible);
            let now = build!(RecoveredGroupReport { done, problem, ..report(step, survey) });
            let first = (now.clone(), epoch(survey, &step.group));
            let (known, _) = self.groups.entry(step.group.clone()).or_insert(first);
            // A later step must not hide what the recovery has lost.
            match known.done && (done || step.remedy.only_discards()) {
                true => (known.done, known.problem) = (now.done, now.problem),
                false => *known = now,
            }
        }
    }

    /// Records why `steps` were refused. They take a silent node for lost, so their findings are omitted.
    pub(super) fn add_refusal(&mut self, survey: &Survey, steps: &[Step], why: &str) {
        self.finish_unneeded(survey, steps);
        for Step { group, .. } in steps {
            let (action, finding) = ("none".to_owned(), "is left as it is".to_owned());
            let first = build!(RecoveredGroupReport { group: group.clone(), action, finding });
            let (known, _) = self.groups.entry(group.clone()).or_insert((first, 0));
            (known.done, known.problem) = (false, Some(why.to_owned()));
        }
    }

    fn finish_unneeded(&mut self, survey: &Survey, steps: &[Step]) {
        self.find_returned(survey);
        // An unfinished step that is no longer needed has taken effect after all, or its group did not need it.
        self.groups.retain(|group, (report, before)| {
            let is_needed = |it: &Step| it.group == *group && !it.remedy.only_discards();
            if report.done || steps.iter().any(is_needed) {
                return true;
            }
            (report.done, report.problem) = (true, None);
            report.action == "abandon" || epoch(survey, group) > *before
        });
    }

    /// Lists the groups, `main` first, and then the lost nodes that have returned.
    pub(super) fn finish(mut self, survey: &Survey) -> Vec<RecoveredGroupReport> {
        self.find_returned(survey);
        let mut reports = Vec::from_iter(self.groups.into_values().map(|(report, _)| report));
        reports.sort_by_key(|it| it.group != MAIN);
        reports.extend(self.returned.into_iter().map(|(node, group)| {
            let finding = format!(
                "{node} was named as lost, and has returned: the recovered groups lack the writes that only it had; \
                 it keeps its old logs until the next recovery"
            );
            build!(RecoveredGroupReport { group, action: "returned".to_owned(), finding })
        }));
        reports
    }

    fn find_returned(&mut self, survey: &Survey) {
        self.returned.extend(self.absent.iter().filter_map(|node| {
            let mut groups = survey.replicas.get(node)?.keys();
            Some((node.clone(), groups.find(|group| has_old_log(survey, node, group))?.clone()))
        }));
    }
}

fn epoch(survey: &Survey, group: &str) -> u32 {
    let replicas = survey.replicas.values().filter_map(|it| it.get(group));
    replicas.map(|it| it.epoch).max().unwrap_or(0)
}

/// Whether `node` has entries of `group` from before its last recovery.
fn has_old_log(survey: &Survey, node: &NodeName, group: &str) -> bool {
    survey
        .replicas
        .get(node)
        .and_then(|it| it.get(group))
        .is_some_and(|it| it.last.is_some() && (it.is_excluded || it.epoch < epoch(survey, group)))
}

pub(super) fn report(step: &Step, survey: &Survey) -> RecoveredGroupReport {
    let (action, node, finding) = describe(step, survey);
    let (group, action, node) =
        (step.group.clone(), action.to_owned(), node.map(ToString::to_string));
    build!(RecoveredGroupReport { group, action, node, finding })
}

/// Returns the action's word, its node, and what may be lost.
fn describe<'a>(step: &'a Step, survey: &Survey) -> (&'static str, Option<&'a NodeName>, String) {
    let has_log = |node: &&NodeName| {
        survey
            .replicas
            .get(*node)
            .and_then(|it| it.get(&step.group))
            .is_some_and(|it| it.last.is_some())
    };
    let gone = Vec::from_iter(step.voters.iter().filter(|it| !has_log(it)).map(NodeName::as_str))
        .join(", ");
    let discarding = Vec::from_iter(step.discarding.iter().map(NodeName::as_str)).join(", ");
    match &step.remedy {
        Remedy::Copy(node, last) => {
            let unnamed = if step.resumes { "lost nodes" } else { "lost files" };
            let gone = if gone.is_empty() { unnamed } else { &gone };
            let mut text = format!(
                "continues from entry {last} on {node}; later writes that only {gone} had are lost"
            );
            if step.resumes {
                text += "; an earlier recovery has stopped this log, so it lacks ALL writes since that recovery";
            }
            for other in &step.damaged {
                let last = survey.replicas[other][&step.group].last;
                let last = last.map_or_else(
                    || "an unknown entry".to_owned(),
                    |(_, index)| format!("entry {index}"),
                );
                text += &format!("; the damaged copy on {other} ends at {last}, and is discarded");
            }
            for other in step.discarding.iter().filter(|it| has_old_log(survey, it, &step.group)) {
                text += &format!(
                    "; the log on {other} belongs to an earlier history, and is discarded"
                );
            }
            let kept = &survey.replicas[node][&step.group];
            if kept.voters.iter().flatten().any(|(voter, log, _)| voter == node && *log != kept.log)
            {
                text += "; this copy was repaired or replaced, and may lack writes that it had acknowledged";
            }
            if step.keeps_damage {
                text += "; this copy is damaged, and no voter has an intact one";
            }
            if step.group == MAIN {
                text += "; each sequence of this copy skips 1,000,000 numbers, and one that it lacks begins again";
            }
            if step.group == TENANTS {
                text += "; a tenant's standby may have them too: to keep them, run `purlin cells failover` before the recovery";
            }
            ("recover", Some(node), text)
        }
        Remedy::Empty(node) if step.group == MAIN => {
            let text = format!(
                "no copy survives: it starts EMPTY on {node}, and so does each store that has no copy either"
            );
            ("empty", Some(node), text)
        }
        Remedy::Empty(node) if step.group == TENANTS => {
            let text = format!(
                "no copy survives: it starts EMPTY on {node}, as a new cell; in another cell, run `purlin cells failover` \
                 for its tenants, and then `purlin cells forget`"
            );
            ("empty", Some(node), text)
        }
        Remedy::Empty(node) => {
            ("empty", Some(node), format!("no copy survives: it starts EMPTY on {node}"))
        }
        Remedy::Abandon if step.group.starts_with(Shards::GROUP_PREFIX) => {
            // Once its record is gone, the next round finds these logs unused.
            let text = match Vec::from_iter(
                survey.replicas.keys().filter(has_log).map(NodeName::as_str),
            ) {
                none if none.is_empty() => {
                    "no copy survives, and no store keeps its data there".to_owned()
                }
                nodes => describe_unused(&nodes.join(", ")),
            };
            ("abandon", None, text)
        }
        Remedy::Abandon => {
            ("abandon", None, "no copy survives: it starts EMPTY at its next use".to_owned())
        }
        Remedy::Impossible if step.group.starts_with(Shards::GROUP_PREFIX) => {
            let text = "no copy survives: if `purlin shards ls` shows its store as unavailable once main works, remove that with `purlin shards remove`, and restore a backup";
            ("none", None, text.to_owned())
        }
        Remedy::Impossible if step.group != MAIN => {
            let text = "no copy survives: once main works, a recovery on a node that uses its store starts it EMPTY";
            ("none", None, text.to_owned())
        }
        Remedy::Impossible => {
            let text = "no copy survives: start its voters with empty disks and repeat, or restore a backup into a new cluster";
            ("none", None, text.to_owned())
        }
        Remedy::Working(node) => (
            "discard",
            Some(node),
            format!(
                "works; the logs on {discarding} belong to an earlier history of it, and are discarded with the writes that only they have"
            ),
        ),
        Remedy::Unused => ("discard", None, describe_unused(&discarding)),
        Remedy::Unopened(node) if survey.replicas[node][&step.group].log == 0 => {
            let text = format!(
                "only {node} has a copy, and its log is damaged: stop it, run `purlin raft log repair`, start it and repeat"
            );
            ("wait", Some(node), text)
        }
        Remedy::Unopened(node) => (
            "wait",
            Some(node),
            format!(
                "{node} has a copy that it has not opened; a store opens once main works, and your own group when your program opens it"
            ),
        ),
    }
}

fn describe_unused(nodes: &str) -> String {
    format!(
        "no store has this shard since a recovery; the logs on {nodes} are discarded with their writes"
    )
}

#[cfg(test)]
mod tests {
    use purlin_consensus::node::Replica;

    use super::*;

    fn node(number: u64) -> NodeName {
        format!("n{number}").parse().unwrap()
    }

    /// The log of one of the voters n1, n2 and n3.
    fn voter(log: u64) -> Replica {
        let voters = vec![(1..=3).map(|it| (node(it), it, true)).collect()];
        Replica { log, is_open: true, last: Some((1, 9)), voters, ..Replica::default() }
    }

    fn recovered() -> Replica {
        Replica { epoch: 1, leads: true, voters: vec![vec![(node(1), 1, true)]], ..voter(1) }
    }

    fn survey(replicas: Vec<Replica>) -> Survey {
        let mut survey = Survey::default();
        let of_node = |it: Replica| (node(it.log), [(MAIN.to_owned(), it)].into());
        survey.replicas.extend(replicas.into_iter().map(of_node));
        survey
    }

    /// Recovers on n1, and then finds `later`. Returns each action, and whether it is done.
    fn actions(has_failed: bool, later: Vec<Replica>) -> Vec<String> {
        let (first, later) = (survey(vec![voter(1)]), survey(later));
        let failure = has_failed.then(|| (MAIN.to_owned(), ("no reply".to_owned(), true)));
        let mut reports = Reports::new(&first, &[node(2), node(3)].into());
        reports.add_round(&first, &first.recovery(), Some(&failure.into_iter().collect()));
        assert!(later.recovery().iter().all(|it| reports.discards_returned_log(it, &later)));
        reports.add_round(&later, &[], Some(&BTreeMap::new()));
        reports.finish(&later).iter().map(|it| format!("{} {}", it.action, it.done)).collect()
    }

    #[test]
    fn a_lost_node_that_returns_during_a_recovery_is_reported_and_keeps_its_log() {
        for is_excluded in [false, true] {
            let later = vec![recovered(), Replica { is_excluded, ..voter(2) }];
            assert_eq!(actions(false, later), ["recover true", "returned false"]);
        }
    }

    #[test]
    fn a_preview_names_the_earlier_logs_that_a_second_recovery_discards() {
        let survey = survey(vec![
            Replica { epoch: 1, ..voter(1) },
            Replica { is_excluded: true, ..voter(2) },
        ]);
        let finding = report(&survey.recovery()[0], &survey).finding;
        assert!(finding.contains("the log on n2 belongs to an earlier history"), "{finding}");
    }

    #[test]
    fn a_preview_names_the_logs_of_a_recorded_shard_that_no_store_has() {
        let mut survey = survey(vec![voter(1)]);
        let group = format!("{}s.k9.0", Shards::GROUP_PREFIX);
        let mut step = survey.recovery().remove(0);
        (step.group, step.remedy) = (group.clone(), Remedy::Abandon);
        assert!(report(&step, &survey).finding.starts_with("no copy survives"));
        survey
            .replicas
            .insert(node(2), [(group, Replica { is_excluded: true, ..voter(2) })].into());
        assert!(report(&step, &survey).finding.contains("the logs on n2 are discarded"));
    }

    #[test]
    fn a_new_disk_under_a_lost_name_is_not_reported() {
        let later = vec![recovered(), Replica { epoch: 1, ..voter(2) }];
        assert_eq!(actions(false, later), ["recover true"]);
    }

    #[test]
    fn a_group_that_regains_its_majority_before_its_step_is_not_reported() {
        assert_eq!(actions(true, vec![voter(1), voter(2)]), [""; 0]);
    }

    #[test]
    fn a_refused_step_does_not_replace_what_was_recovered() {
        let (first, later) = (survey(vec![voter(1)]), survey(vec![voter(2)]));
        let mut reports = Reports::new(&first, &[node(3)].into());
        reports.add_round(&first, &first.recovery(), Some(&BTreeMap::new()));
        reports.add_refusal(&later, &later.recovery(), "no reply from n1");
        let main = &reports.finish(&later)[0];
        assert_eq!((main.node.as_deref(), main.done), (Some("n1"), false));
        assert_eq!(main.problem.as_deref(), Some("no reply from n1"));
    }

    #[test]
    fn a_step_whose_reply_was_lost_is_done_once_a_survey_shows_its_effect() {
        assert_eq!(actions(true, vec![recovered()]), ["recover true"]);
    }
}
