//! What readiness, alarms, drains and removals need to know about Raft groups.
//!
//! With the feature `coordination`, its front answers. Without it, the node has no groups.

pub(crate) use self::present::*;

#[cfg(feature = "coordination")]
mod present {
    use purlin::{
        Node,
        consensus::{ManageError, Raft, Role},
        coordination::{CoordinationCapability, catalogue::MAIN},
    };
    use purlin_api::{
        cluster::AlarmReport,
        raft::{RaftGroupReport, RaftNodeReport},
    };
    use purlin_coordination_front as front;
    pub(crate) use purlin_coordination_front::DrainGuard;
    use purlin_core::NodeName;
    use purlin_replica::ReplicaSets;
    use purlin_route::{ClusterHost, Problem};

    /// Lets other members ask for this node's groups, and for its intent to drain. Adds replicated data to
    /// the check of a stop.
    pub(crate) fn start(node: &Node) -> DrainGuard {
        let weak = node.host().downgrade();
        let coordination = node.host().started::<CoordinationCapability>();
        if let Some(catalogue) = coordination.and_then(|it| it.catalogue()) {
            catalogue.check_stops_with(move |name| {
                let host = weak.upgrade();
                Box::pin(async move { ReplicaSets::need(&host?, &name).await })
            });
        }
        let host = ClusterHost::of(node.host());
        front::register_rpc(&host);
        DrainGuard::start(&host)
    }

    pub(crate) async fn alarms(node: &Node) -> Vec<AlarmReport> {
        front::group_alarms(&ClusterHost::of(node.host())).await
    }

    pub(crate) async fn unready_reason(node: &Node) -> Option<String> {
        front::unready_reason(&ClusterHost::of(node.host())).await
    }

    pub(crate) async fn is_cut_off(node: &Node, within: std::time::Duration) -> bool {
        front::is_cut_off(&ClusterHost::of(node.host()), within).await
    }

    /// Whether a majority of `main` answers, or the node has no such group.
    pub(crate) async fn reaches_majority(node: &Node, within: std::time::Duration) -> bool {
        let Some(raft) = node.raft() else { return true };
        !matches!(raft.confirm_majority(MAIN, within).await, Err(ManageError::NoQuorum(_)))
    }

    pub(crate) fn has_failed_link(node: &Node) -> bool {
        node.raft().is_some() && front::has_failed_link(&ClusterHost::of(node.host()))
    }

    pub(crate) fn misses_shard(node: &Node) -> bool {
        node.raft().is_some_and(Raft::misses_placed_majority)
    }

    pub(crate) async fn check_majority(node: &Node) -> Result<(), Problem> {
        front::check_majority(&ClusterHost::of(node.host())).await
    }

    pub(crate) async fn everywhere(node: &Node) -> Vec<RaftNodeReport> {
        front::everywhere(&ClusterHost::of(node.host())).await
    }

    pub(crate) async fn groups_of(node: &Node, name: &NodeName) -> Vec<RaftGroupReport> {
        front::groups_of(&ClusterHost::of(node.host()), name).await
    }

    pub(crate) fn has_main(node: &Node) -> bool {
        node.coordination().is_some()
    }

    /// The groups of this node. It does not keep the node alive.
    pub(crate) struct Groups(Option<Raft>);

    impl Groups {
        pub(crate) fn of(node: &Node) -> Self {
            Self(node.raft().cloned())
        }

        /// Returns the reasons why this node's groups cannot work, one sentence each.
        pub(crate) fn problems(&self) -> Vec<String> {
            self.0.as_ref().map(Raft::health_problems).unwrap_or_default()
        }

        pub(crate) fn foreign_logs(&self, me: &NodeName) -> Option<String> {
            front::foreign_logs(me, self.0.as_ref()?)
        }

        /// Returns the groups that this node leads, and the sum of the entries that all have applied.
        pub(crate) fn activity(&self) -> (Vec<String>, u64) {
            let groups = self.0.as_ref().map(Raft::statuses).unwrap_or_default();
            let entries = groups.iter().filter_map(|group| group.applied).sum();
            let led = groups.into_iter().filter(|group| group.role == Role::Leader);
            (led.map(|group| group.name).collect(), entries)
        }
    }
}

#[cfg(not(feature = "coordination"))]
#[expect(clippy::unused_async, reason = "the functions of the front are async")]
mod present {
    use purlin::Node;
    use purlin_api::{
        cluster::AlarmReport,
        raft::{RaftGroupReport, RaftNodeReport},
    };
    use purlin_core::NodeName;
    use purlin_route::Problem;

    /// # Panics
    /// If the node uses Raft. It would count as ready without a majority, and drain without a check.
    pub(crate) fn start(node: &Node) -> DrainGuard {
        let uses_raft = crate::host::has_capability(node, "coordination")
            && !node.host().settings().list("raft.voters").is_empty();
        assert!(
            !uses_raft,
            "this node has raft.voters: give purlin-server the feature `coordination`"
        );
        DrainGuard
    }

    #[derive(Debug)]
    pub(crate) struct DrainGuard;

    impl DrainGuard {
        pub(crate) fn announce(&self) -> &Self {
            self
        }
    }

    pub(crate) struct Groups;

    impl Groups {
        pub(crate) fn of(_: &Node) -> Self {
            Self
        }

        pub(crate) fn problems(&self) -> Vec<String> {
            Vec::new()
        }

        pub(crate) fn foreign_logs(&self, _: &NodeName) -> Option<String> {
            None
        }

        pub(crate) fn activity(&self) -> (Vec<String>, u64) {
            (Vec::new(), 0)
        }
    }

    pub(crate) fn has_main(_: &Node) -> bool {
        false
    }

    pub(crate) async fn alarms(_: &Node) -> Vec<AlarmReport> {
        Vec::new()
    }

    pub(crate) async fn unready_reason(_: &Node) -> Option<String> {
        None
    }

    pub(crate) async fn is_cut_off(_: &Node, _: std::time::Duration) -> bool {
        false
    }

    pub(crate) async fn reaches_majority(_: &Node, _: std::time::Duration) -> bool {
        true
    }

    pub(crate) fn has_failed_link(_: &Node) -> bool {
        false
    }

    pub(crate) fn misses_shard(_: &Node) -> bool {
        false
    }

    pub(crate) async fn check_majority(_: &Node) -> Result<(), Problem> {
        Ok(())
    }

    pub(crate) async fn everywhere(_: &Node) -> Vec<RaftNodeReport> {
        Vec::new()
    }

    pub(crate) async fn groups_of(_: &Node, _: &NodeName) -> Vec<RaftGroupReport> {
        Vec::new()
    }
}
