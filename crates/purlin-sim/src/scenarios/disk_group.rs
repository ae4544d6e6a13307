//! Inspects the members of a Raft group whose machine is on disk.

use std::path::PathBuf;

use purlin::consensus::{GroupStatus, node::group_id};

use crate::World;

/// Returns the path of one of the group's files.
pub(super) fn file(group: &str, extension: &str) -> PathBuf {
    format!("/data/raft/snapshots/{:016x}.{extension}", group_id(group)).into()
}

/// Requires that every voter has intact rows, and that they are equal.
pub(super) fn equal_replicas(world: &World, group: &str) -> Result<(), String> {
    let hosts = world.names();
    let applied: Vec<_> = hosts.iter().map(|host| status(world, host, group)?.applied).collect();
    // A digest reads all rows, so it is computed only when it can be equal.
    if applied.iter().any(|index| index.is_none() || *index != applied[0]) {
        return Err(format!("they have applied {applied:?}"));
    }
    let digest = |host: &String| world.at(host, |node| node.raft()?.digest(group).ok())?;
    let digests: Vec<_> = hosts.iter().map(digest).collect();
    let is_equal = digests.iter().all(|digest| digest.is_some() && *digest == digests[0]);
    if is_equal { Ok(()) } else { Err(format!("the digests are {digests:?}")) }
}

pub(super) fn status(world: &World, host: &str, group: &str) -> Option<GroupStatus> {
    let statuses = world.at(host, |node| Some(node.raft()?.statuses()))??;
    statuses.into_iter().find(|status| status.name == group)
}
