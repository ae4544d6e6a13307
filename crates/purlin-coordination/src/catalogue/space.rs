//! Finds the nodes whose disks cannot take the copies of a group. All groups of a node stop if one fills its disk.

use std::{collections::BTreeMap, time::Duration};

use purlin_consensus::Raft;
use purlin_core::NodeName;
use purlin_host::{Alarm, GroupMembers};
use purlin_net::rpc::{Method, ServeError};

use super::{
    Catalogue, MAIN,
    plan::{Capacity, Names},
    survey::SURVEY_WITHIN,
};

pub(crate) const SPACE_METHOD: &str = "purlin-catalogue.space";
const SPACE: Method<String, Space> = Method::internal(SPACE_METHOD);
/// Longer than a round of the autopilot.
const REFUSAL_SHOWN_FOR: Duration = Duration::from_secs(10);

/// A node's [`Raft::unreserved_bytes`], and the size of its copies of a group and of those that follow it.
type Space = (Option<u64>, BTreeMap<String, u64>);

/// What the nodes have reported. A node without a reply counts as having space.
#[derive(Debug)]
pub struct Disks {
    group: String,
    spaces: BTreeMap<NodeName, Space>,
    /// The largest copy of each group.
    sizes: BTreeMap<String, u64>,
}

impl Disks {
    /// Explains why `node` cannot become a member.
    #[must_use]
    pub fn refusal(&self, node: &NodeName) -> Option<String> {
        let (spare, copies) = self.spaces.get(node)?;
        let missing = self.sizes.iter().map(|(name, size)| size - copies.get(name).unwrap_or(&0));
        Raft::space_refusal(node, &self.group, missing.fold(0, u64::saturating_add), *spare)
    }

    /// Whether the disk of `node` is full or hangs.
    #[must_use]
    pub fn is_full(&self, node: &NodeName) -> bool {
        self.spaces.get(node).is_some_and(|(spare, _)| spare.is_none())
    }

    /// Returns the capacity for a plan of `groups`.
    #[must_use]
    pub fn capacity<'a>(&self, groups: impl IntoIterator<Item = &'a String>) -> Capacity {
        Capacity {
            spare: self.spaces.iter().map(|(node, it)| (node.clone(), it.0.unwrap_or(0))).collect(),
            sizes: groups.into_iter().map(|it| self.sizes.get(it).copied().unwrap_or(0)).collect(),
        }
    }
}

impl Catalogue {
    pub(super) fn serve_space(&self) -> Result<(), ServeError> {
        self.serve(SPACE, |it, group| async move { Ok(it.space(&group).await) })
    }

    pub(super) fn space_alarm(&self) -> Option<Alarm> {
        let (why, at) = self.0.space_refusal.lock().clone()?;
        let text = format!("a group waits for a new voter, because {why}");
        (at.elapsed() < REFUSAL_SHOWN_FOR).then(|| Alarm::warning("member_change", text))
    }

    async fn space(&self, group: &str) -> Space {
        let (raft, mut copies) = (&self.0.raft, BTreeMap::new());
        let spare = raft.unreserved_bytes().await;
        // The files of a disk that hangs cannot be measured.
        for name in raft.names().into_iter().filter(|_| spare.is_some()) {
            let follows = match group {
                MAIN => self.owner(&name) == Some(GroupMembers::Main),
                _ => group == Raft::PLACED_PREFIX && name.starts_with(group),
            };
            if (name == group || follows)
                && let Some(bytes) = raft.copy_bytes(&name).await
            {
                copies.insert(name, bytes);
            }
        }
        (spare, copies)
    }

    /// Asks this node, and those of `nodes` that are reachable, about `group`. They must include one of its members.
    /// [`Raft::PLACED_PREFIX`] stands for all shards.
    #[purlin_macros::compiled_once]
    pub async fn disks(&self, group: &str, nodes: Option<&Names>) -> Disks {
        self.disks_within(group, nodes, SURVEY_WITHIN).await
    }

    pub(super) async fn disks_within(
        &self,
        group: &str,
        nodes: Option<&Names>,
        within: Duration,
    ) -> Disks {
        let (group, mut others) = (group.to_owned(), self.reachable_others());
        others.retain(|node| nodes.is_none_or(|it| it.contains(node)));
        let (replies, own) =
            tokio::join!(self.0.rpc.call_each(others, SPACE, &group, within), self.space(&group));
        let replies = replies.into_iter().filter_map(|(node, reply)| Some((node, reply.ok()?)));
        let spaces = BTreeMap::from_iter(replies.chain([(self.0.me.clone(), own)]));
        let mut sizes = BTreeMap::<String, u64>::new();
        for (name, bytes) in spaces.values().flat_map(|(_, copies)| copies) {
            let size = sizes.entry(name.clone()).or_default();
            *size = (*size).max(*bytes);
        }
        Disks { group, spaces, sizes }
    }
}
