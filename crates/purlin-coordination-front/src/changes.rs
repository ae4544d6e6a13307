//! The alarm `member_change`, for changes of members that have begun and not ended.

use std::time::Duration;

use purlin_api::cluster::{AlarmReport, Severity};
use purlin_consensus::GroupStatus;
use purlin_coordination::{
    CoordinationCapability,
    catalogue::{Catalogue, MAIN, Mark},
};
use purlin_handler::ClusterHost;
use purlin_host::GroupMembers;

use crate::alarms::{cluster_alarm, groups_label};

/// The timeout for reading the marks from the leader. After it, the alarm uses this node's own log.
const READ_WITHIN: Duration = Duration::from_millis(500);

/// `statuses` are those of this node's groups.
pub(crate) async fn alarms(node: &ClusterHost, statuses: &[GroupStatus]) -> Vec<AlarmReport> {
    let Some(catalogue) = node.service::<CoordinationCapability>().catalogue() else {
        return Vec::new();
    };
    let (marks, view) = (catalogue.known_marks(READ_WITHIN).await, node.cluster().view());
    let removed = marks.keys().filter(|(name, mark)| {
        *mark == Mark::Removal && view.get(name).is_some_and(|it| it.is_placeable())
    });
    let removals = removed.map(|(name, _)| {
        format!(
            "the removal of {name} has not ended, so it gets no votes: run `purlin drain {name} --remove`, \
             or restart it to keep it"
        )
    });
    let texts = removals.chain(small_groups(catalogue, statuses));
    texts.map(|text| cluster_alarm("member_change", Severity::Warning, text)).collect()
}

/// Describes the groups that follow `main`, and have fewer voters.
fn small_groups(catalogue: &Catalogue, statuses: &[GroupStatus]) -> Option<String> {
    let main = statuses.iter().find(|it| it.name == MAIN && !it.is_joint)?;
    let groups = catalogue.groups_of(Some(GroupMembers::Main));
    let small = groups.iter().filter(|(_, voters)| voters.len() < main.voters.len());
    let names = Vec::from_iter(small.map(|(group, _)| group.as_str()));
    (!names.is_empty()).then(|| {
        format!(
            "{} {} fewer voters than main: stop no node; if this lasts, check that each voter of main is up \
             and runs that store",
            groups_label(&names),
            if names.len() == 1 { "has" } else { "have" },
        )
    })
}
