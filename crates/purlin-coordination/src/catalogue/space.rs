//! Finds the nodes whose disks cannot take the copies of a group. All groups of a node stop if one fills its disk.

use std::collections::BTreeMap;

use purlin_host::GroupMembers;
use purlin_net::rpc::{Method, ServeError};

use super::{Catalogue, MAIN, plan::Names, survey::SURVEY_WITHIN};

pub(crate) const SPACE_METHOD: &str = "purlin-catalogue.space";
const SPACE: Method<String, Space> = Method::new(SPACE_METHOD);

/// A node's spare bytes, and the size of its copies of a group and of those that follow it. `None` if its disk is full or hangs.
type Space = Option<(u64, BTreeMap<String, u64>)>;

impl Catalogue {
    pub(super) fn serve_space(&self) -> Result<(), ServeError> {
        self.serve(SPACE, |it, group| async move { Ok(it.space(&group).await) })
    }

    async fn space(&self, group: &str) -> Space {
        let (raft, mut copies) = (&self.0.raft, BTreeMap::new());
        let spare = raft.spare_bytes()?;
        for name in raft.names() {
            let follows = group == MAIN && self.owner(&name) == Some(GroupMembers::Main);
            if (name == group || follows)
                && let Some(bytes) = raft.copy_bytes(&name).await
            {
                copies.insert(name, bytes);
            }
        }
        Some((spare, copies))
    }

    /// Lists the reachable members that report too little space to vote in `group`.
    #[purlin_macros::compiled_once]
    pub async fn nodes_without_space(&self, group: &str) -> Names {
        let request = group.to_owned();
        let (replies, own) = tokio::join!(
            self.0.rpc.call_each(self.reachable_others(), SPACE, &request, SURVEY_WITHIN),
            self.space(group)
        );
        let replies = replies.into_iter().filter_map(|(node, reply)| Some((node, reply.ok()?)));
        let spaces = Vec::from_iter(replies.chain([(self.0.me.clone(), own)]));
        let mut sizes = BTreeMap::<&String, u64>::new();
        for (name, bytes) in spaces.iter().flat_map(|(_, it)| it).flat_map(|(_, copies)| copies) {
            let size = sizes.entry(name).or_default();
            *size = (*size).max(*bytes);
        }
        let lacks_space = |space: &Space| {
            space.as_ref().is_none_or(|(spare, copies)| {
                let missing = sizes.iter().filter(|(name, _)| !copies.contains_key(**name));
                missing.map(|(_, bytes)| *bytes).fold(0, u64::saturating_add) > *spare
            })
        };
        spaces.iter().filter(|(_, it)| lacks_space(it)).map(|(node, _)| node.clone()).collect()
    }
}
