//! Decides whether a node that an operator counts as down or lost may still be running.

use std::time::Duration;

use purlin_cluster::swim::State;
use purlin_coordination::catalogue::Survey;
use purlin_core::NodeName;
use purlin_handler::ClusterHost;

/// How long a command waits until all members have noticed a failure.
pub(crate) const NOTICED_WITHIN: Duration = Duration::from_secs(10);
pub(crate) const SURVEY_PAUSE: Duration = Duration::from_millis(200);

/// Whether `name` has not replied to `survey`, although some member reaches it.
///
/// This node's view is not enough, because a node that is cut off lists all others as down.
pub(crate) fn is_reached_elsewhere(node: &ClusterHost, survey: &Survey, name: &NodeName) -> bool {
    // A member stays alive while any other reaches it.
    let is_alive = node.cluster().view().get(name).is_some_and(|it| it.state == State::Alive);
    let replicas = survey.replicas.values().flat_map(|groups| groups.values());
    let mut voters = replicas.flat_map(|it| it.voters.iter().flatten());
    !survey.has_reply(name)
        && (is_alive || voters.any(|(voter, _, is_connected)| voter == name && *is_connected))
}
