//! The global group of a federation. `main` has no record of it, so each gateway answers for it.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use purlin_cluster::MembersRpc;
use purlin_consensus::{ManageError, Raft};
use purlin_core::NodeName;
use purlin_host::{BoxFuture, GroupMembers};
use purlin_net::rpc::{Method, Rejection, ServeError};

use super::{Catalogue, Digests, Survey, plan::Names};

/// The name of the group.
pub const GLOBAL: &str = "global";

pub(crate) const TOLERANCE_METHOD: &str = "purlin-catalogue.global";
/// See [`GlobalGroup::tolerance`].
const TOLERANCE: Method<(), (bool, Option<usize>)> = Method::internal(TOLERANCE_METHOD);
pub(crate) const NEED_METHOD: &str = "purlin-catalogue.global_need";
/// See [`GlobalGroup::need`].
const NEED: Method<NodeName, Option<String>> = Method::internal(NEED_METHOD);
/// A gateway first asks the gateways of other cells.
const REPLY_WITHIN: Duration = Duration::from_secs(5);

/// What a gateway knows about the global group.
pub trait GlobalGroup: Send + Sync {
    /// Explains why the group would have no caught-up majority without `node` of this cell.
    fn need<'a>(&'a self, node: &'a NodeName) -> BoxFuture<'a, Option<String>>;

    /// Returns whether this gateway reaches a majority of the group, and, if it is a voter, how many voters
    /// may fail. A cell that has not joined its federation yet lacks no majority.
    fn tolerance(&self) -> BoxFuture<'_, (bool, Option<usize>)>;

    /// Whether the group counts on a log that this node has lost.
    fn lacks_vote(&self) -> BoxFuture<'_, bool>;

    /// Counts the running gateways of other cells that this one cannot reach. `None` if it does not reach the group.
    fn failed_links(&self) -> Option<usize>;

    /// Lists the nodes of this cell that vote in the group. Empty unless this gateway is the active one.
    fn cell_voters(&self) -> Names;

    /// Gives the vote of `node` to another gateway of this cell. Returns whether it had one.
    fn retire<'a>(&'a self, node: &'a NodeName) -> BoxFuture<'a, Result<bool, ManageError>>;
}

impl Catalogue {
    /// Registers this node's gateway. Only the first call counts.
    pub fn set_global(&self, gateway: Weak<dyn GlobalGroup>) {
        self.0.global.get_or_init(|| gateway);
    }

    /// Serves the digests of the federation's Raft service, with this node's `raft.scrub_every`.
    ///
    /// # Errors
    /// `rpc` already serves them.
    pub fn global_digests(
        &self,
        raft: &Raft,
        rpc: &MembersRpc,
    ) -> Result<Arc<Digests>, ServeError> {
        Digests::serve(raft, rpc, self.0.digests.period)
    }

    /// Whether this node has started without a copy of the catalogue, as with a new disk.
    #[must_use]
    pub fn has_new_disk(&self) -> bool {
        self.0.has_new_disk
    }

    /// Returns this node's gateway, if it is one.
    #[must_use]
    pub fn global(&self) -> Option<Arc<dyn GlobalGroup>> {
        self.0.global.get()?.upgrade()
    }

    pub(super) fn serve_global(&self) -> Result<(), ServeError> {
        self.serve(TOLERANCE, |it, ()| async move { Ok(it.gateway()?.tolerance().await) })?;
        self.serve(NEED, |it, node| async move { Ok(it.gateway()?.need(&node).await) })
    }

    fn gateway(&self) -> Result<Arc<dyn GlobalGroup>, Rejection> {
        self.global().ok_or_else(|| Rejection::new("this node is no gateway"))
    }

    async fn own_global_tolerance(&self) -> Option<(bool, Option<usize>)> {
        Some(self.global()?.tolerance().await)
    }

    /// Explains why the global group needs `node`. Other cells may still reach a gateway that has not replied
    /// to `survey`, so the other gateways of this cell answer for it.
    #[purlin_macros::compiled_once]
    pub async fn global_need(&self, node: &NodeName, survey: &Survey) -> Option<String> {
        let (mut gateways, copy) = (self.gateways(survey), self.copy());
        let mut records = survey.records.iter().chain(&copy.groups);
        if survey.replicas.contains_key(node) {
            gateways = [gateways.take(node)?].into();
        } else if !records.any(|(group, it)| self.is_of_gateways(group) && it.lists(node)) {
            return None;
        }
        // A gateway of an earlier release cannot answer.
        if !gateways.is_empty() && gateways.is_subset(&survey.without_method) {
            return None;
        }
        if let Some(own) = self.global().filter(|_| gateways.contains(&self.0.me)) {
            return own.need(node).await;
        }
        let replies =
            self.0.rpc.call_each(gateways.into_iter().collect(), NEED, node, REPLY_WITHIN).await;
        let unknown =
            || Some("no gateway of its cell has said whether other cells need it".to_owned());
        replies.into_iter().filter_map(|(_, it)| it.ok()).max().unwrap_or_else(unknown)
    }

    pub(super) fn is_of_gateways(&self, group: &str) -> bool {
        self.owner(group) == Some(GroupMembers::Operator)
    }

    /// Lists the gateways that have replied to `survey`.
    fn gateways(&self, survey: &Survey) -> Names {
        // A former gateway keeps its log, and does not open it.
        let is_former = |node: &NodeName, group: &String| {
            survey.records.get(group).is_some_and(|it| !it.lists(node))
        };
        let gateways = survey.replicas.iter().filter(|(node, groups)| {
            groups.iter().any(|(group, log)| {
                self.is_of_gateways(group) && (log.is_open || !is_former(node, group))
            })
        });
        gateways.map(|(name, _)| name.clone()).collect()
    }

    /// Returns how many of this cell's voters in the global group may fail, as `Majority::tolerates` does.
    /// `None` if all may, or if the cluster is no cell.
    #[purlin_macros::compiled_once]
    pub async fn global_tolerance(&self, survey: &Survey) -> Option<Option<usize>> {
        let others = self.gateways(survey).into_iter().filter(|it| *it != self.0.me).collect();
        let others = self.0.rpc.call_each(others, TOLERANCE, &(), REPLY_WITHIN);
        let (own, others) = tokio::join!(self.own_global_tolerance(), others);
        let replies = Vec::from_iter(others.into_iter().filter_map(|(_, it)| it.ok()).chain(own));
        if !replies.is_empty() && replies.iter().all(|(has_majority, _)| !has_majority) {
            return Some(None);
        }
        let voters = Vec::from_iter(replies.into_iter().filter_map(|(_, tolerates)| tolerates));
        voters.iter().copied().min().filter(|tolerates| *tolerates < voters.len()).map(Some)
    }
}
