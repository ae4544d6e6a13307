//! A child's user-facing status and its reason.

use std::{fmt, sync::Arc, time::Duration};

use purlin_core::NodeId;

use crate::{child_info::ChildInfo, placement::Constraints};

/// A child's status, derived from one node's records and membership view.
///
/// [`Display`](fmt::Display) gives a human-readable description: `running on n2`,
/// `starts again in 3 s: exit status 1`, `no node in zone-2`. [`ChildStatus::as_str`] gives a
/// machine-readable keyword.
///
/// Unlike [`ChildInfo::state`](crate::ChildInfo::state), which is the last recorded state, it
/// accounts for whether the child's node is still a member.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChildStatus {
    /// The child is running on the given node.
    Running(NodeId),
    /// The given node is starting the child.
    Starting(NodeId),
    /// The child's process exists but is waiting for a resource, such as a lease.
    Waiting {
        /// The node of the process.
        node: NodeId,
        /// The awaited resource and the reason: `a lease: held by n1`.
        needs: Arc<str>,
    },
    /// The child's process or start failed. The same node will restart it.
    Restarting {
        /// The node.
        node: NodeId,
        /// The time until the restart.
        after: Duration,
        /// Why it failed.
        why: Arc<str>,
    },
    /// The child was idle and is asleep. The next call wakes it.
    Asleep(NodeId),
    /// The child failed too often, or every node refused it. Calls to it are rejected.
    Quarantined {
        /// The node it failed on last.
        node: NodeId,
        /// Why it failed.
        why: Arc<str>,
        /// The time until it is tried again.
        after: Duration,
    },
    /// A run-once child was stopped before it finished, for example by a node failure. Only an
    /// operator restarts it.
    Interrupted {
        /// The node.
        node: NodeId,
        /// The reason for the interruption.
        why: Arc<str>,
    },
    /// The child's node is lost. Another node will start the child.
    NodeGone {
        /// The node.
        node: NodeId,
        /// The reason why the node is absent.
        how: Absence,
        /// The time until another node may start it.
        after: Duration,
    },
    /// No member is eligible: none has registered the kind, or none has the required zone, region,
    /// roles or labels.
    NoNode {
        /// What is missing: `no node in zone-2`.
        missing: Arc<str>,
    },
    /// The split policy allows no children on this side of a partition.
    Blocked {
        /// The policy's reason.
        why: Arc<str>,
    },
    /// No node has been chosen yet.
    Unplaced,
}

/// Why a node that had a child does not count as a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Absence {
    /// The node is down.
    Down,
    /// The node was drained or stopped.
    Left,
    /// The node restarted, so its earlier processes no longer exist.
    Restarted,
    /// The node is not in the local member list.
    Unseen,
}

impl fmt::Display for Absence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Down => "is down",
            Self::Left => "has left",
            Self::Restarted => "was restarted",
            Self::Unseen => "has not been seen yet",
        })
    }
}

impl ChildStatus {
    /// Returns the keyword used in HTTP bodies, logs and metrics.
    #[must_use]
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Running(_) => "running",
            Self::Starting(_) | Self::Unplaced => "starting",
            Self::Waiting { .. } => "waiting",
            Self::Restarting { .. } => "restarting",
            Self::Asleep(_) => "asleep",
            Self::Quarantined { .. } => "quarantined",
            Self::Interrupted { .. } => "interrupted",
            Self::NodeGone { .. } => "node_gone",
            Self::NoNode { .. } => "no_node",
            Self::Blocked { .. } => "blocked",
        }
    }

    /// Whether the status is `Running`.
    #[must_use]
    pub fn is_running(&self) -> bool {
        matches!(self, Self::Running(_))
    }

    /// The time until it is started or tried again, if that is known.
    #[must_use]
    pub fn next_start(&self) -> Option<Duration> {
        match self {
            Self::Restarting { after, .. }
            | Self::NodeGone { after, .. }
            | Self::Quarantined { after, .. } => Some(*after),
            _ => None,
        }
    }
}

impl fmt::Display for ChildStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Running(node) => write!(f, "running on {}", node.name),
            Self::Starting(node) => write!(f, "starting on {}", node.name),
            Self::Waiting { needs, .. } => write!(f, "waiting for {needs}"),
            Self::Restarting { after, why, .. } => {
                write!(f, "starts again {}: {why}", Delay(*after))
            }
            Self::Asleep(_) => f.write_str("asleep until the next call"),
            Self::Quarantined { why, after, .. } => {
                write!(f, "quarantined: {why}, tried again {}", Delay(*after))
            }
            Self::Interrupted { why, .. } => write!(f, "interrupted: {why}"),
            Self::NodeGone { node, how, after } => {
                write!(f, "{} {how}, starts on another node {}", node.name, Delay(*after))
            }
            Self::NoNode { missing } => f.write_str(missing),
            Self::Blocked { why } => write!(f, "not allowed on this side of a partition: {why}"),
            Self::Unplaced => f.write_str("no node chosen yet"),
        }
    }
}

/// Formats a delay in its largest unit, rounded up: `in 3 s`, `in 2 min`, `now`.
struct Delay(Duration);

impl fmt::Display for Delay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secs = self.0.as_millis().div_ceil(1_000);
        match secs {
            0 => f.write_str("now"),
            1..60 => write!(f, "in {secs} s"),
            60..3_600 => write!(f, "in {} min", secs.div_ceil(60)),
            _ => write!(f, "in {} h", secs.div_ceil(3_600)),
        }
    }
}

/// A child with its status, as one node knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedChild {
    /// The child's spec and placement.
    pub child: ChildInfo,
    /// The child's status.
    pub status: ChildStatus,
}

/// Describes the requirement that no member satisfies. `is_known` is whether any member that
/// accepts children has registered `kind`.
pub(crate) fn missing(kind: &str, is_known: bool, constraints: &Constraints) -> Arc<str> {
    if !is_known {
        return format!("no node runs children of the kind {kind:?}").into();
    }
    let mut text = "no node".to_owned();
    let location = constraints.zone.iter().chain(&constraints.region);
    for (nth, location) in location.enumerate() {
        text.push_str(if nth == 0 { " in " } else { " of " });
        text.push_str(location);
    }
    let roles = constraints.roles.iter().map(|role| format!("the role {role}"));
    let labels = constraints.labels.iter().map(|(key, value)| format!("{key}={value}"));
    for (nth, one) in roles.chain(labels).enumerate() {
        text.push_str(if nth == 0 { " with " } else { " and " });
        text.push_str(&one);
    }
    if text == "no node" {
        text.push_str(" accepts children");
    }
    text.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_status_is_a_sentence_with_its_reason() {
        let node: NodeId = "n2@1".parse().unwrap();
        let after = Duration::from_millis(2_100);
        let why: Arc<str> = "exit status 1".into();
        let waiting = ChildStatus::Waiting {
            node: node.clone(),
            needs: "a lease: 1 of 3 voters reachable".into(),
        };
        let restarting =
            ChildStatus::Restarting { node: node.clone(), after, why: Arc::clone(&why) };
        let hour = Duration::from_secs(3_599);
        let quarantined = ChildStatus::Quarantined { node: node.clone(), why, after: hour };
        let gone = |how, after| ChildStatus::NodeGone { node: node.clone(), how, after };
        for (status, text) in [
            (ChildStatus::Running(node.clone()), "running on n2"),
            (waiting, "waiting for a lease: 1 of 3 voters reachable"),
            (restarting, "starts again in 3 s: exit status 1"),
            (quarantined, "quarantined: exit status 1, tried again in 60 min"),
            (gone(Absence::Down, Duration::ZERO), "n2 is down, starts on another node now"),
            (gone(Absence::Left, after), "n2 has left, starts on another node in 3 s"),
        ] {
            assert_eq!(status.to_string(), text);
        }
    }

    #[test]
    fn the_status_names_the_unsatisfied_constraints() {
        let constraints = |zone: &str, region: &str, roles: &[&str]| Constraints {
            zone: (!zone.is_empty()).then(|| zone.to_owned()),
            region: (!region.is_empty()).then(|| region.to_owned()),
            roles: roles.iter().map(|&role| role.to_owned()).collect(),
            ..Constraints::default()
        };
        for (constraints, text) in [
            (constraints("zone-2", "", &[]), "no node in zone-2"),
            (constraints("", "", &[]), "no node accepts children"),
            (
                constraints("a", "eu", &["gpu", "db"]),
                "no node in a of eu with the role db and the role gpu",
            ),
        ] {
            assert_eq!(&*missing("exec", true, &constraints), text);
        }
        let text = missing("room", false, &Constraints::default());
        assert_eq!(&*text, "no node runs children of the kind \"room\"");
    }
}
